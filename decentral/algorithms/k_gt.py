"""K-GT: gradient tracking with local steps.

    φ⁰ = x_i ;  φᵗ⁺¹ = φᵗ − η (g_i(φᵗ) + c_i)     t = 0 … K − 1                           (1)
    z_i = (x_i − φ^K)/(Kη) ;  u_i = x_i − K η_s η z_i                   -> N_i : z, u     (2)
    c_i ← c_i − γ Σ_j w_ij (z_i − z_j)                                                    (3)
    x_i ← u_i − γ Σ_j w_ij (u_i − u_j)                                                    (4)

Symbols    x (n, d) iterate;  c (n, d) correction, Σ_i c_i = 0, c_i → −∇f_i(x*);  z_i tracks the mean gradient of a round
Parameters local_steps ≥ 1: K.  step_size > 0: η.  outer_step > 0: η_s.  mixing_step > 0: γ, 1 in the paper.
Per round  K gradients, two vectors to all neighbors.
Converges  linearly to the optimum with full or variance-reduced gradients, no client drift for any K.
Reduces    K = η_s = 1: gradient tracking;  W = 11ᵀ/N: Scaffold with option II (tests/reductions).
Differs    the equations are those of a re-implementation, since the paper was not at hand.  c_0 = 0, which needs no mean
           over all agents.  γ is ours, so that the search has the same freedom as for other methods.

References
    Liu, Lin, Koloskova, Stich. Decentralized gradient tracking with local steps. Optimization Methods and Software 2025.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, LOCAL_STEPS, PLAIN, Algorithm, Count, Number, auto, departure_in
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import is_compiled, take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    c: Agents
    memory: Memory | None


@dataclass(frozen=True)
class KGT(Algorithm):
    local_steps: Count = 5
    step_size: Number = AUTO
    outer_step: float = 1.0
    mixing_step: Number = AUTO
    name: ClassVar[str] = "k-gt"
    label: ClassVar[str] = "K-GT"
    origin: ClassVar[str] = "reading"
    departure = departure_in("mixing_step")
    vectors: ClassVar[int] = 2
    cite: ClassVar[tuple[str, ...]] = ("k-gt",)
    auto_choices: ClassVar[dict[str, tuple[Any, ...]]] = {"local_steps": LOCAL_STEPS}
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "outer_step", "mixing_step")

    def tuned(self, facts: Facts) -> KGT:
        # Both ends of the spectrum of W limit the step of a round.
        share = min(0.9, 4 * facts.gap, 1 + facts.lambda_min) / max(1.0, self.outer_step)
        step = share * facts.local_step(self.local_steps)
        return replace(self, step_size=auto(self.step_size, step), mixing_step=auto(self.mixing_step, 1.0))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        K, eta = self.local_steps, self.step_size
        oracle.begin(s.memory, s.x, k)
        if is_compiled(oracle, K):
            phi = s.x.copy()
            take_steps(oracle, s.memory, phi, k, K, eta, s.c, eta)  # (1)
            total = (s.x - phi) / eta
        else:
            total = np.zeros_like(s.x)  # (x − φ)/η, accumulated because rounding φ in every step would lose digits
            for step in range(K):
                total += oracle(s.memory, s.x - eta * total, k, step) + s.c  # (1)
        s.x -= self.outer_step * eta * total
        qz, qu = hood.to_neighbors(PLAIN, total / K, k), hood.to_neighbors(PLAIN, s.x, k, stream=1)  # (2)
        tz, tu = hood.exchange(qz, qu, then=hood.disagreement)
        s.c -= self.mixing_step * tz  # (3)
        s.x -= self.mixing_step * tu  # (4)
        return s
