"""Corrections to the result of a search, for effects that short trials on the surrogate cannot show."""

from __future__ import annotations

import math

import numpy as np

from decentral.algorithms.amplifiers import STEP
from decentral.autotune import constants as c
from decentral.autotune.forecast import columns, forecast
from decentral.autotune.short_trials import Best

NOISE_BOUND, NOISE_MARGIN = 2.0, 1.1
"""Sampling noise dominates if it multiplies the rounds by more than `NOISE_BOUND`. If not, the scale falls by `NOISE_MARGIN`."""
GRAPH_BOUND_GAP, GRAPH_BOUND = 0.1, 3
"""The graph limits convergence if its spectral gap is below the first, and disagreement multiplies the rounds by the second."""


def scale_for_noise(best: Best) -> float:
    """Return a smaller scale if sampling noise determines the rounds, since large step sizes amplify it."""
    bound = best.scorer.bound
    if bound is None or best.rounds <= best.scorer.horizon:
        return best.scale
    ratio = best.rounds / bound.rounds_at(best.point)
    divisor = NOISE_MARGIN
    if ratio > NOISE_BOUND:
        divisor = ratio**0.5
    return max(min(best.scale, 1.0), best.scale / divisor)


def flow_time(best: Best) -> float:
    """Return rounds × scale for step sizes so small that the agents stay in consensus, as in a gradient flow.

    The result is inf if `scale_for_graph` does not apply, for example on a well-connected graph.
    """
    scorer = best.scorer
    space, trials = scorer.space, scorer.trials
    slow_mixing = (
        space.formulas.facts.gap < GRAPH_BOUND_GAP and not trials.hood.down_bytes
    )  # a server bypasses the graph
    given = getattr(space.method, STEP, "auto") != "auto"
    if not slow_mixing or given or space.is_compressed or not trials.metric:
        return math.inf
    scale = best.scale / 100
    trace = list((scorer.bound or scorer).trials.run(best.method_at(scale), c.WARM_UP))
    if trace[-1].k < c.WARM_UP or trace[-1].error == math.inf:
        return math.inf
    times, values = columns(trace)
    return forecast(times, np.delete(values, -2, axis=1), trials.level)[0] * scale  # without the disagreement


def scale_for_graph(best: Best, flow: float) -> float:
    """Return a smaller scale if the graph determines the rounds, and no trial ran until the target.

    Without disagreement, x̄ needs `flow` / scale rounds (see `flow_time`). Disagreement adds rounds that grow with the
    scale. The new scale balances the two.
    """
    scorer = best.scorer
    ratio = best.rounds * best.scale / flow
    if scorer.bound is not None and ratio > GRAPH_BOUND:  # the rounds that noise adds are not due to the graph
        rounds = scorer.bound.rounds_at(best.point)
        ratio = min(ratio, rounds * best.scale / flow) if rounds < math.inf else 0.0
    if scorer.bound is None and scorer.horizon * scorer.space.formulas.facts.gap < c.MIXING_TIMES:
        # Such trials barely show the slowest mode, so they understate the ratio. Without this, a long ring misses its target.
        ratio = min(ratio**3, 2 * ratio)
    if best.rounds > max(c.SHORT_HORIZON, scorer.horizon / c.HOLD) and ratio > GRAPH_BOUND:
        return float(best.scale / ratio**0.5)
    return best.scale
