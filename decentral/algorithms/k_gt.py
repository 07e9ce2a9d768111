"""K-GT: gradient tracking with local steps.

Each agent takes K gradient steps, to which it adds a correction c_i. Their mean direction z_i tracks the mean gradient
of the round. The agent then gossips z_i to update its correction, and its new model u_i to approach its neighbors:

    φ⁰ = x_i ;  φᵗ⁺¹ = φᵗ − η (g_i(φᵗ) + c_i)     t = 0 … K − 1                           (1)
    z_i = (x_i − φ^K)/(Kη) ;  u_i = x_i − K η_s η z_i                   -> N_i : z, u     (2)
    c_i ← c_i − γ Σ_j w_ij (z_i − z_j)                                                    (3)
    x_i ← u_i − γ Σ_j w_ij (u_i − u_j)                                                    (4)

Args:
    local_steps: The number K of local steps, at least 1.
    step_size: The step size η, which must be positive.
    outer_step: The factor η_s > 0 on the displacement of the local steps.
    mixing_step: The mixing step size γ > 0, which is 1 in the paper.

State:
    x (n, d): The models of the local agents.
    c (n, d): The corrections. They sum to zero over all agents, and converge to −∇f_i(x*).

Cost of a round:
    An agent computes K gradients, and sends two vectors to all its neighbors.

Convergence:
    With full or variance-reduced gradients, K-GT converges linearly to the optimum. It has no client drift for any K.

Special cases:
    With K = η_s = 1, K-GT is gradient tracking. With W = 11ᵀ/N, it is Scaffold with option II. `tests/reductions`
    checks these identities.

Differences from the paper:
    We did not have the paper, and took the equations from a re-implementation. The corrections start at 0, which needs
    no mean over all agents. We added γ, so that the step-size search has the same freedom as for other methods.

References:
    Liu, Lin, Koloskova, Stich. Decentralized gradient tracking with local steps. Optimization Methods and Software 2025.
"""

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
