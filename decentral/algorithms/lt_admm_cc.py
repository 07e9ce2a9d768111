"""LT-ADMM-CC: local training ADMM with compressed communication, error feedback and variance-reduced gradients.

Form A is our reconstruction of the paper's method. Agent i has d_i neighbors j, and an edge variable z_ij for each. From
these it computes a correction c_i, and takes τ corrected gradient steps. It then compresses the differences of x_i and
z_ij from their references u_i and s_ij, which its neighbors also hold. Sender and receiver both compute (4) and (5), so
their references stay equal. Form A has η_s = 1:

    c_i = ρ d_i x_i − Σ_j z_ij ;  φ⁰ = x_i                                                (1)
    φᵗ⁺¹ = φᵗ − γ g_i(φᵗ) − β c_i                 t = 0 … τ − 1 ;  x_i = φ^τ              (2)
    q^z_ij = C(z_ij − s_ij) -> j ;   q^x_i = C(x_i − u_i) -> N_i                          (3)
    ẑ = s + q^z ;  x̂ = u + q^x                    own, and from what was received         (4)
    s ← s + η_s q^z ;  u ← u + η_x q^x            own, and replicas of the neighbors'     (5)
    z_ij = (ẑ_ij − ẑ_ji)/2 + ρ x̂_j + ρ (x_i − x̂_i)                                      (6)

The last term of (6) makes the corrections c_i sum to zero, so that only gradients move the mean model. With this term,
the edge update is called *zero-sum*. The *plain* update leaves it out, which pulls x_i toward x̂_i. A biased compressor
needs that pull to be stable, and so does a large dual step under strong compression.

Forms B to E are our variants. They differ in what is sent and in how z is updated. All converge to the optimum, but they
behave differently under strong compression.

Form B leaves out the last term of (6), sets η_s = η_x, and uses x̂_i in place of x_i in (1). This keeps the error of any
compressor out of the mean model.

In form C, each agent keeps its own z exactly, and relaxes the update by a factor α. This tolerates a compressor with any
relative variance ω, provided that α² < 1/(ω(1 + ω)):

    z_ij ← (1 − α) z_ij − α ẑ_ji + 2αρ x̂_j

Form D halves the bytes by sending one message per arc, from which the neighbor obtains the estimate m̂_ij of
z_ij − 2ρ x_i. If a message is lost, z, s and the neighbor's copy of s keep their values. This form therefore suits
unreliable networks and time-varying graphs:

    C(z_ij − 2ρ x_i − s_ij) -> j ;  z_ij ← (1 − α) z_ij − α m̂_ji

Form E is our variant, and the default. It halves the bytes by sending only q^x. Both ends of an edge then compute the
following update for both directions, which "auto" often over-relaxes to an α above 1/2:

    z_ij ← (1 − α) z_ij − α z_ji + 2αρ x̂_j

An agent in form E does not store z, because two sums over its edges determine the correction:

    λ_i = Σ_j (z_ji − z_ij)/2 ← λ_i + αρ Σ_j (x̂_i − x̂_j)                                (7)
    p_i = Σ_j (z_ij + z_ji)/2 ← (1 − 2α) p_i + αρ Σ_j (x̂_i + x̂_j)                       (8)
    c_i = ρ d_i x_i − p_i + λ_i                                                           (9)

The last term of (6) adds 2αρ d_i (x_i − x̂_i) to p_i. With that term and α ≤ 1/2, we leave d_i x_i out of (8) and (9).
A larger α keeps it, and it acts as a momentum of the mean model that is free of compression error.
Above α = 0.9, form E leaves the term out: on a bipartite graph, it excites an oscillation of p that decays only by the
factor 2α − 1 per round.

Top-k delays a change by about d/k rounds, and this delay makes λ_i of (7) oscillate. Form E therefore has a third edge
update, *slow-dual*, whose corrections also sum to zero. It replaces (7) to (9), and needs no more state or bytes:

    λ_i ← λ_i + αρ Σ_j (u_i − u_j)                                                        (10)
    c_i = λ_i + (ρ/2) Σ_j (u_i − u_j)                                                     (11)

The second term of (11) damps the oscillation, provided that a small α makes λ_i slow in comparison.

If the problem has a nonsmooth term h, each step of (2) ends with the proximal operator of γ h. This is our variant, and
has no convergence proof. Its fixed points are optimal, because they satisfy 0 ∈ ∇f_i + ∂h + β c_i/γ and Σ c_i = 0.

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size γ of the gradient, which must be positive.
    dual_step: The step size β of the correction, which must be positive.
    penalty: The ADMM penalty ρ, which must be positive.
    reference_step: The step size η_x of the references of x, in (0, 1]. The formula for "auto" is 1 up to
        ω = 0.1, as with 8 bits, and 1/(1 + ω) beyond.
    form: The form, from "A" to "E".
    relaxation: The relaxation α of forms C, D and E, which must be positive. Values above 1 lie outside the theory.
    compressor: The compressor C, which should be unbiased.
    edge_reference: The step size η_s of form A, which is 1 with "full" and η_x with "damped". Forms B to D always use η_x.
    edge_update: The update of form A or E, which is "zero-sum", "plain", or in form E "slow-dual". The default "auto"
        takes one whose corrections sum to zero if it is stable with the other values, and otherwise "plain".
        If the run proves unstable all the same, a restart tries "plain". A given "zero-sum" is refused if the
        compressor is not unbiased, or if the form lacks the last term of (6).

State:
    x (n, d): The models of the local agents.
    z (m, d): The edge variables z_ij.
    u (n + g, d): The references of x, for the local agents and their neighbors.
    s (m, d): The references s_ij of the edge variables.
    r (m, d): The copies of the neighbors' references s_ji.
    xh (n, d): The estimates x̂_i, in form B only.
    dual (n, d): The sums λ_i, in form E only.
    p (n, d): The sums p_i, in form E only. With the slow dual update, p_i = λ_i − c_i.

Initialization:
    The method starts with z_ij = ρ x_i, as LT-ADMM does, and each reference equals the variable that it tracks.
    `published = true` keeps this start, because we do not know the paper's.

Cost of a round:
    An agent computes τ gradient estimates. It sends two compressed vectors along each arc, or one in forms D and E.
    No form changes x during the exchange, so the exchange overlaps with the next gradient.

Convergence:
    For strongly convex f_i and full or variance-reduced gradients, the method converges linearly to the optimum. With SGD,
    it converges to a neighborhood of the optimum.

Special cases:
    Without compression and with α = 1/2, every form is LT-ADMM, whatever the step sizes of the references.
    `tests/reductions` checks this.

Differences from the paper:
    We have seen only the paper's abstract. A machine-written review, which is a second-hand source, confirms (3), (4) and
    (5) of form A, including η_s = 1 and the copies of the neighbors' references. We infer (1), (2) and (6) from LT-ADMM,
    whose corrections sum to zero. The initialization and the ranges of the parameters are our choice. Forms B to E are
    our variants, and are marked as such.

References:
    Ren, Bastianello, Johansson, Parisini. Jointly computation- and communication-efficient distributed learning.
    arXiv 2508.15509 (LT-ADMM-CC).
    The review is at themoonlight.io/zh/review/jointly-computation-and-communication-efficient-distributed-learning.
"""

