"""The largest step sizes at which compression noise dies out, for the formulas behind "auto".

On a flat loss, which damps nothing, a round is linear, and each eigenvector of the graph is a *mode* of its own. An error in
one message changes the vectors that later rounds compress. Their squares add up to the *gain* of the mode, and cause new
errors of ω times that size, where ω is the relative variance of the compressor. So a method is stable in the mean square if

    ω · gain < 1                                                                          (1)

The gain rises with the step size of the mixing. The formulas use up only the share `MARGIN` of the room that (1) leaves.
"""

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any

import numpy as np

from decentral.algorithms.facts import Facts

MARGIN = 2 / 3
DOUBLINGS = 40
"""`gain` follows an error for 2 to the power of this many rounds."""
SMALLEST = 1e-6
"""The least fraction of a step size that `largest_stable` returns."""
USUAL_MIXING = 1.8
"""The default of γ λ_max(I − W) without compression, for LEAD, CEDAS and COLD. It is 0.9 of the bound in LEAD's paper."""
NEAR_LIMIT = 0.95
"""The share of a limit of γ that they may use."""
SLOW = 0.005
"""The eigenvalue of a slow mode, as a share of the largest one."""

Round = Callable[..., tuple[Sequence[Any], Any]]
"""One round of a mode. It takes the message's error and the variables, and returns the new variables and what it compresses.

What it compresses is one value, or a tuple of values whose squares add up.
"""


class Message(Enum):
    """The two messages of form A of LT-ADMM-CC."""

    MODEL = auto()
    EDGE = auto()


def typical_variance(compressor: Any, d: int) -> float:
    """Return the relative variance ω that an unbiased compressor has in practice, and 0 for a biased one."""
    return float(getattr(compressor, "typical_omega", compressor.omega)(d) or 0.0)


def gain(one_round: Round, variables: int) -> float:
    """Return the sum of the squares that are compressed after an error of size 1. It is infinite for an unstable mode."""
    new, compressed = one_round(*np.eye(1 + variables))
    effect = np.array(new)[:, 0]
    transition = np.array(new)[:, 1:]
    observed = np.atleast_2d(compressed)[:, 1:]
    squares = np.outer(effect, effect)
    for _ in range(DOUBLINGS):
        size = abs(transition).max()
        if size < 1e-6:
            return float(np.trace(observed @ squares @ observed.T))
        if size > 1e12:
            break
        squares = squares + transition @ squares @ transition.T
        transition = transition @ transition
    return math.inf


def largest_stable(gain_at: Callable[[float], float], omega: float, most: float) -> float:
    """Return the largest step size, up to `most`, that satisfies (1) with the margin.

    If none does, only the curvature of the loss can make the method stable, and the result is `most` / (1 + 8ω).
    """
    if not omega:
        return most
    low = SMALLEST * most
    least = omega * gain_at(low)
    if least >= 1:
        return most / (1 + 8 * omega)
    allowed = least + MARGIN * (1 - least)
    if omega * gain_at(most) <= allowed:
        return most
    high = most
    while high > 1.01 * low:
        middle = math.sqrt(low * high)
        if omega * gain_at(middle) <= allowed:
            low = middle
        else:
            high = middle
    return low


def exact_mixing_limit(dual_step: float) -> float:
    """Return the largest γ λ_max(I − W) of LEAD, CEDAS and COLD with exact messages. They diverge from 8/(2 + κ) on."""
    return NEAR_LIMIT * 8 / (2 + dual_step)


def mixing_ceiling(facts: Facts, dual_step: float) -> float:
    """Return the largest automatic γ of these methods. Both the fastest and the slowest mode of the graph limit it.

    If γ times the spectral gap is 2, a round averages a complete graph exactly. The agents' own curvature then no longer
    limits the step size, so a search raises it to where the noise of minibatches makes the mean model unstable.
    """
    ceiling = exact_mixing_limit(dual_step) / facts.beta_w
    if facts.gap > 0:
        return min(ceiling, NEAR_LIMIT * 2 / facts.gap)
    return ceiling


def safe_over_relaxation(
    facts: Facts, omega: float, reference_step: float, dual_step: float = 1.0, momentum: float = 0.0
) -> float:
    """Return the γ of these methods, at least 1, up to which over-relaxation is stable with compression noise."""
    most = exact_mixing_limit(dual_step)
    mixing = largest_mixing(omega, reference_step, dual_step, momentum, most)
    return max(1.0, mixing / facts.beta_w)


@lru_cache(maxsize=256)
def largest_mixing(omega: float, reference_step: float, dual_step: float, momentum: float, most: float) -> float:
    """Return the largest γ λ_max(I − W), up to `most`, for LEAD, CEDAS and COLD. The mode of λ_max has the largest gain."""

    def one_round(mixing: float, error: Any, x: Any, dual: Any, h: Any, v: Any) -> tuple[Sequence[Any], Any]:
        y = x - dual + momentum * v
        t = mixing / 2 * (y + error)
        new_h = h + reference_step * (y - h + error)
        return (y - t, dual + dual_step * (1 - momentum) * t, new_h, y - t - x), y - h

    return largest_stable(lambda mixing: gain(partial(one_round, mixing), 4), omega, most)


