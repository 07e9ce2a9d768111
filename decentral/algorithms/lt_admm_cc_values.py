"""The values of LT-ADMM-CC's keys on "auto", and its warnings. `chosen_update` alone decides the edge update."""

from dataclasses import replace
from math import nan, sqrt
from typing import NamedTuple

from decentral.algorithms import stability
from decentral.algorithms.base import PLAIN, Fallback, Overruled, auto, is_auto
from decentral.algorithms.checks import warn_unbiased
from decentral.algorithms.compression_error import contraction, lag, variance
from decentral.algorithms.facts import Facts, graph_facts
from decentral.algorithms.lt_admm import USUAL_C, check_c, coupling, tune
from decentral.algorithms.lt_admm_cc_edges import (
    ZERO_SUM_RELAXATION,
    Keys,
    allows_last_term,
    has_last_term,
    is_too_relaxed,
)
from decentral.neighborhood import Neighborhood

VARIANCE_LIMITS = {"A": 4 / 3, "B": 1.0}
"""From this relative variance ω on, the noise in the edge variables of a form can grow with every dual step."""
SLOW_DUAL_VARIANCE = 2.0
"""From this ω on, the slow dual update needs fewer rounds with rand-k than the zero-sum update."""
ROUNDING = 1e-9
MOVES_MEAN = (
    "compression error moves the mean model, and the coefficients of one-hot or repeated columns can be off even at the "
    "target"
)


class SlowValues(NamedTuple):
    """The defaults of the slow dual update. `coupling` is τ β ρ times the largest degree."""

    reference_step: float
    relaxation: float
    coupling: float


def formulas[Method: Keys](method: Method, facts: Facts) -> Method:
    """Return the method with values in place of "auto"."""
    method = replace(method, edge_update=chosen_update(method, facts))  # type: ignore[arg-type]
    if method.edge_update == "slow-dual" and method.compressor != PLAIN:
        slow = _slow_values(method, facts)
        reference_step = auto(method.reference_step, slow.reference_step)
        method = replace(method, reference_step=reference_step, relaxation=auto(method.relaxation, slow.relaxation))
        return replace(method, **tune(method, facts, slow.coupling / (2 * _degree_share(facts))))

    method = _with_reference_and_relaxation(method, facts)
    omega = variance(method.compressor, facts)
    c = _coupling(method, omega, facts) / (1 + lag(method.compressor, facts) / 4)
    if method.local_steps == 1:  # The step size must then stay below (4 − 3c)/(2L), and the noise lowers that limit.
        c = min(c, max(_cautious_coupling(omega), 0.6 / (1 + omega)))
        facts = replace(facts, L=facts.L * (1 + omega))
    return replace(method, **tune(method, facts, c))


def chosen_update(method: Keys, facts: Facts) -> str:
    """Return the named edge update, or else one whose corrections sum to zero if it is stable with the given values."""
    if method.edge_update != "auto":
        return method.edge_update
    if method.form in ("A", "E") and method.compressor.omega(facts.d) == 0:
        return "zero-sum"
    if _suits_slow_dual(method, facts):
        return "slow-dual"
    if allows_last_term(method, facts.d) and _zero_sum_is_stable(method, facts):
        return "zero-sum"
    return "plain"


def overruled(method: Keys, d: int) -> dict[str, Overruled]:
    """Return the plain update if it runs in place of the zero-sum update. Without compression, they are the same."""
    compressor = method.compressor
    if method.edge_update != "zero-sum" or compressor.omega(d) == 0 or has_last_term(method, d):
        return {}
    if method.form not in ("A", "E"):
        reason = f"only forms A and E have it, and this run has form {method.form}"
    elif compressor.omega(d) is None:
        reason = f'it needs an unbiased compressor such as "quantize:4", and {compressor.name} does not count as one'
    else:
        reason = f"form E has it up to relaxation = {ZERO_SUM_RELAXATION}, and this run has {method.relaxation:g}"
    return {"edge_update": Overruled("plain", reason)}


def fallback(method: Keys, facts: Facts) -> Fallback | None:
    """The plain update tolerates larger step sizes, but differs from the others only if the messages are compressed."""
    if method.edge_update != "auto" or method.form not in ("A", "E") or method.compressor.omega(facts.d) == 0:
        return None
    return Fallback({"edge_update": "plain"}, f'With edge_update = "plain", the {MOVES_MEAN}')


