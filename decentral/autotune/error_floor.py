"""The scale of the step sizes for a method with an error floor, whose run is too long for a trial.

Large step sizes stall above the target, and small ones reach it too late. At scale s, the error after k rounds is about

    e(s, k) = Σ_j a_j exp(−2 λ_j p s k) + b(s)                                             (1)

The sum is the gradient flow on the surrogate: λ_j are the eigenvalues of its Hessian, a_j is the initial error along
eigenvector j, and p is the flow time per round at scale 1.
The floor b(s) is measured by trials that start at the optimum: they drift up to it far sooner than a trial from zero
falls to it. Between these trials b is a power of s.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from decentral.algorithms.base import PLAIN
from decentral.autotune import constants as c
from decentral.autotune.forecast import Point, flat, grows
from decentral.autotune.method import Method
from decentral.autotune.short_trials import Best
from decentral.autotune.trial import Trials
from decentral.state import Array

FLOOR_MARGIN = 0.85
"""The share of the floor that a trial from the optimum is assumed to show."""
STABILITY_MARGIN = 0.85
"""The factor by which the best scale of the short trials is reduced, because it may be marginally unstable."""
FLOOR_TRIALS = 4
"""The most trials from the optimum; a power law interpolates between them."""
TINY_STEP = 300
"""A divisor that makes steps so small that a method follows the gradient flow."""


def balance(found: Best, trials: Trials, surrogate: Trials, max_rounds: int) -> tuple[float, float]:
    """Return the scale that reaches the target first by (1), or comes nearest to it within `max_rounds`, and its rounds.

    The floor is measured with `trials`.
    """
    best_scale, rounds = found.scale, found.rounds
    given = getattr(found.scorer.space.method, "step_size", "auto") != "auto"
    times, flow, pace = _gradient_flow(found, surrogate, given)
    scale = found.scale * (1.0 if given else STABILITY_MARGIN)
    scales = scale * 2.0 ** (-np.arange(1 if given else 160) / 8)
    measured: dict[float, float] = {}  # log s -> log b
    may_grow = not given
    for _ in range(FLOOR_TRIALS):
        horizon = max(c.WARM_UP, min(max_rounds, trials.affordable // (1 if measured else 3)))
        trace = _drift(trials, found.method_at(scale), horizon)
        last = trace[-1]
        bursts = max(point.error for point in trace) > max(trials.level, 10 * last.error)
        if bursts and math.log(scale) > max(measured, default=math.inf):  # a larger scale is unstable
            break
        if last.error == math.inf:
            if given:
                break
            scale, may_grow = scale / 2, False
            scales, best_scale = scales[scales <= scale], scale
            continue
        measured[math.log(scale)] = math.log(max(_floor(trace, max_rounds), 1e-300))
        floors = _interpolate(measured, scales)
        floors /= FLOOR_MARGIN * (surrogate.oracle.captured if trials.on_surrogate else 1.0)
        needed = np.interp(floors - trials.level, -flow, times, right=math.inf) / (pace * scales)
        final = floors + np.interp(pace * scales * max_rounds, times, flow)
        best = int(np.argmin(needed if needed.min() <= max_rounds else final))
        best_scale, rounds = float(scales[best]), float(np.clip(needed[best], 1, max_rounds))
        room = best == 0 and 4 * floors[0] < trials.level  # for twice the scale, which quadruples the floor
        if may_grow and room and rounds > found.scorer.horizon and trials.affordable > last.k:
            scale, scales = 2 * scales[0], 2 * scales  # the short trials of the search may have favored small ones
            trace = list(surrogate.run(found.method_at(scale / STABILITY_MARGIN), 2 * c.SHORT_HORIZON))
            if grows(trace) or trials.affordable < c.WARM_UP:
                break
            continue
        scale = max(best_scale, scale * last.k / max(trials.affordable, 1))  # small step sizes drift more slowly
        if scale > scales[0] or min(abs(known - math.log(scale)) for known in measured) < 0.2:
            break
    return best_scale, rounds


def _gradient_flow(found: Best, surrogate: Trials, given: bool) -> tuple[Array, Array, float]:
    """Return a grid of flow times, the sum in (1) at each, and p. `given` is True if `step_size` is not "auto"."""
    quadratics, scale = surrogate.oracle, found.scale / TINY_STEP
    times = np.logspace(-5, 9, 700) / quadratics.L
    parts = quadratics.error_parts(np.zeros(quadratics.d), surrogate.metric)
    flow = np.exp(-2 * np.outer(times, quadratics.curvatures)) @ parts / surrogate.initial
    method = found.method_at(found.scale if given else scale)
    if given:
        method = replace(method, step_size=method.step_size / TINY_STEP)
    *_, last = replace(surrogate, compressor=PLAIN if found.scorer.space.is_compressed else None).run(method, c.WARM_UP)
    pace = float(np.interp(-last.error, -flow, times)) / (last.k * scale)
    # The real loss is steeper at the start, so the flow begins at its error.
    flow *= 1 + max(0.0, 1 / flow[0] - 1) / (1 + surrogate.L * times / 2) ** 2
    return times, flow, pace


def _drift(trials: Trials, method: Method, horizon: int) -> list[Point]:
    """Run a trial from the optimum until its error levels off."""
    trace: list[Point] = []
    for point in trials.run(method, horizon, start=trials.optimum):
        trace.append(point)
        if flat(trace):
            break
    return trace


def _floor(trace: list[Point], max_rounds: int) -> float:
    """Estimate the floor from a `_drift` trial. If the error is still rising, extrapolate it by a factor of at most 4."""
    errors = [point.error for point in trace if 2 * point.k >= trace[-1].k]
    if errors == sorted(errors) and trace[-1].k < max_rounds:
        return errors[-1] ** 2 / max(errors[0], errors[-1] / 4, 1e-300)
    return float(np.median(errors[-4:]))


def _interpolate(measured: dict[float, float], scales: Array) -> Array:
    """Interpolate the floor b at `scales` from a map of log s to log b. Below the smallest s, b falls at most as s²."""
    log_scales, log_floors = np.array(sorted(measured.items())).T
    power = (
        2.0
        if len(log_scales) == 1
        else min(2.0, 1.2 * (log_floors[1] - log_floors[0]) / (log_scales[1] - log_scales[0]))
    )
    return np.exp(
        np.interp(np.log(scales), log_scales, log_floors) + power * np.minimum(np.log(scales) - log_scales[0], 0.0)
    )