def largest_coupling_e(
    omega: float, reference_step: float, relaxation: float, degree_share: float, most: float
) -> float:
    """Return the largest c = τ β ρ l_u/2, up to `most`, for form E of LT-ADMM-CC with the zero-sum update."""
    return largest_stable(lambda c: gain_of_form_e(c, reference_step, relaxation, degree_share), omega, most)


def largest_coupling_a(omega: float, reference_step: float, degree_share: float, most: float) -> float:
    """Return the same for form A."""
    return largest_stable(lambda c: gain_of_form_a(c, reference_step, degree_share), omega, most)


@lru_cache(maxsize=4096)
def gain_of_form_e(c: float, reference_step: float, relaxation: float, degree_share: float) -> float:
    """Return the gain of form E with the zero-sum update. `degree_share` is the largest degree divided by l_u."""
    degree = 0.0  # times τ β ρ, where an agent's own model enters its correction
    if relaxation > 0.5:
        degree = 2 * c * degree_share

    def one_round(eigenvalue: float, error: Any, x: Any, u: Any, dual: Any, p: Any) -> tuple[Sequence[Any], Any]:
        x = x - (dual - p) - degree * x
        estimate = x + error
        new_u = u + reference_step * (estimate - u)
        new_dual = dual + relaxation * eigenvalue * estimate
        new_p = (1 - 2 * relaxation) * p - relaxation * eigenvalue * estimate + 2 * relaxation * degree * x
        return (x, new_u, new_dual, new_p), x - u

    return _graph_gain(lambda share: gain(partial(one_round, 2 * c * share), 4), degree_share)


@lru_cache(maxsize=4096)
def gain_of_form_a(c: float, reference_step: float, degree_share: float) -> float:
    """Return the gain of form A with the zero-sum update.

    An error in either message enlarges both, so the gain is the largest eigenvalue of a 2 × 2 matrix. The graph has the
    degree 2 here, because an error on an edge does the most harm if no short cycle passes through that edge.
    """

    def one_round(source: Message, effect: Message, share: float, error: Any, *variables: Any) -> Any:
        x, u, z, across, step = variables  # z_ij has the part ρ z (x_i − x_j) of a mode x.
        per_degree = share / degree_share  # the eigenvalue divided by the degree
        new_x = x - 2 * c * share * (x / 2 - z)
        estimate = new_x
        if source is Message.MODEL:
            estimate = new_x + error
        else:
            z = z + error / math.sqrt(4 * per_degree)
        new_u = u + reference_step * (estimate - u)
        new_across = new_x / 2 - estimate
        new_variables = (new_x, new_u, z + new_across, new_across, new_x - x)
        if effect is Message.MODEL:
            return new_variables, new_x - u
        # z_ij − s_ij has one part that changes its sign with the arc's direction, and one that does not.
        return new_variables, (math.sqrt(2 * per_degree) * across, math.sqrt(max(1 - per_degree / 2, 0)) * step)

    def gain_between(source: Message, effect: Message) -> float:
        return _graph_gain(lambda share: gain(partial(one_round, source, effect, share), 5), degree_share)

    gains = np.array([[gain_between(source, effect) for source in Message] for effect in Message])
    if not np.isfinite(gains).all():
        return math.inf
    gains[1, 1] += 1 / 2  # (6) drops the mean of the errors of an edge's two arcs, so it is sent again.
    return float(abs(np.linalg.eigvals(gains)).max())


def _graph_gain(gain_of_mode: Callable[[float], float], degree_share: float) -> float:
    """Return a bound on an agent's gain, from the gain of a mode as a function of its eigenvalue divided by l_u.

    An agent's gain is a weighted mean over the modes, and its degree is the same mean of their eigenvalues. The gain is
    convex in the eigenvalue, so the worst case has all weight on the slowest and the fastest mode.
    """
    return (1 - degree_share) * gain_of_mode(SLOW) + degree_share * gain_of_mode(1.0)


@lru_cache(maxsize=256)
def largest_plain_coupling(omega: float, reference_step: float, relaxation: float, most: float) -> float:
    """Like `largest_coupling_e`, for form E without the last term of its equation (6).

    A mode has a degree and an eigenvalue of the Laplacian, here both times τ β ρ, and a graph has the mean gain of its modes.
    The extremes are a bipartite graph, whose degree is l_u/2, and a clique, whose degree is l_u.
    """

    def one_round(degree: float, eigenvalue: float, error: Any, *variables: Any) -> tuple[Sequence[Any], Any]:
        x, u, dual, p = variables
        x = x - (degree * x - p + dual)
        estimate = x + error
        new_u = u + reference_step * (estimate - u)
        new_dual = dual + relaxation * eigenvalue * estimate
        new_p = (1 - 2 * relaxation) * p + relaxation * (2 * degree - eigenvalue) * estimate
        return (x, new_u, new_dual, new_p), x - u

    def gain_at(c: float) -> float:
        slow = gain(partial(one_round, c, c / 100), 4)
        alternating = gain(partial(one_round, c, 2 * c), 4)
        clique = gain(partial(one_round, 2 * c, 2 * c), 4)
        return max((slow + alternating) / 2, clique)

    return largest_stable(gain_at, omega, most)