def with_chosen_update[Method: Keys](method: Method, hood: Neighborhood, d: int) -> Method:
    """Replace the edge update "auto" for a program that gives all step sizes, and calls `round` without `tuned`."""
    if method.edge_update != "auto" or not allows_last_term(method, d):
        return method
    facts = Facts(L=nan, mu=nan, L_max=nan, d=d, samples=nan, **graph_facts(hood))
    return replace(method, edge_update=chosen_update(method, facts))  # type: ignore[arg-type]


def ceilings(method: Keys, facts: Facts) -> dict[str, float]:
    """Return the upper limits of keys on "auto", so that a search keeps the edge update stable."""
    if method.form != "E" or not is_auto(method, "relaxation"):
        return {}
    update = chosen_update(method, facts)
    if update == "slow-dual":
        return {"relaxation": 0.5}
    if update == "zero-sum" and allows_last_term(method, facts.d):
        return {"relaxation": ZERO_SUM_RELAXATION}
    return {}


def _suits_slow_dual(method: Keys, facts: Facts) -> bool:
    """Return whether the formulas of the slow dual update apply. They were fitted on convex problems."""
    if method.form != "E" or not facts.convex or not is_auto(method, "dual_step"):
        return False
    compressor = method.compressor
    is_sparse_rand_k = compressor.name == "rand-k" and (compressor.omega(facts.d) or 0.0) >= SLOW_DUAL_VARIANCE
    if compressor.name != "top-k" and not is_sparse_rand_k:
        return False
    slow = _slow_values(method, facts)
    has_its_reference = auto(method.reference_step, slow.reference_step) == slow.reference_step
    return has_its_reference and auto(method.relaxation, slow.relaxation) <= slow.relaxation


def _slow_values(method: Keys, facts: Facts) -> SlowValues:
    """A compressor that conveys the share δ of a vector delays a change by 1/δ rounds, so both gains fall with δ."""
    omega = method.compressor.omega(facts.d)
    if omega is not None:
        delta = 1 / (1 + omega)
        return SlowValues(reference_step=delta, relaxation=delta / 4, coupling=delta)
    delta = contraction(method.compressor, facts.d)
    return SlowValues(reference_step=1.0, relaxation=min(0.25, 1.5 * delta**1.5), coupling=min(0.5, 3 * delta))


def _zero_sum_is_stable(method: Keys, facts: Facts) -> bool:
    """Return whether the zero-sum update is stable with the given dual step, or with some dual step if none is given."""
    if is_too_relaxed(method):
        return False
    if not facts.edges:
        return True
    method = _with_reference_and_relaxation(method, facts)
    omega = variance(method.compressor, facts)
    eta, degree_share = method.reference_step, _degree_share(facts)
    has_dual_step = not is_auto(method, "dual_step")
    c = stability.SMALLEST
    if has_dual_step:
        c = coupling(method, facts)
    if method.form == "E":
        return omega * stability.gain_of_form_e(c, eta, method.relaxation, degree_share) < 1
    if has_dual_step and c <= _least_coupling_a(omega) * (1 + ROUNDING):
        return True
    return omega * stability.gain_of_form_a(c, eta, degree_share) < 1


def _with_reference_and_relaxation[Method: Keys](method: Method, facts: Facts) -> Method:
    omega = variance(method.compressor, facts)
    alpha = 0.5
    if omega:
        alpha = min(0.5, 0.7 / sqrt(omega * (1 + omega)))
    eta = 1.0
    if omega > 0.1:
        eta = 1 / (1 + omega)
    eta /= 1 + lag(method.compressor, facts)  # See `lead.formulas`.
    return replace(method, reference_step=auto(method.reference_step, eta), relaxation=auto(method.relaxation, alpha))


def _coupling(method: Keys, omega: float, facts: Facts) -> float:
    """Return the default of c = τ β ρ l_u/2, for a compressor with the relative variance ω."""
    cautious = _cautious_coupling(omega)
    eta, alpha = method.reference_step, method.relaxation
    if method.form == "B" or (method.relaxed and alpha > 0.5):
        return cautious
    if has_last_term(method, facts.d) and method.form == "A":
        on_flat_loss = stability.largest_coupling_a(omega, eta, _degree_share(facts), most=USUAL_C)
        return max(on_flat_loss, _least_coupling_a(omega))
    if has_last_term(method, facts.d):
        return stability.largest_coupling_e(omega, eta, alpha, _degree_share(facts), most=USUAL_C)
    if method.form in ("A", "C"):
        # They compress two vectors. This line was fitted below their limits on a flat loss.
        return min(USUAL_C, max(1.1 - 1.3 * omega, cautious))
    return stability.largest_plain_coupling(omega, eta, alpha, most=USUAL_C)


