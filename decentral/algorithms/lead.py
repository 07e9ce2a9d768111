"""LEAD: linearly convergent decentralized optimization with compression.

Each agent takes a gradient step, which its dual variable d_i corrects. It compresses the difference between the result y
and a reference h_i that its neighbors also hold. The dual variable then accumulates the disagreement with the neighbors:

    g = g_i(x_i) ;  y = x_i − η g − η d_i                                                 (1)
    q_i = C(y − h_i)                                                    -> N_i : q_i      (2)
    ŷ_j = h_j + q_j ;  h_j ← h_j + α q_j          for j = i and all neighbors             (3)
    d_i ← d_i + γ/(2η) Σ_j w_ij (ŷ_i − ŷ_j)                                               (4)
    x_i ← x_i − η g − η d_i                       (the same g)                            (5)

Our variant adds τ local steps, heavy-ball momentum β and a dual step size κ like that of LED. With τ = κ = 1 and β = 0,
it reduces to (1) to (5).

    φ⁰ = x_i ;  φᵗ⁺¹ = φᵗ − η g_i(φᵗ) − η d_i ;  y = φ^τ + β v_i ;  then (2), (3)         (6)
    t = (γ/2) Σ_j w_ij (ŷ_i − ŷ_j) ;  d_i ← d_i + κ (1 − β) t/(ητ)                        (7)
    v_i ← y − t − x_i ;  x_i ← y − t                                                      (8)

If the problem has a nonsmooth term, (5) ends with its proximal operator, and the method is Prox-LEAD. Our variant applies
that operator in each step of (6).

Args:
    step_size: The step size η, in (0, 2/(μ + L)].
    mixing_step: The mixing step size γ. The paper's proof requires γ < 2/((3ω + 1) λ_max(I − W)).
    reference_step: The step size α of the references, in (0, 1].
    warm_start: Whether to take the step x ← x − η g(x) before the first round, as the paper does.
    compressor: The compressor C, which should be unbiased.
    local_steps: The number τ of local steps, at least 1.
    momentum: The momentum β, in [0, 1).
    dual_step: The dual step size κ. It must be positive, with κβ < 1.

State:
    x (n, d): The models of the local agents.
    dual (n, d): The dual variables d_i. They have the units of a gradient, and sum to zero over all agents.
    h (n + g, d): The references of y, for the local agents and their neighbors.
    v (n, d): The displacement of each model in the last round. It is stored only with momentum.

Initialization:
    The method starts with d_i = 0 and h_i = x_i. `published = true` keeps this start, because LEAD converges from any h.

Cost of a round:
    An agent computes τ gradients, and sends one compressed vector to all its neighbors.

Convergence:
    With full or variance-reduced gradients, LEAD converges linearly to the optimum. With SGD, it converges to a
    neighborhood of the optimum.

Special cases:
    Without compression and the warm start, LEAD is NIDS. With a constant step size, it is CEDAS with a rescaled dual
    variable. Without compression and momentum, our variant is LED. `tests/reductions` checks these identities.

Differences from the paper:
    The paper keeps the running sum Σ_j w_ij h_j. That sum drifts in floating point, so that the dual variables no longer
    sum to zero. We keep a copy of each neighbor's reference instead, and write (4) as a sum of differences.

    Every γ > 1 is marked as an over-relaxed variant (see `departure`), although the paper's bound on γ exceeds 1 on most
    graphs if ω is small.

References:
    Liu, Li, Wang, Tang, Yan. Linear convergent decentralized optimization with compression. ICLR 2021. arXiv 2007.00232.
    Li, Liu, Tang, Yan, Yuan. Decentralized composite optimization with compression. arXiv 2108.04448.
"""

from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from decentral.algorithms.abilities import proximal_step
from decentral.algorithms.base import (
    AUTO,
    LOCAL_STEPS,
    MOMENTA,
    PLAIN,
    Algorithm,
    Codec,
    Count,
    Number,
    auto,
    departure_in,
    is_auto,
)
from decentral.algorithms.checks import check_local_steps, check_momentum, check_positive, warn_unbiased
from decentral.algorithms.compression_error import lag, late_share, variance
from decentral.algorithms.facts import Facts
from decentral.algorithms.stability import (
    USUAL_MIXING,
    exact_mixing_limit,
    largest_mixing,
    mixing_ceiling,
    safe_over_relaxation,
)
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Known, aligned_copy


