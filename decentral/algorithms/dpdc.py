"""The paper on compressed distributed primal-dual methods has three algorithms: DPDC, DPDC-2 and DPDC-3.

In algorithm 1, each agent compresses the difference between its model and a reference a_i that its neighbors also hold.
This gives everyone estimates x̂ = a + q of the models. Their disagreement Lx̂ pulls the models together, and
accumulates in the dual variable v_i:

    q_i = C(x_i − a_i) ;  Lx̂ = Σ_j ((a_i + q_i) − (a_j + q_j))          -> N_i : q_i      (1)
    x_i⁺ = x_i − η (α Lx̂ + β v_i + g_i(x_i)) ;  v_i ← v_i + η β Lx̂                        (2)
    a_j ← a_j + ψ q_j                             for j = i and all neighbors             (3)

Lx̂ is the product of the graph Laplacian Lap with x̂, and x_i⁺ is the next model.

Args:
    step_size: The step size η, which must be positive.
    penalty: The weight α of the disagreement.
    dual_step: The weight β of the dual variable.
    reference_step: The step size ψ of the references.
    compressor: The compressor C.
    weighted: Whether Lap is I − W, as in the authors' experiments, or has unit weights. The paper covers both.
    error_decay: The factor σ on the compression error in DPDC-2, in [0, 1).
    scale, scale_decay: The initial scale s₀ of the quantizer in DPDC-3, and the factor w in (0, 1) by which it shrinks.

State:
    x (n, d): The models of the local agents.
    v (n, d): The dual variables. They sum to zero over all agents.
    a (n + g, d): The references, for the local agents and their neighbors.
    e (n, d): The compression errors. Only DPDC-2 stores them.

Initialization:
    The method starts with a_i = x_i. With `zero_references` or `published = true`, it starts with a_i = 0, as the
    authors' code does. The first message is then the whole model, and its compression error moves the agents.

Cost of a round:
    An agent computes one gradient, and sends one compressed vector to all its neighbors. In DPDC-2, it sends two.

Convergence:
    The methods converge linearly under the Polyak-Łojasiewicz condition. On a smooth nonconvex loss, they approach a
    stationary point at the rate O(1/T) over T rounds.

Special cases:
    With σ = 0, DPDC-2 is DPDC. `tests/reductions` checks this.

Differences from the paper:
    We form q at the start of a round, and not at the end of the previous one. The iterates are the same, and no message
    precedes round 0.

    The paper keeps the running sum b = a − Lap a, which drifts in floating point. We keep a copy of each neighbor's
    reference instead, and sum differences. We also keep the scale s_k of DPDC-3 from underflowing.

References:
    Yi, Zhang, Yang, Chai, Johansson. Communication compression for distributed nonconvex optimization. IEEE TAC 2023.
    arXiv 2201.03930. Algorithms 1, 2, 3.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto, first_references, scale_at
from decentral.algorithms.checks import check_positive, check_scale, warn_absolute, warn_relative
from decentral.algorithms.compression_error import kept_share
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Known, blend


@dataclass
class State:
    x: Agents
    v: Agents
    a: Known
    e: Agents | None
    memory: Memory | None


def for_laplacian(method: DPDC, facts: Facts) -> Facts:
    """Return the facts in which l_u is the largest eigenvalue of the method's Laplacian."""
    if method.weighted:
        return replace(facts, l_u=facts.beta_w)
    return facts


def largest_dual_step(eta: float, penalty: float, facts: Facts) -> float:
    """Return the default dual step β = min(1.5 α, 0.8/(η √l_u)), which leaves a margin below the stability limit."""
    return min(1.5 * penalty, 0.8 / (eta * facts.l_u**0.5))


def check_product(method: DPDC, facts: Facts) -> list[str]:
    """Return a warning if the step sizes are beyond the stability limit η (α l_u + L) ≤ 2, with l_u and L as in `Facts`."""
    facts = for_laplacian(method, facts)
    product = method.step_size * (method.penalty * facts.l_u + facts.L)
    if product > 2:
        return [
            f"{method.label}: step_size·(penalty·l_u + L) = {product:.3g} exceeds 2, where l_u is the largest eigenvalue of the "
            "graph Laplacian and L the smoothness constant of the loss, so the run may diverge: reduce step_size or penalty"
        ]
    return []


