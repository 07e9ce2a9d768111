"""CEDAS: compressed exact diffusion with adaptive step sizes.

Each agent takes a gradient step, which its dual variable d_i corrects. It compresses the difference between the result y
and a reference h_i that its neighbors also hold. Its disagreement t with the neighbors then updates both the dual
variable and the model:

    y = x_i − η_k g_i(x_i) − d_i ;  q_i = C(y − h_i)                    -> N_i : q_i      (1)
    ŷ_j = h_j + q_j ;  h_j ← h_j + α q_j          for j = i and all neighbors             (2)
    t = (γ/2) Σ_j w_ij (ŷ_i − ŷ_j) ;  d_i ← d_i + t ;  x_i ← y − t                        (3)

Like our variant of LEAD, our variant of CEDAS adds τ local steps, heavy-ball momentum β and a dual step size κ. With
τ = κ = 1 and β = 0, it reduces to (1) to (3).

    φ⁰ = x_i ;  φᵗ⁺¹ = φᵗ − η_k g_i(φᵗ) − d_i ;  y = φ^τ + β v_i                          (4)
    d_i ← d_i + κ (1 − β) t/τ ;  v_i ← y − t − x_i ;  x_i ← y − t                         (5)

Args:
    step_size: The initial step size η, which must be positive.
    mixing_step: The mixing step size γ, of the order of 1/(1 + ω).
    reference_step: The step size α of the references.
    decay: The decay rate of the step size, at least 0. Round k uses η_k = η/(1 + decay·k), which is the paper's schedule
        θ/(μ(k + k₀)) if decay = 1/k₀.
    warm_start: Whether to take the step x ← x − η g(x) before the first round.
    compressor: The compressor C, which should be unbiased.
    local_steps: The number τ of local steps, at least 1.
    momentum: The momentum β, in [0, 1).
    dual_step: The dual step size κ. It must be positive, with κβ < 1.

State:
    x (n, d): The models of the local agents.
    dual (n, d): The dual variables d_i. They have the units of a step size times a gradient, and sum to zero over all agents.
    h (n + g, d): The references of y, for the local agents and their neighbors.
    v (n, d): The displacement of each model in the last round. It is stored only with momentum.

Initialization:
    The method starts with d_i = 0 and h_i = x_i. `published = true` keeps this start, because CEDAS converges from any h.

Cost of a round:
    An agent computes τ gradients, and sends one compressed vector to all its neighbors.

Convergence:
    With a constant step size and full or variance-reduced gradients, CEDAS converges linearly to the optimum. With a
    decaying step size, it converges at the rate of centralized SGD.

Special cases:
    With a constant step size, CEDAS is LEAD, and its dual variable is η times that of LEAD. If α = 1 as well, it is COLD.
    `tests/reductions` checks these identities.

Differences from the paper:
    The recursion is the paper's. As in LEAD, we keep a copy of each neighbor's reference, and write (3) as a sum of
    differences.

References:
    Huang, Pu. CEDAS: a compressed decentralized stochastic gradient method with improved convergence. IEEE TAC. arXiv 2301.05872.
"""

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
    affine_state: ClassVar[bool] = True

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
