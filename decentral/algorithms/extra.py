"""EXTRA: exact first-order decentralized descent.

EXTRA removes the bias of decentralized gradient descent with a correction from the previous round. For the models x_k
and gradients g_k of all agents in round k, the paper's recursion is:

    x₁ = W x₀ − η g₀ ;   x_{k+1} = (I + W) x_k − ½(I + W) x_{k−1} − η (g_k − g_{k−1})       -> N_i : x

We compute it with a dual variable p_i, so that no sum drifts in floating point:

    x_i⁺ = x_i − η g_i(x_i) − Σ_j w_ij (x_i − x_j) − p_i ;   p_i ← p_i + ½ Σ_j w_ij (x_i − x_j)              (1)

Both sums use the models from the start of the round, and p_i starts at 0. Subtracting two consecutive rounds gives the
paper's recursion. If the problem has a nonsmooth term h, the next model x_i⁺ then passes through the proximal operator
of η h, and the method is PG-EXTRA.

Args:
    step_size: The step size η. It must be positive and below (5 + 3 λ_min(W))/(4L), and this bound is tight.
    mixing_step: The factor γ > 0 in I − γ(I − W), which replaces W. It is 1 in the paper and by default, and "auto"
        searches it.

State:
    x (n, d): The models of the local agents.
    p (n, d): The dual variables. They sum to zero over all agents.

Cost of a round:
    An agent computes one gradient, and sends one vector to all its neighbors.

Convergence:
    With full or variance-reduced gradients, EXTRA converges linearly to the optimum.

Special cases:
    LT-ADMM with one local step is EXTRA with W = I − β ρ Lap, where β and ρ are its dual step size and penalty, and Lap
    is the graph Laplacian. `tests/reductions` checks this.

Differences from the paper:
    There are none.

References:
    Shi, Ling, Wu, Yin. EXTRA: an exact first-order algorithm for decentralized consensus optimization. SIOPT 2015.
    Shi, Ling, Wu, Yin. A proximal gradient algorithm for decentralized composite optimization. IEEE TSP 2015.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.abilities import proximal_step
from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, departure_in, scaled
from decentral.algorithms.checks import check_positive, warn_mixing_step
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    p: Agents
    memory: Memory | None


@dataclass(frozen=True)
class EXTRA(Algorithm):
    step_size: Number = AUTO
    mixing_step: Number = 1.0
    name: ClassVar[str] = "extra"
    label: ClassVar[str] = "EXTRA"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    cite: ClassVar[tuple[str, ...]] = ("extra",)
    step_units: ClassVar[tuple[str, ...] | None] = ("p",)
    overlaps: ClassVar[bool] = True
    takes_masses: ClassVar[bool] = True
    proximal: ClassVar[str] = "PG-EXTRA"

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")

    def tuned(self, facts: Facts) -> EXTRA:
        limit = (5 + 3 * facts.lambda_min) / (4 * facts.L)
        return replace(
            self, step_size=auto(self.step_size, min(0.9 * limit, facts.step)), mixing_step=auto(self.mixing_step, 1.0)
        )

    def check(self, facts: Facts) -> list[str]:
        if warnings := warn_mixing_step(self, 8 / (3 * facts.beta_w)):
            return warnings
        limit = (5 + 3 * facts.lambda_min_at(self.mixing_step)) / (4 * facts.L)
        if self.step_size >= limit:
            return [
                f"{self.label}: step_size {self.step_size:.3g} is not below the stability limit {limit:.3g} for this loss "
                "and mixing matrix, so the run may diverge: reduce step_size or mixing_step"
            ]
        return []

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        sending = hood.start_ahead(lambda: hood.to_neighbors(PLAIN, s.x, k))
        oracle.begin(s.memory, s.x, k)
        g = oracle(s.memory, s.x, k)
        t = scaled(self.mixing_step, hood.finish(sending, then=hood.disagreement))
        s.x -= self.step_size * g + t + s.p
        s.p += 0.5 * t  # (1)
        proximal_step(oracle, s.x, self.step_size)
        return s
