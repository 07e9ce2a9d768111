"""Corrections to the result of a search, for effects that short trials on the surrogate cannot show."""

from __future__ import annotations

import math

import numpy as np

from decentral.autotune import constants as c
from decentral.autotune.forecast import columns, forecast
from decentral.autotune.search import Search

FORECAST_MISS, SURROGATE_MISS = 1.5, 1.3
"""If measured / predicted rounds exceeds these, the forecast or the surrogate was wrong, and smaller scales are tried."""
NOISE_BOUND, NOISE_MARGIN = 2.0, 1.1
"""Sampling noise dominates if it multiplies the rounds by more than `NOISE_BOUND`. If not, the scale falls by `NOISE_MARGIN`."""
GRAPH_BOUND_GAP, GRAPH_BOUND = 0.1, 3
"""The graph limits convergence if its spectral gap is below the first, and disagreement multiplies the rounds by the second."""


def confirm_forecast(search: Search) -> None:
    """Run the best candidate for the predicted rounds with another seed, and try other values if it is much slower.

    A forecast is too optimistic if a slowly decaying part of the error was still small in the short trials.
    """
    search.seed = 2
    while True:
        predicted = search.min_rounds = search.rounds
        affordable = search.trials.affordable / (1.5 if search.compressed else 2.5)
        horizon = min(max(2 * predicted, c.SHORT_HORIZON), affordable)
        if horizon < min(search.horizon, predicted) or not search.rescore(horizon):
            return
        if search.rounds < FORECAST_MISS * predicted:
            if not search.compressed:
                search.poll_scale(2**0.5)  # large step sizes start slowly, and may have been rejected too early
            return
        search.drop_over_relaxation()
        search.poll_scale(2**-0.25, 0.5, 2.0)


def check_on_problem(search: Search) -> None:
    """Repeat the pattern search on the real problem, with trials that run until the target, if the budget allows.

    A loss may be steeper at the start than at the optimum, where the surrogate is fitted.
    """
    affordable = search.trials.affordable
    scale, factors, predicted = search.scale, search.factors, search.rounds
    if affordable < 3 * predicted:
        return
    search.extrapolate = False
    if search.rescore(min(3 * predicted + c.SHORT_HORIZON, affordable / 2.3)):
        if search.rounds > SURROGATE_MISS * predicted and not search.method.floor:
            if search.compressed:
                search.accept(search.scale, {name: 0.7 * search.factors.get(name, 1.0) for name in search.fields})
            elif search.rounds <= search.horizon:  # it reaches the target, so the stability limit may be close
                search.accept(search.scale / 2**0.25, search.factors)
            for divisor in (2, 4, 8):  # all scales that are too large may end in cycles with similar scores
                if not search.accept(scale / divisor, search.factors) and search.rounds <= search.horizon:
                    break
        search.poll_scale(2**0.5, 2**-0.5, 2**0.25, 2**-0.25)
        search.poll_fields()
    if search.method.floor and search.rounds > search.horizon:
        search.scale, search.factors, search.rounds = scale, factors, predicted


def shrink_for_noise(search: Search) -> None:
    """Reduce the scale if sampling noise determines the rounds, since large step sizes amplify it."""
    if search.bound is None or not search.horizon < search.rounds < math.inf:
        return
    ratio = search.rounds / search.bound.score(search.scale, search.factors).rounds
    divisor = NOISE_MARGIN
    if ratio > NOISE_BOUND:
        divisor = ratio**0.5
    search.scale = max(min(search.scale, c.FIRST_SCALE), search.scale / divisor)


def flow_time(search: Search) -> float:
    """Return rounds × scale for step sizes so small that the agents stay in consensus, as in a gradient flow.

    The result is inf if `shrink_for_graph` does not apply, for example on a well-connected graph.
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


def shrink_for_graph(search: Search, flow: float) -> None:
    """Reduce the scale if the graph determines the rounds, and no trial ran until the target.

    Without disagreement, x̄ needs `flow` / scale rounds (see `flow_time`). Disagreement adds rounds that grow with the
    scale. The new scale balances the two.
    """
    ratio = search.rounds * search.scale / flow
    if search.bound is not None and ratio > GRAPH_BOUND:  # the rounds that noise adds are not due to the graph
        rounds = search.bound.score(search.scale, search.factors).rounds
        ratio = min(ratio, rounds * search.scale / flow) if rounds < math.inf else 0.0
    if search.bound is None and search.horizon * search.facts.gap < c.MIXING_TIMES:  # the slowest mode barely shows
        ratio = min(ratio**3, 2 * ratio)
    if max(c.SHORT_HORIZON, search.horizon / c.HOLD) < search.rounds < math.inf and ratio > GRAPH_BOUND:
        search.scale /= ratio**0.5
