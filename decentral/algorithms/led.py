"""LED: exact diffusion with local steps.

Each agent takes τ gradient steps, which its dual variable y_i corrects. It then averages the result φ_i = φ^τ with its
neighbors. The dual variable accumulates what this average changed:

    φ⁰ = x_i ;  φᵗ⁺¹ = φᵗ − α g_i(φᵗ) − β y_i     t = 0 … τ − 1         -> N_i : φ^τ      (1)
    x_i ← φ_i − (γ/2) Σ_j w_ij (φ_i − φ_j)                                                (2)
    y_i ← y_i + φ_i − x_i                                                                 (3)

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size α > 0, of the order of 1/(τL).
    dual_step: The weight β > 0 of the dual variable. "auto" starts from 1/τ.
    mixing_step: The mixing step size γ, which must be positive.

State:
    x (n, d): The models of the local agents.
    y (n, d): The dual variables. They sum to zero over all agents, and β y_i converges to −α ∇f_i(x*).

Cost of a round:
    An agent computes τ gradients, and sends one vector to all its neighbors.

Convergence:
    With full or variance-reduced gradients, LED converges linearly to the optimum. It has no client drift for any τ.

Special cases:
    With τ = β = γ = 1, LED is exact diffusion. It is also our variant of LEAD without compression, with local steps and
    the dual step size κ = βτ. `tests/reductions` checks these identities.

Differences from the paper:
    We did not have the paper's pseudocode, and took the equations from a re-implementation. They mix with W, and we mix
    with I − (γ/2)(I − W). At γ = 1 this is (I + W)/2, as in exact diffusion. At γ = 2 it is W, which needs
    λ_min(W) > −1/3. The dual variables start at 0.

References:
    Alghunaim. Local exact-diffusion for decentralized optimization and learning. IEEE TAC 2024. arXiv 2302.00620.
"""

from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, LOCAL_STEPS, PLAIN, Algorithm, Count, Number, auto, departure_in
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.facts import Facts
from decentral.algorithms.lead import largest_mixing_step
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    y: Agents
    memory: Memory | None


@dataclass(frozen=True)
class LED(Algorithm):
    local_steps: Count = 5
    step_size: Number = AUTO
    dual_step: Number = AUTO
    mixing_step: Number = AUTO
    name: ClassVar[str] = "led"
    label: ClassVar[str] = "LED"
    origin: ClassVar[str] = "reading"
    departure = departure_in("mixing_step")
    cite: ClassVar[tuple[str, ...]] = ("led",)
    auto_choices: ClassVar[dict[str, tuple[Any, ...]]] = {"local_steps": LOCAL_STEPS}
    step_units: ClassVar[tuple[str, ...] | None] = ("y",)

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "dual_step", "mixing_step")

    def tuned(self, facts: Facts) -> LED:
        kappa = self.local_steps * auto(self.dual_step, 0.0)
        return replace(
            self,
            step_size=auto(self.step_size, facts.local_step(self.local_steps)),
            dual_step=auto(self.dual_step, 1 / self.local_steps),
            mixing_step=auto(self.mixing_step, largest_mixing_step(0.0, facts, kappa) if kappa > 1 else 1.0),
        )

    def check(self, facts: Facts) -> list[str]:
        limit = 8 / ((2 + self.local_steps * self.dual_step) * facts.beta_w)  # of (2) and (3) on a flat loss
        if self.mixing_step >= limit:
            return [
                f"{self.label}: mixing_step {self.mixing_step:.3g} is not below the stability limit {limit:.3g}, "
                "so the run may diverge: reduce mixing_step, dual_step or local_steps"
            ]
        return []

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, self.local_steps, self.step_size, s.y, self.dual_step)  # (1)
        t = self.mixing_step / 2 * hood.exchange(hood.to_neighbors(PLAIN, s.x, k), then=hood.disagreement)
        s.x -= t  # (2)
        s.y += t  # (3)
        return s
