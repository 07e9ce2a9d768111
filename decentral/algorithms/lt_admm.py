"""LT-ADMM: ADMM with local training.

ADMM has each agent solve a local problem in every round. LT-ADMM takes τ gradient steps on that problem instead. Agent
i has d_i neighbors, and keeps an edge variable z_ij for each. These variables give the correction c_i of its steps, and
one message along each arc updates them:

    c_i = ρ d_i x_i − Σ_j z_ij ;  φ⁰ = x_i                                                (1)
    φᵗ⁺¹ = φᵗ − γ g_i(φᵗ) − β c_i                 t = 0 … τ − 1                           (2)
    x_i = φ^τ                                                                             (3)
    m_ij = z_ij − 2ρ x_i                                                -> j : m_ij       (4)
    z_ij ← (1 − α) z_ij − α m_ji                                                          (5)

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size γ, which must be positive.
    penalty: The ADMM penalty ρ > 0. Only the product β ρ matters.
    dual_step: The step size β > 0 of the correction. The paper's lemma requires c = τ β ρ l_u/2 to be below 1, where
        l_u is the largest eigenvalue of the graph Laplacian Lap. With α = 1/2, the method is stable up to c = 4/3, and the
        formula for "auto" gives c = 0.9. A larger α lowers that limit, most of all on a dense graph.
    relaxation: The relaxation α, in (0, 1]. It is 1/2 in the paper and by default, and "auto" searches it.

State:
    x (n, d): The models of the local agents.
    z (m, d): The edge variables z_ij, one for each arc from i to j.

Initialization:
    The method starts with z_ij = ρ x_i, so that c_i = 0 in the first round. Any z is admissible, but z = 0 would
    multiply the model by 1 − τ β ρ d_i.

Cost of a round:
    An agent computes τ gradients, and sends one vector along each arc. The exchange does not change x, so it overlaps
    with the next gradient.

Convergence:
    For strongly convex losses, LT-ADMM converges linearly to the optimum with full or variance-reduced gradients. It
    has no client drift for any τ.

    On an unreliable network or a time-varying graph, (5) applies only where m_ji arrives. With
    `graph.weights = "uniform"`, each agent divides the step γ g + β c of (2) by its mass, which is proportional to
    1 + d_i. Then l_u is the largest eigenvalue of M⁻¹ Lap, where M is the diagonal matrix of the masses.

Special cases:
    With τ = 1, LT-ADMM is EXTRA with W = I − β ρ Lap, and also DLM (decentralized linearized ADMM). `tests/reductions`
    checks these identities.

Differences from the paper:
    The recursion is the paper's. A co-author's library, decent-bench, starts with z_ij = x_i, which is our start if
    ρ = 1.

References:
    Ren, Bastianello, Johansson, Parisini. Communication-efficient stochastic distributed learning. arXiv 2501.13516.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from typing import Any, ClassVar

import numpy as np

from decentral.algorithms.abilities import proximal_step
from decentral.algorithms.base import (
    AUTO,
    LOCAL_STEPS,
    OVER_RELAXATION,
    PLAIN,
    Algorithm,
    Count,
    Number,
    auto,
    departure_in,
    is_auto,
)
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.oracle import in_parts
from decentral.estimators.steps import is_compiled, take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Arcs, Array, added_later, blend

USUAL_C = 0.9
"""The default of c = τ β ρ l_u/2 without compression."""
RELAXATION_MARGIN = 0.92
"""The share of the stability limit that `relaxation_limit` allows. It admits `USUAL_C` with α = 1 on a ring."""
OSCILLATION_SHARES = ((0.0, 0.4), (0.8, 0.55))
"""The rates of a slow and a fast run, and the share of the limit of τ β ρ d with which each needed the fewest rounds."""


@dataclass
class State:
    x: Agents
    z: Arcs
    memory: Memory | None
    total: Agents | None = added_later()  # Σ_j z_ij, if a round uses only some arcs


def local_training(
    method: Any, s: Any, correction: Callable[[], Agents], k: int, hood: Neighborhood, oracle: Oracle
) -> None:
    """(2), (3): τ steps φ ← φ − γ g(φ) − β c from x, in place on s.x.

    `correction` returns c, which needs the previous exchange. The first gradient does not, so it comes first,
    unless one compiled call makes all steps.
    """
    c = None
    if hood.in_user_loop:  # c belongs to the x of the round's start.
        c = hood.per_mass(correction())
    oracle.begin(s.memory, s.x, k)
    if is_compiled(oracle, method.local_steps):
        hood.settle()
        c = hood.per_mass(correction())
        take_steps(oracle, s.memory, s.x, k, method.local_steps, method.step_size, c, method.dual_step)
        return
    for t in range(method.local_steps):
        for part, g in in_parts(oracle, s.memory, s.x, k, t):
            if c is None:
                hood.settle()
                c = hood.per_mass(correction())
            x = s.x[part]
            blend(-method.step_size, g, -method.dual_step, c[part], 1.0, x, out=x)  # φ − (γ g + β c), in one pass
            del g  # It would otherwise stay in memory beside the next gradient.
        hood.settle()  # A rank without samples has no parts.
        proximal_step(oracle, s.x, method.step_size)


def edge_correction(penalty: float, x: Agents, z: Arcs, hood: Neighborhood) -> Agents:
    """(1): c_i = ρ d_i x_i − Σ_j z_ij, without a temporary."""
    total = hood.total(z)
    factors = hood.degree if penalty == 1 else penalty * hood.degree
    return blend(-1.0, total, 0.0, total, factors, x, out=total)


def first_total(z: Arcs, hood: Neighborhood) -> Agents | None:
    """Return the field `total` of a new state."""
    return hood.total(z) if hood.by_edge else None


def correction_of(penalty: float, s: Any, k: int, hood: Neighborhood) -> Agents:
    """Like `edge_correction`, from the state's `total` if the round uses only some of the arcs."""
    if not hood.by_edge:
        return edge_correction(penalty, s.x, s.z, hood)
    if s.total is None or k % hood.graph.n_agents == 0:  # The rounding errors of its updates would add up.
        with hood.on_whole_graph():
            s.total = hood.total(s.z)
    return blend(-1.0, s.total, 0.0, s.total, penalty * hood.whole.degree, s.x)


