"""The points that figures show besides curves: where every agent met the target, and values too sparse for a line."""

from collections.abc import Mapping

import numpy as np

from decentral.metrics.names import WORST
from decentral.report.reading.budget import cost_along
from decentral.report.reading.groups import Group
from decentral.report.reading.runs import FloatArray
from decentral.report.reading.targets import first_row, has_unknown_costs
from decentral.report.reading.unrecorded import lacks_curve, recorded_rows
from decentral.report.tables.rows import MORE, quartiles


def arrival(group: Group, axis: str, metric: str, to: Mapping[str, float]) -> tuple[float, float] | None:
    """Return the point at which every agent met the target, in a figure of `metric` against the cost `axis`.

    It has the medians of the cost, as in the table, and of the metric in that round. The result is None unless the target
    is for the worst agent, the metric is the target's or its counterpart for the mean model, and the table has a cost.
    """
    if to.keys().isdisjoint(WORST.values()) or (metric not in to and WORST.get(metric) not in to):
        return None
    costs, values = [], []
    for run in group.runs:
        if has_unknown_costs(run, to) or metric not in run.trace:
            return None
        row = first_row(run, to)
        if row is not None:
            costs.append(float(cost_along(run, axis)[row]))
            values.append(run.trace[metric][row])
        elif run.has_outcome:
            costs.append(MORE)
    _, cost, _ = quartiles(costs)
    if cost is None or not np.isfinite(values).all():
        return None
    return cost, float(np.median(values))


def is_scattered(group: Group, metric: str) -> bool:
    """Whether a figure shows the `recorded_points` of a group. A median would need values between them."""
    return any(lacks_curve(run, metric) for run in group.runs)


def recorded_points(group: Group, axis: str, metric: str) -> tuple[FloatArray, FloatArray]:
    """Return the cost and the value in each row that has the metric, run after run."""
    runs = [run for run in group.runs if metric in run.trace]
    costs = [cost_along(run, axis)[recorded_rows(run, metric)] for run in runs]
    values = [run.trace[metric][recorded_rows(run, metric)] for run in runs]
    return np.concatenate(costs), np.concatenate(values)
