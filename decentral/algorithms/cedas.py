"""CEDAS: compressed exact diffusion with adaptive step sizes.

    y = x_i − η_k g_i(x_i) − d_i ;  q_i = C(y − h_i)                    -> N_i : q_i      (1)
    ŷ_j = h_j + q_j ;  h_j ← h_j + α q_j          for j = i and all neighbors             (2)
    t = (γ/2) Σ_j w_ij (ŷ_i − ŷ_j) ;  d_i ← d_i + t ;  x_i ← y − t                        (3)

Our variant has τ local steps, heavy-ball momentum β and a dual step κ, as that of LEAD. With τ = κ = 1 and β = 0 it is (1) to (3).

    φ⁰ = x_i ;  φᵗ⁺¹ = φᵗ − η_k g_i(φᵗ) − d_i ;  y = φ^τ + β v_i                          (4)
    d_i ← d_i + κ (1 − β) t/τ ;  v_i ← y − t − x_i ;  x_i ← y − t                         (5)

Symbols    x (n, d) iterate;  dual (n, d) d_i, in units of step times gradient, Σ_i d_i = 0;  h (n + g, d) reference of y;
           v (n, d) the last round's displacement, kept only with momentum
Parameters step_size > 0: η.  decay ≥ 0: η_k = η/(1 + decay·k), the paper's θ/(μ(k + k₀)) with decay = 1/k₀.
           mixing_step: γ, O(1/(1 + ω)).  reference_step: α.  warm_start: first x ← x − η g(x).  compressor: C, unbiased.
           local_steps ≥ 1: τ.  momentum in [0, 1): β.  dual_step > 0: κ, with κβ < 1.
Start      d_i = 0 and h_i = x_i, also with `published`: the method converges from any h.
Per round  τ gradients, one compressed vector to all neighbors.
Converges  constant step: linearly and exactly with full or variance-reduced gradients; decaying: the centralized SGD rate.
Reduces    constant step: LEAD, d_CEDAS = η d_LEAD;  α = 1: COLD (tests/reductions).
Differs    nothing in the recursion; one replica per neighbor and the difference form, as in `lead`.

References
    Huang, Pu. CEDAS: a compressed decentralized stochastic gradient method with improved convergence. IEEE TAC. arXiv 2301.05872.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Codec, Count, Number
from decentral.algorithms.checks import check_non_negative, warn_unbiased
from decentral.algorithms.facts import Facts
from decentral.algorithms.lead import LeadFamily, MomentumState, State
from decentral.estimators import Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.roles import Role
from decentral.state import Agents, aligned_copy


@dataclass(frozen=True)
class CEDAS(LeadFamily):
    step_size: Number = AUTO
    mixing_step: Number = AUTO
    reference_step: Number = AUTO
    decay: Annotated[float, Role.FROM_NOW_ON] = 0.0
    warm_start: bool = False
    compressor: Codec = PLAIN
    local_steps: Count = 1
    momentum: Number = 0.0
    dual_step: Number = 1.0
    name: ClassVar[str] = "cedas"
    label: ClassVar[str] = "CEDAS"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("cedas",)
    step_units: ClassVar[tuple[str, ...] | None] = ("dual",)
    takes_masses: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_non_negative(self, "decay")

    def check(self, facts: Facts) -> list[str]:
        return warn_unbiased(self, facts.d)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        s = State(x, np.zeros_like(x), hood.starting_points(x), oracle.init(x))
        if self.warm_start:
            oracle.begin(s.memory, x, 0)
            x -= self.step_size * oracle(s.memory, x, 0)
        return MomentumState(s.x, s.dual, s.h, s.memory, np.zeros_like(x)) if self.momentum else s

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        eta, tau, beta = self.step_size / (1 + self.decay * k), self.local_steps, self.momentum
        oracle.begin(s.memory, s.x, k)
        y = aligned_copy(s.x)
        take_steps(oracle, s.memory, y, k, tau, eta, s.dual)  # (1), (4)
        if isinstance(s, MomentumState):
            y += beta * s.v
        q = hood.to_neighbors(self.compressor, y, k, minus=s.h)  # (1)
        t = self.mixing_step / 2 * hood.exchange(q, onto=s.h, step=self.reference_step, then=hood.disagreement)  # (2)
        s.dual += self.dual_step * (1 - beta) / tau * t
        if isinstance(s, MomentumState):
            s.v = y - t - s.x
        s.x = np.subtract(y, t, out=s.x)  # (3), (5)
        return s
