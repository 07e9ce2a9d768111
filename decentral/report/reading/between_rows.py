"""What a metric may have been in the rounds that have no row.

A smooth error lies between its two neighboring values. A noisy one may leave that range, by about as much as it rises
between the rows nearby. This is an estimate: noise that no row shows cannot be allowed for.
"""

import math
from collections.abc import Mapping

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from decentral.report.reading.runs import FloatArray, Run

NEARBY = 4
"""The intervals on either side of an interval that show its noise."""
MARGIN = 2.0
"""The multiple of the largest rise nearby by which a range is widened."""


def ranges(errors: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Return the least and the most (n - 1,) between n > 1 successive values, of which lower ones are better."""
    is_positive = bool((errors > 0).all())
    scaled = np.log(errors) if is_positive else errors
    rises = np.pad(np.maximum(np.diff(scaled), 0), NEARBY)
    margins = MARGIN * sliding_window_view(rises, 2 * NEARBY + 1).max(axis=1)
    low = np.minimum(scaled[:-1], scaled[1:]) - margins
    high = np.maximum(scaled[:-1], scaled[1:]) + margins
    if is_positive:
        with np.errstate(over="ignore"):
            return np.exp(low), np.exp(high)
    return low, high


def range_after(run: Run, metric: str, row: int) -> tuple[float, float]:
    """Return the range of a metric between a row and its next value, or in the last interval. It has `Run.sign`."""
    rows = np.flatnonzero(np.isfinite(run.trace[metric]))
    if len(rows) < 2:
        return -math.inf, math.inf
    interval = min(int(np.searchsorted(rows, row, side="right")) - 1, len(rows) - 2)
    first = max(interval - NEARBY, 0)
    low, high = ranges(run.sign(metric) * run.trace[metric][rows[first : interval + NEARBY + 2]])
    return float(low[interval - first]), float(high[interval - first])


def first_dip(run: Run, target: Mapping[str, float], end: int) -> float:
    """Return the first round in which noise may have met the target unseen, before row `end`. Infinity means none."""
    rounds = []
    for metric, level in target.items():
        rows = np.flatnonzero(np.isfinite(run.trace.get(metric, np.empty(0))[:end]))
        if len(rows) < 2:
            return math.inf
        recorded = run.trace["round"][rows]
        low, _ = ranges(run.sign(metric) * run.trace[metric][rows])
        skips_rounds = np.diff(recorded) > np.diff(rows)
        may_dip = skips_rounds & (low <= run.sign(metric) * level)
        rounds.append(float(recorded[:-1][may_dip].min(initial=math.inf)) + 1)
    return max(rounds, default=math.inf)