def _cautious_coupling(omega: float) -> float:
    return USUAL_C / (1 + 8 * omega)


def _least_coupling_a(omega: float) -> float:
    """Return a c at which the two updates of form A behave alike. Near its limit of ω, a flat loss would allow almost none."""
    return _cautious_coupling(omega) / 3


def _degree_share(facts: Facts) -> float:
    """Return the largest degree divided by l_u. Without edges, it is that of a single edge."""
    if not facts.edges:
        return 0.5
    return (facts.degree_per_mass or facts.degree_max) / facts.l_u


def warnings(method: Keys, facts: Facts) -> list[str]:
    """Return the warnings of `LTADMMCC.check`."""
    found = check_c(method, facts) + _warn_biased(method, facts)
    label, form = method.label, method.form
    omega = variance(method.compressor, facts)
    if form in VARIANCE_LIMITS and omega >= VARIANCE_LIMITS[form]:
        found.append(
            f"{label} form {form} feeds the compression noise back into its edge variables, so it may diverge with any "
            f"dual_step: {method.compressor.name} has a relative variance of ω = {omega:.3g}. Use a compressor with "
            f'ω below {VARIANCE_LIMITS[form]:.3g}, such as "quantize:8", or the variant form = "E"'
        )
    if form in ("C", "D") and omega and method.relaxation**2 >= 1 / (omega * (1 + omega)):
        found.append(
            f"{label} form {form} needs relaxation² < 1/(ω(1 + ω)) = {1 / (omega * (1 + omega)):.3g}, "
            f"where ω is the relative variance of the compressor, but relaxation² is {method.relaxation**2:.3g}: "
            "reduce relaxation, or compress less"
        )
    if method.edge_update != "plain" and allows_last_term(method, facts.d):
        found += _warn_too_relaxed(method)
    return found


def warn_of_plain_update(configured: Keys, method: Keys, facts: Facts) -> list[str]:
    """Return a warning if "auto" has chosen the plain update. `method` has the chosen values."""
    if configured.edge_update != "auto" or method.edge_update != "plain" or method.form not in ("A", "E"):
        return []
    if not allows_last_term(method, facts.d):
        return _warn_absolute_error(method)
    if is_too_relaxed(method):
        return _warn_too_relaxed(method)
    if _zero_sum_is_stable(method, facts):  # A stored run has fixed the update.
        return []
    remedy = "compress less"
    if not is_auto(configured, "dual_step"):
        remedy = 'leave the step sizes on "auto"'
    if method.form == "A" and variance(method.compressor, facts) >= VARIANCE_LIMITS["A"]:
        remedy = 'use form = "E" with automatic step sizes'
    return [
        f'the zero-sum update of {method.label} can be unstable with these values, so the run has edge_update = "plain". '
        f"The {MOVES_MEAN}. If they matter, {remedy}"
    ]


def _warn_absolute_error(method: Keys) -> list[str]:
    """A relative compressor that rules out the zero-sum update has the warning of `_warn_biased`."""
    if method.compressor.relative:
        return []
    return [
        f'with the compressor {method.compressor.name}, {method.label} has edge_update = "plain". The {MOVES_MEAN}. '
        'If they matter, use an unbiased compressor, such as "quantize:4"'
    ]


def _warn_too_relaxed(method: Keys) -> list[str]:
    if not is_too_relaxed(method) or method.edge_update == "slow-dual":
        return []
    return [
        f"with relaxation = {method.relaxation:g}, the compression error moves the mean model of {method.label} form E, "
        "so the coefficients of one-hot or repeated columns can be off even at the target. If they matter, set "
        f"relaxation to at most {ZERO_SUM_RELAXATION}"
    ]


def _warn_biased(method: Keys, facts: Facts) -> list[str]:
    compressor = method.compressor
    if method.edge_update == "slow-dual":
        return []
    if method.form == "B" or not compressor.relative or compressor.omega(facts.d) is not None:
        return warn_unbiased(method, facts.d)
    remedy = 'use an unbiased compressor, such as "quantize:4"'
    if compressor.name == "top-k" and facts.convex and method.form != "D":
        remedy += ', or form = "E" with step sizes and edge_update on "auto"'
    return [
        f"{compressor.name} is biased, so {method.label} has no convergence proof, and the compression error moves its mean "
        "model. With one-hot or repeated columns, or more features than samples, the coefficients can be far from the "
        f"optimum even at the target. If they matter, {remedy}"
    ]
