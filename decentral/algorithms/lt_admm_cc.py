"""LT-ADMM-CC: local training ADMM with compressed communication, error feedback and variance-reduced gradients.

Agent i has d_i neighbors j, and an edge variable z_ij for each. From these it computes a correction c_i, and takes τ
corrected gradient steps. It then compresses the differences of x_i and z_ij from their references u_i and s_ij, which its
neighbors also hold. Sender and receiver both compute (4) and (5), so their references stay equal:

    c_i = ρ d_i x_i − Σ_j z_ij ;  φ⁰ = x_i                                                (1)
    φᵗ⁺¹ = φᵗ − γ g_i(φᵗ) − β c_i                 t = 0 … τ − 1 ;  x_i = φ^τ              (2)
    q^z_ij = C(z_ij − s_ij) -> j ;   q^x_i = C(x_i − u_i) -> N_i                          (3)
    ẑ = s + q^z ;  x̂ = u + q^x                    own, and from what was received         (4)
    s ← s + η_s q^z ;  u ← u + η_x q^x            own, and replicas of the neighbors'     (5)
    z_ij = (ẑ_ij − ẑ_ji)/2 + ρ x̂_j + ρ (x_i − x̂_i)                                      (6)

The last term of (6) makes the corrections c_i sum to zero, so that only gradients move the mean model. Forms A and E have
this term if the compressor is unbiased. Without it, x_i is pulled toward x̂_i, and a biased compressor needs that pull to
be stable.

The method has five forms, which differ in what is sent and in how z is updated. All converge to the optimum, but they
behave differently under strong compression.

Form A is our reconstruction of the paper's method. It is (1) to (6) with η_s = 1.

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
following update for both directions, which "auto" often over-relaxes to an α near 1:

    z_ij ← (1 − α) z_ij − α z_ji + 2αρ x̂_j

An agent in form E does not store z, because two sums over its edges determine the correction:

    λ_i = Σ_j (z_ji − z_ij)/2 ← λ_i + αρ Σ_j (x̂_i − x̂_j)                                (7)
    p_i = Σ_j (z_ij + z_ji)/2 ← (1 − 2α) p_i + αρ Σ_j (x̂_i + x̂_j)                       (8)
    c_i = ρ d_i x_i − p_i + λ_i                                                           (9)

The last term of (6) adds 2αρ d_i (x_i − x̂_i) to p_i. With that term and α ≤ 1/2, we leave d_i x_i out of (8) and (9).
A larger α keeps it, and it acts as a momentum of the mean model that is free of compression error.
Above α = 0.9, form E leaves the term out: on a bipartite graph, it excites an oscillation of p that decays only by the
factor 2α − 1 per round.

If the problem has a nonsmooth term h, each step of (2) ends with the proximal operator of γ h. This is our variant, and
has no convergence proof. Its fixed points are optimal, because they satisfy 0 ∈ ∇f_i + ∂h + β c_i/γ and Σ c_i = 0.

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size γ of the gradient, which must be positive.
    dual_step: The step size β of the correction, which must be positive.
    penalty: The ADMM penalty ρ, which must be positive.
    reference_step: The step size η_x of the references of x, in (0, 1]. The formula for "auto" is 1/(1 + ω).
    form: The form, from "A" to "E".
    relaxation: The relaxation α of forms C, D and E, in (0, 1].
    compressor: The compressor C, which should be unbiased.
    edge_reference: The step size η_s of form A, which is 1 with "full" and η_x with "damped". Forms B to D always use η_x.
    edge_update: Whether (6) has its last term ("zero-sum") or not ("plain").

State:
    x (n, d): The models of the local agents.
    z (m, d): The edge variables z_ij.
    u (n + g, d): The references of x, for the local agents and their neighbors.
    s (m, d): The references s_ij of the edge variables.
    r (m, d): The copies of the neighbors' references s_ji.
    xh (n, d): The estimates x̂_i, in form B only.
    dual (n, d): The sums λ_i, in form E only.
    p (n, d): The sums p_i, in form E only.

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

from __future__ import annotations

from dataclasses import dataclass, replace
from math import sqrt
from typing import Any, ClassVar, Literal

import numpy as np

from decentral.algorithms.base import (
    AUTO,
    LOCAL_STEPS,
    PLAIN,
    Algorithm,
    Codec,
    Count,
    Number,
    auto,
    departures,
    is_auto,
)
from decentral.algorithms.checks import check_local_steps, check_positive, warn_unbiased
from decentral.algorithms.compression_error import lag, variance
from decentral.algorithms.facts import Facts
from decentral.algorithms.lt_admm import (
    USUAL_C,
    check_c,
    coupling,
    edge_correction,
    local_training,
    relaxation_limit,
    rescale_edges,
    tune,
)
from decentral.algorithms.stability import largest_coupling_a, largest_coupling_e, largest_plain_coupling
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.kernels.columns import column_ranges
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Arcs, Known, blend

ZERO_SUM_RELAXATION = 0.9
"""The largest α with which form E has the last term of (6)."""


@dataclass
class State:
    x: Agents
    z: Arcs
    u: Known | None
    s: Arcs | None
    r: Arcs | None
    xh: Agents | None
    memory: Memory | None


@dataclass
class Sums:
    """The state of form E."""

    x: Agents
    u: Known
    dual: Agents
    p: Agents
    memory: Memory | None


@dataclass(frozen=True)
class LTADMMCC(Algorithm):
    local_steps: Count = 5
    step_size: Number = AUTO
    dual_step: Number = AUTO
    penalty: float = 1.0
    reference_step: Number = AUTO
    form: Literal["A", "B", "C", "D", "E", "auto"] = "E"
    relaxation: Number = AUTO
    compressor: Codec = PLAIN
    edge_reference: Literal["full", "damped"] = "full"
    edge_update: Literal["zero-sum", "plain"] = "zero-sum"
    name: ClassVar[str] = "lt-admm-cc"
    label: ClassVar[str] = "LT-ADMM-CC"
    origin: ClassVar[str] = "reading"
    cite: ClassVar[tuple[str, ...]] = ("lt-admm-cc",)
    auto_choices: ClassVar[dict[str, tuple[int | str, ...]]] = {
        "local_steps": LOCAL_STEPS,
        "form": ("E", "D", "C", "B", "A"),
    }
    step_units: ClassVar[tuple[str, ...] | None] = ()
    proximal: ClassVar[str] = "LT-ADMM-CC"
    takes_masses: ClassVar[bool] = True
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "dual_step", "penalty", "relaxation")
        if self.reference_step != "auto" and not 0 <= self.reference_step <= 1:  # type: ignore[comparison-overlap]
            raise ConfigError(f'algorithm.reference_step = {self.reference_step}: give a number from 0 to 1, or "auto"')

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

    def _asks_for_last_term(self, d: int) -> bool:
        """Return whether the last term of (6) suits this form and compressor. Without compression, that term is zero."""
        is_lossy_and_unbiased = bool(self.compressor.omega(d))
        return self.edge_update == "zero-sum" and self.form in ("A", "E") and is_lossy_and_unbiased

    def _has_last_term(self, d: int) -> bool:
        """Return whether (6) has its last term, for a model of d parameters."""
        if self.form == "E" and auto(self.relaxation, 0.5) > ZERO_SUM_RELAXATION:
            return False
        return self._asks_for_last_term(d)

    def ceilings(self, facts: Facts) -> dict[str, float]:
        """Return the upper limits of keys on "auto"."""
        if self.form == "E" and is_auto(self, "relaxation") and self._asks_for_last_term(facts.d):
            return {"relaxation": ZERO_SUM_RELAXATION}
        return {}

    def tuned(self, facts: Facts) -> LTADMMCC:
        omega = variance(self.compressor, facts)
        alpha = 0.5
        if omega:
            alpha = min(0.5, 0.7 / sqrt(omega * (1 + omega)))
        eta = 1.0
        if omega > 0.1:
            eta = 1 / (1 + omega)
        delay = lag(self.compressor, facts)  # See `lead.formulas`.
        eta /= 1 + delay
        method = replace(self, reference_step=auto(self.reference_step, eta), relaxation=auto(self.relaxation, alpha))
        c = method._coupling(omega, facts) / (1 + delay / 4)
        if self.local_steps == 1:  # The step size must then stay below (4 − 3c)/(2L), and the noise lowers that limit.
            c = min(c, max(USUAL_C / (1 + 8 * omega), 0.6 / (1 + omega)))
            facts = replace(facts, L=facts.L * (1 + omega))
        return replace(method, **tune(method, facts, c))

    def _coupling(self, omega: float, facts: Facts) -> float:
        """Return the default of c = τ β ρ l_u/2, for a compressor with the relative variance ω."""
        cautious = USUAL_C / (1 + 8 * omega)
        if self.form == "B" or (self.relaxed and self.relaxation > 0.5):
            return cautious
        if self._has_last_term(facts.d):
            degree_share = (facts.degree_per_mass or facts.degree_max) / facts.l_u
            if self.form == "A":
                return largest_coupling_a(omega, self.reference_step, degree_share, most=USUAL_C)
            return largest_coupling_e(omega, self.reference_step, self.relaxation, degree_share, most=USUAL_C)
        if self.form in ("A", "C"):
            # They compress two vectors. This line was fitted below their limits on a flat loss.
            return min(USUAL_C, max(1.1 - 1.3 * omega, cautious))
        return largest_plain_coupling(omega, self.reference_step, self.relaxation, most=USUAL_C)

    def check(self, facts: Facts) -> list[str]:
        warnings = check_c(self, facts) + self._warn_biased(facts.d)
        omega = variance(self.compressor, facts)
        if self.form in "AB" and omega >= 1:
            warnings.append(
                f"{self.label} form {self.form} feeds the compression noise back into its edge variables, so it "
                f"needs a very small dual_step, and may still diverge: {self.compressor.name} has a relative variance of "
                f'ω = {omega:.3g}. Use a compressor with ω below 1, such as "quantize:8", or the variant form = "E"'
            )
        if self.form in "CD" and omega and self.relaxation**2 >= 1 / (omega * (1 + omega)):
            warnings.append(
                f"{self.label} form {self.form} needs relaxation² < 1/(ω(1 + ω)) = {1 / (omega * (1 + omega)):.3g}, "
                f"where ω is the relative variance of the compressor, but relaxation² is {self.relaxation**2:.3g}: "
                "reduce relaxation, or compress less"
            )
        if self._asks_for_last_term(facts.d) and not self._has_last_term(facts.d):
            warnings.append(
                f"with relaxation = {self.relaxation:g}, the compression error moves the mean model of {self.label} form E, "
                "so the coefficients of one-hot or repeated columns can be off even at the target. If they matter, set "
                f"relaxation to at most {ZERO_SUM_RELAXATION}"
            )
        return warnings

    def _warn_biased(self, d: int) -> list[str]:
        compressor = self.compressor
        if self.form == "B" or not compressor.relative or compressor.omega(d) is not None:
            return warn_unbiased(self, d)
        return [
            f"{compressor.name} is biased, so {self.label} has no convergence proof, and the compression error moves its mean "
            "model. With one-hot or repeated columns, or more features than samples, the coefficients can be far from the "
            'optimum even at the target. If they matter, use an unbiased compressor, such as "quantize:4"'
        ]

    def dual_step_excess(self, facts: Facts) -> float:
        """Return the ratio of `dual_step` to the largest one that the step-size search should try with this relaxation."""
        return coupling(self, facts) / relaxation_limit(self, facts)

    @property
    def state(self) -> type:  # type: ignore[override]
        return Sums if self.form == "E" else State

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State | Sums:
        rho = self.penalty
        u = hood.starting_points(x)
        memory = oracle.init(x)
        if self.form == "E":
            dual = np.empty_like(x)
            for columns in column_ranges(u):
                dual[:, columns] = hood.laplacian(-rho / 2 * u[:, columns])
            p = self._own_weight(x, hood) * x
            p += dual
            return Sums(x, u, dual, p, memory)
        z = hood.spread(rho * x)
        z_in = hood.heads(rho * u)  # z_ji
        if self.form == "D":  # the references are those of z_ij − 2ρ x_i
            return State(x, z, u=None, s=-z, r=-z_in, xh=None, memory=memory)
        xh = x.copy() if self.form == "B" else None
        return State(x, z, u, s=z.copy(), r=z_in, xh=xh, memory=memory)

    def rescale(self, s: Any, ratio: float, hood: Neighborhood) -> None:
        if self.form == "E":
            s.dual *= ratio
            return
        rescale_edges(s, self.penalty, ratio, hood)
        # The difference of an edge's two references scales too. Both ends hold both, so the replicas stay exact.
        change = (ratio - 1) / 2 * (s.s - s.r)
        s.s += change
        s.r -= change

    def round(self, s: Any, k: int, hood: Neighborhood, oracle: Oracle) -> State | Sums:
        local_training(self, s, lambda: self._correction(s, hood), k, hood, oracle)  # (2)
        if self.form == "E":
            self._exchange_e(s, k, hood)
        elif self.form == "D":
            self._exchange_d(s, k, hood)
        else:
            self._exchange_abc(s, k, hood)
        return s  # type: ignore[no-any-return]

    def _correction(self, s: Any, hood: Neighborhood) -> Agents:
        if self.form != "E":
            return edge_correction(self.penalty, s.xh if self.form == "B" else s.x, s.z, hood)  # (1)
        # With α = 1/2, (8) forgets p, so c can have its memory. But a user's loop may save the state within a round.
        spare = None
        if self.relaxation == 0.5 and not hood.in_user_loop:
            spare = s.p
        return blend(-1.0, s.p, 1.0, s.dual, self._own_weight(s.x, hood), s.x, out=spare)  # (9)

    def _own_weight(self, x: Agents, hood: Neighborhood) -> Agents | float:
        """Return the factor ρ d_i of an agent's own model in (8) and (9), or 0 where that model is left out."""
        if self._has_last_term(x.shape[1]) and self.relaxation <= 0.5:
            return 0.0
        return self.penalty * hood.degree

    def _exchange_abc(self, s: State, k: int, hood: Neighborhood) -> None:
        C, eta, rho, alpha = self.compressor, self.reference_step, self.penalty, self.relaxation
        assert s.u is not None and s.s is not None and s.r is not None
        references = s.u, s.r
        edge_eta = eta  # Without compression, it changes only the rounding.
        if self.form == "A" and self.edge_reference == "full" and C != PLAIN:
            edge_eta = 1.0
        qz = hood.along_arcs(C, s.z, k, minus=s.s, step=edge_eta)
        qx = hood.to_neighbors(C, s.x, k, minus=s.u)  # (3)
        sending = hood.start(qx, qz)
        zh = s.z
        if self.form != "C":
            zh = qz.estimate  # ẑ_ij (4)
            if zh is not s.s:
                s.z = zh  # (6) no longer needs z, so only one of the two stays in memory.
        del qz.estimate

        def receive() -> None:
            xh, zh_in = hood.finish(sending, onto=references, step=(eta, edge_eta))  # x̂, ẑ_ji (4), (5)
            if self.form == "C":
                blend(1 - alpha, s.z, -alpha, zh_in, 2 * alpha * rho, xh, hood.head, out=s.z)
            else:
                blend(0.5, zh, -0.5, zh_in, rho, xh, hood.head, out=s.z)  # (6)
            if self._has_last_term(s.x.shape[1]):
                error = blend(1.0, s.x, -1.0, hood.own(xh))
                blend(1.0, s.z, 0.0, s.z, rho, error, hood.tail, out=s.z)
            if s.xh is not None:
                s.xh[...] = hood.own(xh)

        hood.later(receive)

    def _exchange_d(self, s: State, k: int, hood: Neighborhood) -> None:
        alpha, eta = self.relaxation, self.reference_step
        assert s.s is not None and s.r is not None
        replica = s.r
        m_out = s.z - hood.spread(2 * self.penalty * s.x)
        with hood.unless_lost(received=[], sent=[s.s]):
            message = hood.along_arcs(self.compressor, m_out, k, minus=s.s, step=eta)
        del m_out, message.estimate
        sending = hood.start(message)

        def receive() -> None:
            with hood.unless_lost(received=[s.z, replica]):
                m_in = hood.finish(sending, onto=replica, step=eta)
                blend(1 - alpha, s.z, -alpha, m_in, out=s.z)

        hood.later(receive)

    def _exchange_e(self, s: Sums, k: int, hood: Neighborhood) -> None:
        alpha, rho = self.relaxation, self.penalty
        sending = hood.start(hood.to_neighbors(self.compressor, s.x, k, minus=s.u))  # (3)

        def receive() -> None:
            for columns, xh in hood.finish_in_pieces(sending, s.u, self.reference_step):  # (4), (5)
                dual = s.dual[:, columns]
                p = s.p[:, columns]
                laplacian = hood.laplacian(xh)
                blend(1.0, dual, alpha * rho, laplacian, out=dual)  # (7)
                own = hood.own(xh)
                if self._has_last_term(s.x.shape[1]):
                    own = s.x[:, columns]
                # (8): Σ_j (x̂_i + x̂_j) = 2 d_i x̂_i − Σ_j (x̂_i − x̂_j)
                blend(1 - 2 * alpha, p, -alpha * rho, laplacian, 2 * alpha * self._own_weight(s.x, hood), own, out=p)

        hood.later(receive)
