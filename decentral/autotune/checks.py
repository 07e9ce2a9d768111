"""Corrections to the result of a search, for effects that short trials on the surrogate cannot show."""

from __future__ import annotations

import math

import numpy as np

from decentral.autotune import constants as c
from decentral.autotune.forecast import columns, forecast
from decentral.autotune.search import Search

NOISE_BOUND, NOISE_MARGIN = 2.0, 1.1
"""Sampling noise dominates if it multiplies the rounds by more than `NOISE_BOUND`. If not, the scale falls by `NOISE_MARGIN`."""
GRAPH_BOUND_GAP, GRAPH_BOUND = 0.1, 3
"""The graph limits convergence if its spectral gap is below the first, and disagreement multiplies the rounds by the second."""


def scale_for_noise(search: Search) -> float:
    """Return a smaller scale if sampling noise determines the rounds, since large step sizes amplify it."""
    if search.bound is None or not search.horizon < search.rounds < math.inf:
        return search.scale
    ratio = search.rounds / search.bound.score(search.scale, search.factors).rounds
    divisor = NOISE_MARGIN
    if ratio > NOISE_BOUND:
        divisor = ratio**0.5
    return max(min(search.scale, c.FIRST_SCALE), search.scale / divisor)


def flow_time(search: Search) -> float:
    """Return rounds × scale for step sizes so small that the agents stay in consensus, as in a gradient flow.

    The result is inf if `scale_for_graph` does not apply, for example on a well-connected graph.
    """
    trials = search.trials
    slow_mixing = search.facts.gap < GRAPH_BOUND_GAP and not trials.hood.down_bytes  # a server bypasses the graph
    given = getattr(search.method, "step_size", "auto") != "auto"
    if not slow_mixing or given or search.compressed or not trials.metric:
        return math.inf
    scale = search.scale / 100
    trace = list((search.bound or search).trials.run(search.tuned(scale, search.factors), c.WARM_UP))
    if trace[-1].k < c.WARM_UP or trace[-1].error == math.inf:
        return math.inf
    times, values = columns(trace)
    return forecast(times, np.delete(values, -2, axis=1), trials.level)[0] * scale  # without the disagreement


def scale_for_graph(search: Search, flow: float) -> float:
    """Return a smaller scale if the graph determines the rounds, and no trial ran until the target.

    Without disagreement, x̄ needs `flow` / scale rounds (see `flow_time`). Disagreement adds rounds that grow with the
    scale. The new scale balances the two.
    """
    ratio = search.rounds * search.scale / flow
    if search.bound is not None and ratio > GRAPH_BOUND:  # the rounds that noise adds are not due to the graph
        rounds = search.bound.score(search.scale, search.factors).rounds
        ratio = min(ratio, rounds * search.scale / flow) if rounds < math.inf else 0.0
    if search.bound is None and search.horizon * search.facts.gap < c.MIXING_TIMES:
        # Such trials barely show the slowest mode, so they understate the ratio. Without this, a long ring misses its target.
        ratio = min(ratio**3, 2 * ratio)
    if max(c.SHORT_HORIZON, search.horizon / c.HOLD) < search.rounds < math.inf and ratio > GRAPH_BOUND:
        return float(search.scale / ratio**0.5)
    return search.scale