@dataclass
class State:
    x: Agents
    dual: Agents
    h: Known
    memory: Memory | None


@dataclass
class MomentumState(State):
    v: Agents


def largest_mixing_step(
    omega: float, facts: Facts, kappa: float = 1.0, reference_step: float | None = None, momentum: float = 0.0
) -> float:
    """Return the default of γ, for a compressor with the relative variance ω.

    Without compression, γ λ_max(I − W) is 0.9 of the paper's bound 2, and below the stability limit 8/(2 + κ) of a dual step κ.
    Compression lowers it as `stability` describes. With κ ≤ 1, γ is at most 1.
    """
    if reference_step is None:
        reference_step = min(0.5, 1 / (1 + omega))
    uncompressed = min(USUAL_MIXING, exact_mixing_limit(kappa))
    mixing = largest_mixing(omega, reference_step=reference_step, dual_step=kappa, momentum=momentum, most=uncompressed)
    mixing_step = mixing / facts.beta_w
    if kappa > 1:
        return mixing_step
    return min(1.0, mixing_step)


def formulas(method: Any, facts: Facts) -> dict[str, Any]:
    """Return the step sizes of LEAD or CEDAS, with defaults in place of "auto"."""
    step_size = auto(method.step_size, (1 - method.momentum) * facts.local_step(method.local_steps))
    kappa = auto(method.dual_step, 1.0)
    if method.needs_slow_reference(facts):
        return {"step_size": step_size, "dual_step": kappa} | _with_sparsifier(method, facts, step_size)
    omega = variance(method.compressor, facts)
    # Late messages make the agents oscillate, and a slow reference damps that. Both factors were fitted on small networks.
    delay = lag(method.compressor, facts)
    reference_step = auto(method.reference_step, min(0.5, 1 / (1 + omega)) / (1 + 10 * delay))
    stable = largest_mixing_step(omega, facts, kappa=kappa, reference_step=reference_step, momentum=method.momentum)
    mixing_step = stable / (1 + delay / 4)
    return {
        "step_size": step_size,
        "mixing_step": auto(method.mixing_step, mixing_step),
        "reference_step": reference_step,
        "dual_step": kappa,
    }


def _with_sparsifier(method: Any, facts: Facts, step_size: float) -> dict[str, float]:
    """Return γ and α for a sparsifier that keeps the share δ of a message's squared norm, on a convex problem.

    In a flat direction, the slowest mode of the graph oscillates. The mixing damps it by δγλ₂/2 in a round, where λ₂ is the
    spectral gap, and the curvature by ημ. The lag of the reference feeds it by α, which must stay below that damping.
    """
    share = late_share(method.compressor, facts)
    assert share is not None
    mixing_step = auto(method.mixing_step, min(0.5, 1.2 * share))
    damping = 0.7 * share * mixing_step * facts.gap / 2 + method.local_steps * step_size * facts.mu
    return {"mixing_step": mixing_step, "reference_step": auto(method.reference_step, min(0.5, damping))}


class LeadFamily(Algorithm):
    """What LEAD and CEDAS share. Each declares the parameters as fields, in the order of its own signature."""

    departure = departure_in("local_steps", "momentum", "dual_step", "mixing_step")
    edgewise: ClassVar[bool] = True
    auto_choices: ClassVar[dict[str, tuple[Any, ...]]] = {"local_steps": LOCAL_STEPS, "momentum": MOMENTA}
    published_values: ClassVar[dict[str, Any]] = {
        "local_steps": 1,
        "momentum": 0.0,
        "dual_step": 1.0,
        "warm_start": True,
    }

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step", "reference_step", "dual_step")
        check_local_steps(self)
        check_momentum(self)

    @property
    def state(self: Any) -> type:  # type: ignore[override]
        return MomentumState if self.momentum else State

    @property
    def has_published_dual_update(self: Any) -> bool:
        return not self.momentum and auto(self.dual_step, 1.0) == 1

    def needs_slow_reference(self: Any, facts: Facts) -> bool:
        """Return whether the formulas for a biased sparsifier apply. They were derived for the published dual update."""
        return self.has_published_dual_update and late_share(self.compressor, facts) is not None

    def ceilings(self: Any, facts: Facts) -> dict[str, float]:
        return {"mixing_step": mixing_ceiling(facts, auto(self.dual_step, 1.0))}

    def safe_mixing_step(self: Any, facts: Facts) -> float:
        omega = variance(self.compressor, facts)
        return safe_over_relaxation(facts, omega, self.reference_step, self.dual_step, self.momentum)

    def over_relaxed_values(self: Any, facts: Facts, rate: float) -> dict[str, float]:
        if self.has_published_dual_update and is_auto(self, "mixing_step"):
            return {"mixing_step": USUAL_MIXING / facts.beta_w}
        return {}

    def tuned(self: Any, facts: Facts) -> Any:
        return replace(self, **formulas(self, facts))


