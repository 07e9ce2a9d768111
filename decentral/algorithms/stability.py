"""The largest step sizes at which compression noise dies out, for the formulas behind "auto".

On a flat loss, which damps nothing, a round is linear, and each eigenvector of the graph is a *mode* of its own. An error in
one message changes the vectors that later rounds compress. Their squares add up to the *gain* of the mode, and cause new
errors of ω times that size, where ω is the relative variance of the compressor. So a method is stable in the mean square if

    ω · gain < 1                                                                          (1)

The gain rises with the step size of the mixing. The formulas use up only the share `MARGIN` of the room that (1) leaves.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

import numpy as np

MARGIN = 2 / 3
DOUBLINGS = 40
"""`gain` follows an error for 2 to the power of this many rounds."""
SMALLEST = 1e-6
"""The least fraction of a step size that `largest_stable` returns."""

Round = Callable[..., tuple[Sequence[Any], Any]]
"""One round of a mode. It takes the message's error and the variables, and returns the new variables and what it compresses."""


def typical_variance(compressor: Any, d: int) -> float:
    """Return the relative variance ω that an unbiased compressor has in practice, and 0 for a biased one."""
    return float(getattr(compressor, "typical_omega", compressor.omega)(d) or 0.0)


def gain(one_round: Round, variables: int) -> float:
    """Return the sum of the squares that are compressed after an error of size 1. It is infinite for an unstable mode."""
    new, compressed = one_round(*np.eye(1 + variables))
    effect = np.array(new)[:, 0]
    transition = np.array(new)[:, 1:]
    squares = np.outer(effect, effect)
    for _ in range(DOUBLINGS):
        size = abs(transition).max()
        if size < 1e-6:
            return float(compressed[1:] @ squares @ compressed[1:])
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


@lru_cache(maxsize=256)
def largest_mixing(omega: float, reference_step: float, dual_step: float, momentum: float, most: float) -> float:
    """Return the largest γ λ_max(I − W), up to `most`, for LEAD, CEDAS and COLD. The mode of λ_max has the largest gain."""

    def one_round(mixing: float, error: Any, x: Any, dual: Any, h: Any, v: Any) -> tuple[Sequence[Any], Any]:
        y = x - dual + momentum * v
        t = mixing / 2 * (y + error)
        new_h = h + reference_step * (y - h + error)
        return (y - t, dual + dual_step * (1 - momentum) * t, new_h, y - t - x), y - h

    return largest_stable(lambda mixing: gain(partial(one_round, mixing), 4), omega, most)


@lru_cache(maxsize=256)
def largest_coupling(omega: float, reference_step: float, relaxation: float, most: float) -> float:
    """Return the largest c = τ β ρ l_u/2, up to `most`, for form E of LT-ADMM-CC with a relaxation α ≤ 1/2.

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
