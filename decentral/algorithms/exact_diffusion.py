"""Exact diffusion, NIDS and D² share one iteration.

Each agent takes a gradient step, which its dual variable d_i corrects. Its disagreement t with the neighbors then
updates both the dual variable and the model:

    y = x_i − η g_i(x_i) − d_i                                          -> N_i : y        (1)
    t = s Σ_j w_ij (y_i − y_j) ;  d_i ← d_i + t ;  x_i ← y − t ;   s = ½, and 1 for D²    (2)

Args:
    step_size: The step size η, in (0, 2/L) on every graph. D² also needs λ_min(W) > −1/3.
    mixing_step: The factor γ > 0 in I − γ(I − W), which replaces W. It is 1 in the paper and by default, and "auto"
        searches it.
    warm_start: Whether NIDS takes the step x ← prox_ηh(x − η g(x)) without an exchange before the first round, as its
        paper does. `published = true` implies it. The papers of exact diffusion and D² mix their first step too.

State:
    x (n, d): The models of the local agents.
    dual (n, d): The dual variables d_i. They sum to zero over all agents, and converge to −η ∇f_i(x*).
    shift (n, d): The displacements e_i of NIDS. They are stored only with a nonsmooth term.

Cost of a round:
    An agent computes one gradient, and sends one vector to all its neighbors.

Convergence:
    With full or variance-reduced gradients, the methods converge linearly to the optimum.

Special cases:
    Exact diffusion is LEAD or COLD without compression, at the same γ. It is also ProxSkip with p = χ = 1.
    `tests/reductions` checks these identities.

Differences from the paper:
    The papers eliminate d, and write x_{k+1} = W̄(ψ_k + x_k − ψ_{k−1}) with ψ = x − η g. Here W̄ is (I + W)/2, or W for
    D². We keep d, because that form does not preserve Σ d_i = 0 in floating point.

References:
    Yuan, Ying, Zhao, Sayed. Exact diffusion for distributed optimization and learning I. IEEE TSP 2019.
    Li, Shi, Yan. A decentralized proximal-gradient method with network independent step-sizes (NIDS). IEEE TSP 2019.
    Tang, Lian, Yan, Zhang, Liu. D²: Decentralized training over decentralized data. ICML 2018.
"""

from dataclasses import dataclass, field, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.abilities import nonsmooth_of, proximal_step
from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, departure_in
from decentral.algorithms.checks import check_positive, warn_mixing_step
from decentral.algorithms.facts import Facts
from decentral.errors import Advisory
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    dual: Agents
    memory: Memory | None
    shift: Agents | None = None  # e of (3)


@dataclass(frozen=True)
class ExactDiffusion(Algorithm):
    """Exact diffusion: ATC diffusion with a dual variable that removes the bias of heterogeneous data."""

    step_size: Number = AUTO
    mixing_step: Number = 1.0
    share: ClassVar[float] = 0.5
    name: ClassVar[str] = "exact-diffusion"
    label: ClassVar[str] = "Exact diffusion"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    cite: ClassVar[tuple[str, ...]] = ("exact-diffusion", "nids")
    step_units: ClassVar[tuple[str, ...] | None] = ("dual", "shift")
    takes_masses: ClassVar[bool] = True
    edgewise: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")

    def tuned(self, facts: Facts) -> ExactDiffusion:
        return replace(self, step_size=auto(self.step_size, facts.step), mixing_step=auto(self.mixing_step, 1.0))

    def check(self, facts: Facts) -> list[str]:
        if warnings := warn_mixing_step(self, 4 / (3 * self.share * facts.beta_w)):
            return warnings
        if self.step_size >= 2 / facts.L:
            return [
                f"{self.label}: step_size {self.step_size:.3g} is not below 2/L = {2 / facts.L:.3g}, where L is the "
                "smoothness constant of the loss, so the run may diverge: reduce step_size"
            ]
        return []

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x), np.zeros_like(x) if nonsmooth_of(oracle) else None)

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size, s.dual)  # (1)
        y = s.x
        sent = y if s.shift is None else y + s.shift
        t = self.share * self.mixing_step * hood.exchange(hood.to_neighbors(PLAIN, sent, k), then=hood.disagreement)
        s.dual += t
        s.x -= t  # (2)
        if s.shift is not None:
            before = s.x.copy()
            proximal_step(oracle, s.x, self.step_size)
            s.shift = s.x - before  # (3)
        return s


@dataclass(frozen=True)
class NIDS(ExactDiffusion):
    """NIDS: the iteration of exact diffusion, with proximal steps for nonsmooth problems.

    In our NIDS, all agents have the same step size. The paper begins with a plain gradient step (`warm_start`).
    NIDS also takes a nonsmooth term h. It sends y + e_i, where e_i is the last displacement by the proximal operator:

        t = ½ Σ_j w_ij (y_i + e_i − y_j − e_j) ;  x_i ← prox_ηh(y − t) ;  e_i ← x_i − (y − t)   (3)
    """

    warm_start: bool = field(default=False, kw_only=True)
    name: ClassVar[str] = "nids"
    label: ClassVar[str] = "NIDS"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("nids",)
    proximal: ClassVar[str] = "NIDS"

    def tuned(self, facts: Facts) -> ExactDiffusion:
        return ExactDiffusion.tuned(replace(self, warm_start=self.warm_start or facts.published), facts)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        s = super().init(x, hood, oracle)
        if self.warm_start:
            oracle.begin(s.memory, x, 0)
            x -= self.step_size * oracle(s.memory, x, 0)
            if s.shift is not None:
                before = x.copy()
                proximal_step(oracle, x, self.step_size)
                s.shift = x - before
        return s


@dataclass(frozen=True)
class D2(ExactDiffusion):
    """D²: exact diffusion with W in place of (I + W)/2. It mixes faster, but needs λ_min(W) > −1/3."""

    share: ClassVar[float] = 1.0
    name: ClassVar[str] = "d2"
    label: ClassVar[str] = "D²"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("d2",)

    def check(self, facts: Facts) -> list[str]:
        if self.mixing_step == 1 and facts.lambda_min <= -1 / 3:
            text = (
                f"D² needs the smallest eigenvalue of the mixing matrix to be above −1/3, but it is {facts.lambda_min:.3g}, "
                'so the run may diverge: set graph.weights = "lazy"'
            )
            return [Advisory.of(text, {"graph.weights": "lazy"})]
        return super().check(facts)