@dataclass(frozen=True)
class LEAD(LeadFamily):
    step_size: Number = AUTO
    mixing_step: Number = AUTO
    reference_step: Number = AUTO
    warm_start: bool = False
    compressor: Codec = PLAIN
    local_steps: Count = 1
    momentum: Number = 0.0
    dual_step: Number = 1.0
    name: ClassVar[str] = "lead"
    label: ClassVar[str] = "LEAD"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("lead",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    proximal: ClassVar[str] = "Prox-LEAD"
    takes_masses: ClassVar[bool] = True
    affine_state: ClassVar[bool] = True

    def check(self, facts: Facts) -> list[str]:
        warnings = warn_unbiased(self, facts.d)
        omega = variance(self.compressor, facts)
        limit = 2 / ((3 * omega + 1) * facts.beta_w)
        stable = largest_mixing_step(
            omega, facts, kappa=self.dual_step, reference_step=self.reference_step, momentum=self.momentum
        )
        if self.mixing_step >= limit and self.mixing_step > stable:
            warnings.append(
                f"{self.label}: mixing_step {self.mixing_step:.3g} is not below {limit:.3g}, the paper's limit for this mixing "
                f"matrix and a compressor with relative variance ω = {omega:.3g}, so the run may diverge: reduce mixing_step"
            )
        return warnings

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        s = State(x, np.zeros_like(x), hood.starting_points(x), oracle.init(x))
        if self.warm_start:
            oracle.begin(s.memory, x, 0)
            x -= self.step_size * oracle(s.memory, x, 0)
            proximal_step(oracle, x, self.step_size)
        return MomentumState(s.x, s.dual, s.h, s.memory, np.zeros_like(x)) if self.momentum else s

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        if self.local_steps > 1 or self.momentum or self.dual_step != 1:
            return self._variant_round(s, k, hood, oracle)
        eta = self.step_size
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, eta)
        y = s.x - eta * s.dual  # (1)
        q = hood.to_neighbors(self.compressor, y, k, minus=s.h)  # (2)
        t = hood.exchange(q, onto=s.h, step=self.reference_step, then=hood.disagreement)  # (3)
        s.dual += self.mixing_step / (2 * eta) * t  # (4)
        s.x -= eta * s.dual  # (5)
        proximal_step(oracle, s.x, eta)
        return s

    def _variant_round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        eta, tau, beta = self.step_size, self.local_steps, self.momentum
        oracle.begin(s.memory, s.x, k)
        y = aligned_copy(s.x)
        take_steps(oracle, s.memory, y, k, tau, eta, s.dual, eta, proximal=True)  # (6)
        if isinstance(s, MomentumState):
            y += beta * s.v
        q = hood.to_neighbors(self.compressor, y, k, minus=s.h)  # (2)
        t = self.mixing_step / 2 * hood.exchange(q, onto=s.h, step=self.reference_step, then=hood.disagreement)  # (3)
        s.dual += self.dual_step * (1 - beta) / (eta * tau) * t  # (7)
        y -= t
        proximal_step(oracle, y, 0.0)  # Mixing may have left the constraints.
        if isinstance(s, MomentumState):
            s.v = y - s.x
        s.x[...] = y  # (8)
        return s