from dataclasses import dataclass, replace
from typing import Any, ClassVar

from decentral import logs
from decentral.algorithms import lt_admm_cc_values as values
from decentral.algorithms.base import LOCAL_STEPS, PLAIN, Fallback, Overruled, departures
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.facts import Facts
from decentral.algorithms.family import built_in_recursion
from decentral.algorithms.lt_admm import coupling, edge_correction, local_training, over_relaxation, relaxation_limit
from decentral.algorithms.lt_admm_cc_edges import (
    EdgeForm,
    Keys,
    State,
    add_to_edges,
    has_last_term,
    take_estimate,
    update_edges,
)
from decentral.algorithms.lt_admm_cc_variants import FormB, FormC, FormD, FormE, SlowDual, Sums
from decentral.errors import ConfigError
from decentral.estimators import Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents

log = logs.Logger(__name__)


class FormA(EdgeForm):
    """The recursion (1) to (6), with the parameters of `method`."""

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> None:
        method = self.method
        C, rho = method.compressor, method.penalty
        eta_x, eta_s = method.reference_step, self.edge_reference_step
        local_training(method, s, lambda: edge_correction(rho, s.x, s.z, hood), k, hood, oracle)  # (1), (2)
        qz = hood.along_arcs(C, s.z, k, minus=s.s, step=eta_s)  # (3), and the own part of (4) and (5)
        qx = hood.to_neighbors(C, s.x, k, minus=s.u)  # (3)
        sending = hood.start(qx, qz)
        zh = take_estimate(qz, s)  # ẑ_ij

        def receive() -> None:
            xh, zh_in = hood.finish(sending, onto=(s.u, s.r), step=(eta_x, eta_s))  # x̂ and ẑ_ji: (4), (5)
            update_edges(s.z, zh, zh_in, rho, xh, hood)  # (6)
            if has_last_term(method, s.x.shape[1]):
                add_to_edges(s.z, rho, s.x, hood.own(xh), hood)  # the last term of (6)

        hood.later(receive)

    @property
    def edge_reference_step(self) -> float:
        """The step size η_s. Without compression, it changes only the rounding."""
        method = self.method
        if method.reference_step != 1 and method.edge_reference == "full" and method.compressor != PLAIN:
            return 1.0
        return method.reference_step