def edge_messages(penalty: float, s: Any, hood: Neighborhood) -> Array:
    """(4): m_ij = z_ij − 2ρ x_i, on the arcs of this round."""
    x = hood.spread(s.x)
    return blend(-2 * penalty, x, 0.0, x, 1.0, s.z, hood.slots, out=x)


def relax_edges(s: Any, m: Array, alpha: float, hood: Neighborhood) -> None:
    """(5): z_ij ← (1 − α) z_ij − α m_ji, on the arcs on which m_ji has arrived."""
    with hood.updating(s.z, total=s.total) as z:
        blend(1 - alpha, z, -alpha, m, out=z)


def rescale_edges(s: Any, penalty: float, ratio: float, hood: Neighborhood) -> None:
    """Follow a change of the step size. At the optimum z_ij − ρ x_i is proportional to it."""
    s.z *= ratio
    s.z += hood.spread((1 - ratio) * penalty * s.x)
    if hood.by_edge:
        s.total = hood.total(s.z)


def stability_limit(method: Any, facts: Facts) -> float:
    """Return a c below which the method is stable on a flat loss without compression. It is 4/3 for α = 1/2.

    Near this limit, an oscillation starts small and hardly decays, so that a short trial does not show it.
    """
    alpha = auto(method.relaxation, 0.5)
    if not method.relaxed or not facts.degree_max:
        return 4 / 3
    degree_share = (facts.degree_per_mass or facts.degree_max) / facts.l_u
    if alpha <= 0.5:  # The eigenvector of l_u changes its sign in every round.
        return 2 * (1 - alpha) / (alpha * (2 - alpha) + 2 * degree_share * (1 - 2 * alpha))
    alternating = 2 / (1 + alpha)  # It does so first on a bipartite graph.
    # An agent of degree d oscillates against its own edge variables once τ β ρ d reaches α/(2α − 1).
    return min(alternating, alpha / (2 * alpha - 1) / (2 * degree_share))


def relaxation_limit(method: Any, facts: Facts) -> float:
    """Return the largest c that an over-relaxed method should have, or infinity if it is not over-relaxed."""
    if auto(method.relaxation, 0.5) <= 0.5 or not method.relaxed or not facts.degree_max:
        return inf
    return RELAXATION_MARGIN * stability_limit(method, facts)


def over_relaxation(method: Any, facts: Facts, rate: float) -> dict[str, float]:
    """Return the largest α at which an agent's oscillation against its edge variables decays as fast as the error.

    On a dense graph, τ β ρ d is nearly twice that of a ring. A smaller α then costs fewer rounds than a smaller β.
    """
    if not is_auto(method, "relaxation") or not method.relaxed:
        return {}
    tuned = method.tuned(facts)
    own_weight = tuned.local_steps * tuned.dual_step * tuned.penalty * (facts.degree_per_mass or facts.degree_max)
    share = float(np.interp(rate, *OSCILLATION_SHARES))
    if own_weight <= share:
        return {"relaxation": OVER_RELAXATION}
    return {"relaxation": min(OVER_RELAXATION, own_weight / (2 * own_weight - share))}