@dataclass(frozen=True)
class DPDC(Algorithm):
    """DPDC: a primal-dual method that sends compressed differences from a reference."""

    step_size: Number = AUTO
    penalty: Number = AUTO
    dual_step: Number = AUTO
    reference_step: Number = AUTO
    compressor: Codec = PLAIN
    zero_references: bool = field(default=False, kw_only=True)
    weighted: bool = field(default=False, kw_only=True)
    name: ClassVar[str] = "dpdc"
    label: ClassVar[str] = "DPDC"
    ignores_mixing: ClassVar[bool] = True
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("dpdc",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "penalty", "dual_step", "reference_step")

    def tuned[Self: DPDC](self: Self, facts: Facts) -> Self:
        omega = self.compressor.omega(facts.d)
        if omega is None:
            return self._tuned_for_noise(facts, 1 / kept_share(self.compressor, facts))
        return self._tuned_for_noise(facts, 1 + omega)

    def _tuned_for_noise[Self: DPDC](self: Self, facts: Facts, noise: float) -> Self:
        facts = for_laplacian(self, facts)
        eta = auto(self.step_size, facts.step)
        penalty = auto(self.penalty, 0.9 / (eta * facts.l_u) / noise)
        return replace(
            self,
            step_size=eta,
            penalty=penalty,
            dual_step=auto(self.dual_step, largest_dual_step(eta, penalty, facts)),
            reference_step=auto(self.reference_step, 0.5 / noise),
            zero_references=self.zero_references or facts.published,
        )

    def check(self, facts: Facts) -> list[str]:
        return check_product(self, facts) + warn_absolute(self)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), first_references(self, x, hood), None, oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        sending = hood.start(hood.to_neighbors(self.compressor, s.x, k, minus=s.a))
        oracle.begin(s.memory, s.x, k)
        g = oracle(s.memory, s.x, k)
        Lxh = hood.finish(sending, onto=s.a, step=self.reference_step, then=self._laplacian(hood))  # (1) of a + q, (3)
        return self._step(s, g, Lxh)

    def _laplacian(self, hood: Neighborhood) -> Callable[[Known], Agents]:
        if self.weighted:
            return hood.disagreement
        return hood.laplacian

    def _step(self, s: State, g: Agents, Lxh: Agents) -> State:
        s.x -= self.step_size * blend(self.penalty, Lxh, self.dual_step, s.v, 1.0, g)
        s.v += self.step_size * self.dual_step * Lxh  # (2)
        return s


@dataclass(frozen=True)
class DPDC2(DPDC):
    """DPDC-2: DPDC with error feedback, for biased compressors.

    Algorithm 2 sends a second message q̂_i, which includes the past compression error e_i. It takes the place of q_i in
    Lx̂, but not in (3):

        q̂_i = C(σ e_i + x_i − a_i) ;  e_i ← σ e_i + x_i − a_i − q̂_i         -> N_i : q̂_i
    """

    error_decay: float = 0.1
    name: ClassVar[str] = "dpdc2"
    label: ClassVar[str] = "DPDC-2"
    ignores_mixing: ClassVar[bool] = True
    origin: ClassVar[str] = "paper"
    vectors: ClassVar[int] = 2
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.error_decay < 1:
            raise ConfigError(f"algorithm.error_decay = {self.error_decay}: give a number from 0 to below 1")

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), first_references(self, x, hood), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        assert s.e is not None
        v = s.x - hood.own(s.a)
        s.e = self.error_decay * s.e + v
        sending = hood.start(
            hood.to_neighbors(self.compressor, v, k),
            hood.to_neighbors(self.compressor, s.e, k),  # the same draws: with σ = 0 both payloads are equal
        )
        del v  # It would otherwise stay in memory beside the gradient.
        oracle.begin(s.memory, s.x, k)
        g = oracle(s.memory, s.x, k)
        q, qh = hood.finish(sending)
        s.e -= hood.own(qh)
        Lxh = self._laplacian(hood)(s.a + qh)
        s.a += self.reference_step * q
        return self._step(s, g, Lxh)


@dataclass(frozen=True)
class DPDC3(DPDC):
    """DPDC-3: DPDC with a quantizer whose grid shrinks in each round.

    Algorithm 3 uses a quantizer Q with a bounded absolute error, and a scale s_k that shrinks in each round k. It
    replaces (1) and (3) by:

        x̂_j ← x̂_j + s_k Q((x_j − x̂_j)/s_k) ;  s_k = s₀ wᵏ ;  Lx̂ = Lap x̂

    If s_k shrinks faster than x − x̂, Q clips and the method stalls. A run reports the number of clipped entries.
    The array `a` holds x̂, and `reference_step` is not used.
    """

    scale: float = 1.0
    scale_decay: float = 0.98
    name: ClassVar[str] = "dpdc3"
    label: ClassVar[str] = "DPDC-3"
    scales_messages: ClassVar[bool] = True
    ignores_mixing: ClassVar[bool] = True
    origin: ClassVar[str] = "paper"
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_scale(self)

    def tuned(self, facts: Facts) -> DPDC3:
        return replace(self._tuned_for_noise(facts, noise=1.0), reference_step=1.0)

    def unused_keys(self) -> list[str]:
        return ["reference_step"]

    def check(self, facts: Facts) -> list[str]:
        return check_product(self, facts) + warn_relative(self, facts.d)

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        scale = scale_at(self, k, s.x.dtype)
        sending = hood.start(hood.to_neighbors(self.compressor, (s.x - hood.own(s.a)) / scale, k))
        oracle.begin(s.memory, s.x, k)
        g = oracle(s.memory, s.x, k)
        q = hood.finish(sending)
        q *= scale
        s.a += q
        del q  # The Laplacian needs its memory.
        return self._step(s, g, self._laplacian(hood)(s.a))
