"""EXTRA: exact first-order decentralized descent.

    x₁ = W x₀ − η g₀ ;   x_{k+1} = (I + W) x_k − ½(I + W) x_{k−1} − η (g_k − g_{k−1})       -> N_i : x

written with its dual, so that no sum drifts:

    x_i⁺ = x_i − η g_i(x_i) − Σ_j w_ij (x_i − x_j) − p_i ;   p_i ← p_i + ½ Σ_j w_ij (x_i − x_j)              (1)

with the x of the round's start in both sums and p_0 = 0: subtracting two rounds gives the recursion above.
With a nonsmooth term h, x_i⁺ then passes through the proximal operator of η h. That is PG-EXTRA.

Symbols    x (n, d) iterate;  p (n, d) dual, Σ_i p_i = 0
Parameters step_size > 0: η < (5 + 3 λ_min(W))/(4L), tight.
           mixing_step > 0: γ, which puts I − γ(I − W) in the place of W. 1 as published and by default; "auto" searches it.
Per round  one gradient, one vector to all neighbors.
Converges  linearly to the optimum with full or variance-reduced gradients.
Reduces    LT-ADMM with τ = 1 is EXTRA with W = I − β ρ Lap (tests/reductions).
Differs    nothing.

References
    Shi, Ling, Wu, Yin. EXTRA: an exact first-order algorithm for decentralized consensus optimization. SIOPT 2015.
    Shi, Ling, Wu, Yin. A proximal gradient algorithm for decentralized composite optimization. IEEE TSP 2015.
"""

from __future__ import annotations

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