def coupling(method: Any, facts: Facts) -> float:
    """Return c = τ β ρ l_u/2."""
    return float(method.local_steps * method.dual_step * method.penalty * facts.l_u / 2)


def tune(method: Any, facts: Facts, c: float) -> dict[str, Any]:
    """Return a dictionary of step_size γ and dual_step β. Those that `method` has on "auto" are computed, the others kept.

    β solves c = τ β ρ l_u/2, for τ local steps, the penalty ρ and the largest Laplacian eigenvalue l_u.
    γ is 1/(τ L), or 0.9 times the stability limit (4 − 3c)/(2L) if τ = 1. Stochastic gradients may reduce it further.
    """
    tau, rho = method.local_steps, method.penalty
    c = min(c, relaxation_limit(method, facts))
    gamma = 0.9 * (4 - 3 * c) / (2 * facts.L) if tau == 1 else 1 / (tau * facts.L)
    if facts.stochastic:
        gamma = min(gamma, 1 / (3 * max(facts.L, facts.L_max / facts.batch)))
    return {
        "step_size": auto(method.step_size, gamma),
        "dual_step": auto(method.dual_step, 2 * c / (tau * rho * facts.l_u)),
    }


def check_c(method: Any, facts: Facts) -> list[str]:
    """Return a warning if c = τ β ρ l_u/2 reaches the `stability_limit`, or 1, which is the bound of the paper."""
    c = coupling(method, facts)
    limit = stability_limit(method, facts)
    product = (
        f"{method.label}: local_steps·dual_step·penalty·l_u/2 = {c:.3g}, where l_u is the largest eigenvalue of the "
        "graph Laplacian"
    )
    stable_range = f"up to {limit:.3g}"
    if method.relaxed and method.relaxation != 0.5:
        stable_range += f" with relaxation = {method.relaxation:.3g} on this graph"
    if c >= limit:
        return [f"{product}. A flat loss is stable {stable_range}, so the run may diverge: reduce dual_step"]
    if c >= 1:
        return [f"{product}. The paper proves convergence only below 1, but a flat loss is stable {stable_range}"]
    return []


@dataclass(frozen=True)
class LTADMM(Algorithm):
    local_steps: Count = 5
    step_size: Number = AUTO
    dual_step: Number = AUTO
    penalty: float = 1.0
    relaxation: Number = 0.5
    name: ClassVar[str] = "lt-admm"
    label: ClassVar[str] = "LT-ADMM"
    origin: ClassVar[str] = "paper"
    published_values: ClassVar[dict[str, Any]] = {"relaxation": 0.5}
    ignores_mixing: ClassVar[bool] = True
    departure = departure_in("relaxation")
    asynchronous: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("lt-admm",)
    auto_choices: ClassVar[dict[str, tuple[int | str, ...]]] = {"local_steps": LOCAL_STEPS}
    step_units: ClassVar[tuple[str, ...] | None] = ()
    takes_masses: ClassVar[bool] = True
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "dual_step", "penalty")
        if self.relaxation != "auto" and not 0 < self.relaxation <= 1:  # type: ignore[comparison-overlap]
            raise ConfigError(f'algorithm.relaxation = {self.relaxation}: give a number above 0, at most 1, or "auto"')

    def tuned(self, facts: Facts) -> LTADMM:
        return replace(self, **tune(self, facts, USUAL_C), relaxation=auto(self.relaxation, 0.5))

    def check(self, facts: Facts) -> list[str]:
        return check_c(self, facts)

    def dual_step_excess(self, facts: Facts) -> float:
        """Return the ratio of `dual_step` to the largest one that the step-size search should try with this relaxation."""
        return coupling(self, facts) / relaxation_limit(self, facts)

    def over_relaxed_values(self, facts: Facts, rate: float) -> dict[str, float]:
        return over_relaxation(self, facts, rate)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        z = hood.spread(self.penalty * x)
        return State(x, z, oracle.init(x), first_total(z, hood))

    def rescale(self, s: State, ratio: float, hood: Neighborhood) -> None:
        rescale_edges(s, self.penalty, ratio, hood)

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        rho, alpha = self.penalty, self.relaxation
        local_training(self, s, lambda: correction_of(rho, s, k, hood), k, hood, oracle)  # (1), (2), (3)
        sending = hood.start(hood.along_arcs(PLAIN, edge_messages(rho, s, hood), k))  # (4)
        hood.later(lambda: relax_edges(s, hood.finish(sending), alpha, hood))  # (5)
        return s