@dataclass(frozen=True)
class LTADMMCC(Keys):
    name: ClassVar[str] = "lt-admm-cc"
    label: ClassVar[str] = "LT-ADMM-CC"
    origin: ClassVar[str] = "reading"
    published_values: ClassVar[dict[str, Any]] = {"form": "A"}
    ignores_mixing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("lt-admm-cc",)
    auto_choices: ClassVar[dict[str, tuple[int | str, ...]]] = {
        "local_steps": LOCAL_STEPS,
        "form": ("E", "D", "C", "B", "A"),
    }
    step_units: ClassVar[tuple[str, ...] | None] = ()
    proximal: ClassVar[str] = "LT-ADMM-CC"
    takes_masses: ClassVar[bool] = True
    affine_state: ClassVar[bool] = True
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "dual_step", "penalty", "relaxation")
        if self.reference_step != "auto" and not 0 <= self.reference_step <= 1:  # type: ignore[comparison-overlap]
            raise ConfigError(f'algorithm.reference_step = {self.reference_step}: give a number from 0 to 1, or "auto"')
        if self.edge_update == "slow-dual" and self.form != "E":
            raise ConfigError(
                f'algorithm.edge_update = "slow-dual" needs form = "E", but the form is "{self.form}": '
                "set that form, or leave edge_update out"
            )

    @property
    def vectors(self) -> int:  # type: ignore[override]
        return 1 if self.form in "DE" else 2

    @property
    def asynchronous(self) -> bool:  # type: ignore[override]
        """Whether the form survives a lost message. The others keep one reference of x for all neighbors."""
        return self.form == "D"

    @property
    def relaxed(self) -> bool:  # type: ignore[override]
        """Whether the form uses `relaxation`."""
        return self.form not in ("A", "B")

    @property
    def departure(self) -> str:  # type: ignore[override]
        form = "" if self.form in ("A", "auto") else f"form {self.form}"
        if self.form == "A" and self.edge_reference == "damped":
            form = "damped edge reference"
        relaxation = departures(self, "relaxation") if self.relaxed else ""
        return ", ".join(filter(None, (form, relaxation)))

    def ceilings(self, facts: Facts) -> dict[str, float]:
        return values.ceilings(self, facts)

    def tuned(self, facts: Facts) -> LTADMMCC:
        return values.formulas(self, facts)

    def check(self, facts: Facts) -> list[str]:
        return values.warnings(self, facts)

    def dual_step_excess(self, facts: Facts) -> float:
        """Return the ratio of `dual_step` to the largest one that the step-size search should try with this relaxation."""
        return coupling(self, facts) / relaxation_limit(self, facts)

    def over_relaxed_values(self, facts: Facts, rate: float) -> dict[str, float]:
        return over_relaxation(self, facts, rate)

    def restart_fallback(self, facts: Facts) -> Fallback | None:
        return values.fallback(self, facts)

    def dual_speed(self) -> float:
        if self.edge_update == "slow-dual":
            return 2 * self.relaxation
        return 1.0

    def check_chosen_values(self, chosen: LTADMMCC, facts: Facts) -> list[str]:
        return values.warn_of_plain_update(self, chosen, facts)

    def overruled_keys(self, facts: Facts) -> dict[str, Overruled]:
        if built_in_recursion(self) is None:  # A subclass with its own `round` makes its own update.
            return {}
        return values.overruled(self, facts.d)

    def unused_keys(self) -> list[str]:
        if self.form == "auto":
            return []
        is_used = {
            "relaxation": self.relaxed,
            "edge_reference": self.form == "A",
            "edge_update": self.form in ("A", "E"),
        }
        return [key for key in is_used if not is_used[key]]

    def for_failing_edges(self, where: str, remedy: str, published: bool) -> LTADMMCC:
        """Form D replaces the default forms. A subclass with its own `round` stays as it is."""
        if built_in_recursion(self) is None or self.form == "D":
            return self
        if self.form not in ("auto", "E") and not (self.form == "A" and published):
            raise ConfigError(
                f'algorithm.form = "{self.form}" keeps one reference of x for all neighbors, and {where} they do not all '
                f'get the same messages: give form = "D", or leave it out{remedy}'
            )
        log.info(f"{where} {self.label} takes form D, which has one message and one reference for each arc")
        return replace(self, form="D")

    @property
    def _recursion(self) -> EdgeForm | FormE:
        """The code of the form. Memory estimates count the form "auto" like the largest."""
        if self.edge_update == "slow-dual":
            return SlowDual(self)
        return RECURSIONS.get(self.form, FormA)(self)

    @property
    def state(self) -> type:  # type: ignore[override]
        return self._recursion.state

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State | Sums:
        return values.with_chosen_update(self, hood, x.shape[1])._recursion.init(x, hood, oracle)

    def round(self, s: Any, k: int, hood: Neighborhood, oracle: Oracle) -> State | Sums:
        values.with_chosen_update(self, hood, s.x.shape[1])._recursion.round(s, k, hood, oracle)
        return s  # type: ignore[no-any-return]

    def rescale(self, s: Any, ratio: float, hood: Neighborhood) -> None:
        self._recursion.rescale(s, ratio, hood)


RECURSIONS: dict[str, type[EdgeForm | FormE]] = {"A": FormA, "B": FormB, "C": FormC, "D": FormD, "E": FormE}
