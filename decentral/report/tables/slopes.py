"""The power law that each method's cost follows in the spectral gap or the number of agents."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from decentral.errors import ConfigError
from decentral.report.drawing import size_plots
from decentral.report.drawing.size_plots import Line
from decentral.report.tables.rows import Row

SPECTRAL_GAP = "spectral_gap"
PROPERTIES = {SPECTRAL_GAP: "spectral gap", "agents": "number of agents"}
"""The properties of a graph against which a cost can be drawn, and their names in a text."""
LEAST_VALUES = 3
"""A fit needs so many different values of the property."""


@dataclass(frozen=True)
class Fit:
    """A straight line through the logarithms of a cost and of a property, by least squares.

    Attributes:
        line: The rows of one method in one setting.
        points: For each row, the property, and the median cost of the runs that reached the target.
        left_out: The number of runs that missed the target, or have no positive cost.
        slope: The exponent of the power law. It is None if the points have fewer than `LEAST_VALUES` different values.
        error: The standard error of the slope.
        factor: The fitted cost where the property is 1.
        is_set_apart: Whether these are the time-varying graphs of a method whose static graphs have another fit.
    """

    line: Line
    points: list[tuple[float, float]]
    left_out: int
    slope: float | None = None
    error: float = math.nan
    factor: float = math.nan
    is_set_apart: bool = False

    @property
    def suffix(self) -> str:
        return ", time-varying graphs" if self.is_set_apart else ""

    @property
    def name(self) -> str:
        return self.line.method + self.suffix

    @property
    def slope_text(self) -> str:
        return "no fit" if self.slope is None else f"{self.slope:z.2f}"


def value_of(row: Row, name: str) -> float:
    """Return one of the `PROPERTIES`, or 0 if it is unknown. Gaps that differ only by rounding are equal."""
    if name == SPECTRAL_GAP:
        return float(f"{row.group.gap or 0:.6g}")
    return size_plots.agents_of(row)


def lines_of(rows: Sequence[Row], name: str) -> list[Line]:
    """Return the rows by method and setting, or [] if the property varies in none.

    All graphs share a line over the spectral gap. Over the number of agents, each family of graphs has its own.
    """
    rows = [row for row in rows if not row.refused and value_of(row, name) > 0]
    if name != SPECTRAL_GAP:
        return size_plots.lines_of(rows)
    lines = size_plots.lines_along(rows, lambda row, key: key.startswith("graph."))
    return lines if any(len({value_of(row, name) for row in line.rows}) > 1 for line in lines) else []


def is_changing(row: Row) -> bool:
    return row.group.middle.run_record.graph.messages is not None


def fits(rows: Sequence[Row], cost: str, name: str, is_pooled: bool = False) -> list[Fit]:
    """Fit a cost to a property for each method and setting. Raise ConfigError if the property does not vary.

    Static and time-varying graphs have a fit each, unless `is_pooled`.
    """
    lines = lines_of(rows, name)
    if not lines:
        graphs = "several graphs" if name == SPECTRAL_GAP else "graphs of one family"
        raise ConfigError(f'a figure against "{name}" needs a method on {graphs} that differ in the {PROPERTIES[name]}')
    found = []
    for line in lines:
        static = [row for row in line.rows if not is_changing(row)]
        changing = [row for row in line.rows if is_changing(row)]
        if static and changing and not is_pooled:
            found.append(_fit(replace(line, rows=static), cost, name))
            found.append(replace(_fit(replace(line, rows=changing), cost, name), is_set_apart=True))
        else:
            found.append(_fit(line, cost, name))
    return found


def columns(found: Sequence[Fit]) -> dict[str, list[str]]:
    """Return the table of these fits by heading, without empty columns."""
    table = {
        "method": [fit.name for fit in found],
        "setting": [fit.line.family for fit in found],
        "slope": [fit.slope_text for fit in found],
        "standard error": ["" if fit.slope is None else f"{fit.error:.2f}" for fit in found],
        "points": [str(len(fit.points)) for fit in found],
        "runs left out": [str(fit.left_out) for fit in found],
    }
    return {heading: cells for heading, cells in table.items() if any(cells)}


def _fit(line: Line, cost: str, name: str) -> Fit:
    points, left_out = [], 0
    for row in line.rows:
        costs = [spent[cost] for _, spent in row.told if spent.get(cost)]
        left_out += len(row.costs) - len(costs)
        if costs:
            points.append((value_of(row, name), float(np.median(costs))))
    if len({value for value, _ in points}) < LEAST_VALUES:
        return Fit(line, points, left_out)
    x, y = np.log(points).T
    (slope, intercept), covariance = np.polyfit(x, y, 1, cov=True)
    return Fit(line, points, left_out, float(slope), math.sqrt(covariance[0, 0]), math.exp(intercept))
