"""Extrapolate the trace of a trial, and detect divergence and plateaus in it."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from decentral.autotune.constants import GROWTH, WARM_UP
from decentral.metrics import trend
from decentral.metrics.trend import Trend
from decentral.state import Array


class Point(NamedTuple):
    """The errors of a trial after k rounds, relative to the initial error.

    Attributes:
        k: The number of rounds.
        error: The error, or inf if the trial has diverged.
        disagreement: L² (1/N) Σ ‖x_i − x̄‖².
        parts: The error along each eigenvector of the Hessian, then the part due to disagreement, then the error itself.
    """

    k: int
    error: float
    disagreement: float
    parts: Array


def columns(trace: list[Point]) -> tuple[Array, Array]:
    """Convert a trace to the `times` and `values` of `forecast`."""
    return np.array([point.k for point in trace]), np.maximum([point.parts for point in trace], 1e-300)


def forecast(times: Array, values: Array, level: float, since: float = 0.25) -> tuple[float, bool]:
    """Extrapolate each part of the error at its own linear rate of convergence.

    Args:
        times: The round of each point, of shape (points,).
        values: The positive parts of the error and, in the last column, their sum, of shape (points, parts + 1).
        level: The error to reach.
        since: The fraction of the rounds after which the rates are measured.

    Returns:
        The rounds to reach `level`, and whether all parts that matter fall monotonically.
    """
    k, parts = times[-1], values.shape[1] - 1
    start, split = np.searchsorted(times, (since * k, (since + 0.25) * k), "right")
    start = min(start, split - 1)
    before, after = values[start:split], values[split:]
    peak_round, peak = times[split + after.argmax(axis=0)], after.max(axis=0)  # the envelope, since parts may oscillate
    rate = np.log(before.max(axis=0) / peak) / (peak_round - times[start + before.argmax(axis=0)])
    if rate[-1] < 1e-6:
        return math.inf, False
    slow = np.flatnonzero(peak[:parts] > level / parts)
    monotone = (values[start + 1 :, slow] <= values[start:-1, slow]).all(axis=0)
    # A part that is just past its maximum falls ever faster.
    latest = np.log(values[-2, slow] / values[-1, slow]) / (k - times[-2])
    rate = np.maximum(rate[slow], np.where(monotone, np.maximum(latest, 1e-6), rate[-1]))
    peak_round, peak = peak_round[slow], peak[slow]
    end = float((peak_round + np.log(peak / level) / rate).max(initial=k))
    for _ in range(2):  # Newton's method on the logarithm of the sum, which is convex
        remaining = peak * np.exp(rate * (peak_round - end))
        if (total := remaining.sum()) > level:
            end += float(math.log(total / level) * total / (remaining @ rate))
    return end, bool(monotone.all())


def crossing(trace: list[tuple[int, float]], level: float) -> float:
    """The round at which a trace of (round, error) first reaches `level`, interpolated log-linearly; inf if it does not."""
    for (k, above), (after, below) in pairwise(trace):
        if below <= level:
            return float(k + (after - k) * (np.log(above / level) / np.log(above / max(below, 1e-300))))
    return np.inf


def grows(trace: list[Point]) -> bool:
    """Return whether the error or the disagreement grows exponentially.

    The threshold `GROWTH` tolerates weakly connected clusters of agents that drift apart, which is at most quadratic.
    """
    last = trace[-1]
    before = [point.error + point.disagreement for point in trace if last.k / 4 <= point.k <= 0.6 * last.k]
    if last.k < WARM_UP or not before:
        return last.error == math.inf
    return not last.error + last.disagreement < GROWTH * max(1e-20, *before)


def flat(trace: list[Point]) -> bool:
    """Return whether the error has left its initial value, and has then levelled off. Its first quarter does not count."""
    last = trace[-1]
    if last.k < WARM_UP or 0.5 * trace[0].error < last.error < 2 * trace[0].error:
        return False
    later = [point for point in trace if 4 * point.k >= last.k]
    found = trend.read([point.k for point in later], [point.error for point in later])
    return found in (Trend.FLOOR, Trend.CREEPS)
