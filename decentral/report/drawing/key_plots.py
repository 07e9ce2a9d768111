"""A final metric, or a cost to reach the target, against a number that the runs vary. Each method has a curve."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, nearest, need
from decentral.report.drawing import cost_plots, panel_grid
from decentral.report.drawing.choice import AgainstKey, Scales, at_their_best
from decentral.report.drawing.figures import (
    COLUMN,
    PAGE,
    Panel,
    Picture,
    blank,
    looks_of,
    metric_label,
    not_shown,
    styled,
    words_above,
)
from decentral.report.drawing.legends import legend, legend_rows
from decentral.report.escaping import for_matplotlib
from decentral.report.folder import safe_name
from decentral.report.reading.budget import Budget
from decentral.report.reading.groups import listed, medians, settings_text, value_in_words
from decentral.report.reading.keys import key_in_words
from decentral.report.reading.runs import cost_in_words, networks_of
from decentral.report.tables.at_budget import spread_of
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.rows import Row
from decentral.report.wording import aim_in_words, how_counted, how_timed, metric_as_subject

if TYPE_CHECKING:
    from matplotlib.axes import Axes

WIDE = 10.0
"""An axis is logarithmic if its positive values differ by this factor."""
NEGLIGIBLE = 1e-3
"""A negative value within this share of the largest counts as a rounding error, as in the gap at the optimum."""
TICK_ROOM = 0.11
"""The least distance between two labels on the x-axis, as a share of its length."""
LEGEND_LINE = 0.155  # inches


@dataclass(frozen=True)
class Point:
    """A row in the figure. `value` is that of the key, `label` names its curve, and `setting` its panel."""

    row: Row
    value: Any
    label: str
    setting: Mapping[str, Any]


@dataclass(frozen=True)
class KeyFigure:
    """What a figure against a key shows.

    Attributes:
        points: All that have a place on the x-axis, in its order.
        followers: The other keys that change along the x-axis.
        without_place: The rows that have no number for the key.
    """

    comparison: Comparison
    plot: AgainstKey
    scales: Scales
    points: list[Point]
    followers: list[str]
    without_place: list[Row]

    @classmethod
    def of(cls, comparison: Comparison, plot: AgainstKey, scales: Scales) -> KeyFigure:
        """Arrange the rows of a comparison. Raise ConfigError if they do not have this figure."""
        rows = at_their_best(comparison.rows) if comparison.to else list(comparison.rows)
        _require_varied(rows, plot.key)
        if plot.cost and not comparison.to:
            raise ConfigError(
                f'"{plot.cost}" against a key is the cost to reach a target: give one with --to, and no --at. '
                f"Or draw a metric, as in {comparison.metrics[0]}:{plot.key}"
            )
        placed = [row for row in rows if _is_numeric(_settings(row).get(plot.key))]
        followers = _followers(placed, plot.key)
        labels = cost_plots.PartialLabels(placed)
        points = []
        for row in placed:
            own, place = (_without(keys, [plot.key, *followers]) for keys in (row.group.own, row.group.place))
            points.append(Point(row, _settings(row)[plot.key], labels.of(row, own), place))
        points.sort(key=lambda point: (np.mean(point.value), np.max(point.value)))
        figure = cls(comparison, plot, scales, points, followers, [row for row in rows if row not in placed])
        if all(figure.median(point) is None for point in points):
            raise ConfigError(f'no run has a value of "{plot.cost or plot.metric}" {figure.aim}: choose another')
        return figure

    @property
    def budget(self) -> Budget:
        return self.comparison.budget or Budget()

    @property
    def aim(self) -> str:
        if self.plot.metric and self.comparison.to:
            return self.budget.in_words
        return aim_in_words(self.comparison)

    def spread(self, point: Point) -> Sequence[float | None]:
        """Return the quartiles of a point over its seeds."""
        if self.plot.cost:
            return point.row.spread[self.plot.cost]
        return spread_of(point.row, self.budget, self.plot.metric)

    def median(self, point: Point) -> float | None:
        return self.spread(point)[1]

    @property
    def settings(self) -> list[Mapping[str, Any]]:
        """The setting of each panel."""
        in_order = sorted(self.points, key=lambda point: point.row.group.position)
        return list({settings_text(point.setting): point.setting for point in in_order}.values())

    @property
    def looks(self) -> dict[str, dict[str, Any]]:
        curves = [replace(point.row.group, label=point.label) for point in self.points]
        looks = looks_of(sorted(curves, key=lambda group: group.position))
        return {label: _without(look, ["markevery", "markerfacecolor", "zorder"]) for label, look in looks.items()}

    def panels(self) -> list[Panel]:
        return [Panel(settings_text(setting), partial(self._draw, setting)) for setting in self.settings]

    def notes(self) -> list[str]:
        """Return the sentences that explain the points, and name the missing ones."""
        rows = [point.row for point in self.points]
        missing = [f"{row.group.located} (no number for this key)" for row in self.without_place]
        if self.plot.cost:
            sentences = [cost_plots.caption(cost_plots.drawable(rows)), *how_counted([self.plot.cost])]
            sentences += how_timed(self.comparison.runs, [self.plot.cost])
        else:
            seeds = medians([len(row.costs) for row in rows])
            sentences = [f"Points are {seeds}, and bars are quartiles." if seeds else "Each point is one run."]
            if any(run.status == "target" for row in rows for run in row.group.runs):
                sentences.append("A run that reached its target ended there.")
            missing += [_absence(point.row) for point in self.points if self.median(point) is None]
        if self.followers:
            sentences.append(f"Along the axis, the runs also differ in {listed(self.followers)}.")
        return [*sentences, not_shown(missing).strip()] if missing else sentences

    def _draw(self, setting: Mapping[str, Any], panel: Axes) -> list[Any]:
        positions = self._set_key_axis(panel)
        if self.plot.cost:
            cost_plots.set_cost_axis(panel, cost_plots.drawable([point.row for point in self.points]), self.plot.cost)
        else:
            heights = [value for point in self.points for value in self.spread(point) if value is not None]
            panel.set_yscale(**_scale(heights, self.scales.y))
            panel.set_ylabel(metric_label(self.plot.metric))
            panel.update_datalim([(min(positions.values()), height) for height in heights])  # The panels get one range.
        handles = []
        for label, look in self.looks.items():
            curve = [point for point in self.points if point.label == label and point.setting == setting]
            x = [positions[repr(point.value)] for point in curve]
            y = np.array([self.median(point) for point in curve], dtype=float)  # A missing point breaks the line.
            if curve:
                handles += panel.plot(x, y, **look)
            for position, point in zip(x, curve, strict=True):
                self._draw_spread(panel, position, point, look)
        if self.plot.cost:
            handles += cost_plots.arrow_in_legend(panel, [point.row for point in self.points])
        return handles

    def _draw_spread(self, panel: Axes, x: float, point: Point, look: Mapping[str, Any]) -> None:
        if self.plot.cost:
            if cost_plots.drawable([point.row]):
                cost_plots.draw_point(panel, x, point.row, {**look, "label": None}, self.plot.cost)
        elif self.median(point) is not None:
            known = [value for value in self.spread(point) if value is not None]
            panel.vlines(x, known[0], known[-1], color=look["color"], linewidth=0.9)

    def _set_key_axis(self, panel: Axes) -> dict[str, float]:
        """Set up the x-axis, and return the position of each value by its repr. Lists have no scale, so they are spaced evenly."""
        values = {repr(point.value): point.value for point in self.points}
        if any(isinstance(value, list) for value in values.values()):
            positions = {text: float(index) for index, text in enumerate(values)}
        else:
            positions = {text: float(value) for text, value in values.items()}
            panel.set_xscale(**_scale(list(positions.values()), self.scales.x))
        transform = panel.xaxis.get_transform()
        places = transform.transform(list(positions.values()))
        length = np.ptp(places)
        ticks: dict[float, str] = {}
        last = -math.inf
        for text, place in zip(values, places, strict=True):
            if place - last >= TICK_ROOM * length:
                ticks[positions[text]], last = value_in_words(values[text]), place
        panel.set_xticks(list(ticks), list(ticks.values()))
        panel.xaxis.set_minor_locator(need("matplotlib.ticker", "a figure").NullLocator())
        left, right = transform.inverted().transform([places[0] - 0.05 * length, places[-1] + 0.05 * length])
        panel.set_xlim(left, right)
        panel.set_xlabel(for_matplotlib(_key_as_label(self.plot.key)))
        return positions


def picture(comparison: Comparison, plot: AgainstKey, scales: Scales, width: float | None) -> Picture:
    """Draw a panel for each other setting of graph, problem, data and network."""
    content = KeyFigure.of(comparison, plot, scales)
    panels = content.panels()
    width = width or (COLUMN if len(panels) == 1 else PAGE)
    grid = panel_grid.arranged(content.settings, width)
    shown = [panels[index] for index in panel_grid.indices(grid)]
    height = min(2.4, 1.2 + 0.4 * width / len(grid[0]))
    with styled():
        figure = blank(width, 0.3 + height * len(grid) + LEGEND_LINE * legend_rows(content.looks, width))
        frames = panel_grid.in_use(figure.subplots(len(grid), len(grid[0]), squeeze=False), grid)
        handles = []
        for axes, panel in zip(frames, shown, strict=True):
            handles += panel.draw(axes)
            axes.set_title(words_above(panel.title, width / len(grid[0]) - 0.5))
        legend(figure, handles, width)
        title = for_matplotlib(content.aim)
        if plot.cost:
            title = cost_plots.aim(comparison.rows, comparison.to)
        figure.suptitle(title, fontsize=7)
    if plot.cost:
        subject = cost_in_words(plot.cost, networks_of(comparison.runs)).capitalize()
    else:
        subject = metric_as_subject(plot.metric)
    caption = " ".join([f"{subject} {content.aim}, against the {_key_as_label(plot.key)}.", *content.notes()])
    caption += not_shown(panel.title for panel in panels if panel not in shown)
    return Picture(f"{plot.cost or safe_name(plot.metric)}-{safe_name(plot.key.replace('.', '-'))}", figure, caption)


def _key_as_label(key: str) -> str:
    """The table of network.loss is named, since a loss alone is a metric."""
    if key.startswith("network."):
        return f"network {key_in_words(key)}"
    return key_in_words(key)


def _settings(row: Row) -> dict[str, Any]:
    return row.group.place | row.group.own


def _without(table: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key not in keys}


def _is_numeric(value: object) -> bool:
    """Whether a value is a finite number, or a list of them, such as a range."""
    numbers: list[Any] = value if isinstance(value, list) else [value]
    return bool(numbers) and all(type(number) in (int, float) and math.isfinite(number) for number in numbers)


def _require_varied(rows: Sequence[Row], asked: str) -> None:
    values: dict[str, set[str]] = {}
    for row in rows:
        for key, value in _settings(row).items():
            if _is_numeric(value):
                values.setdefault(key, set()).add(value_in_words(value))
    varied = [key for key, different in values.items() if len(different) > 1]
    if asked not in varied:
        others = f"they vary {listed(varied)}" if varied else "they vary no number"
        raise ConfigError(f'"{asked}" is not a number that these runs vary{nearest(asked, varied)}; {others}')


def _followers(rows: Sequence[Row], key: str) -> list[str]:
    """Return the other keys that change only together with this one. Each would split a curve into single points.

    Another component, such as another compressor, still has its own curve.
    """

    def count_distinct(left_out: Sequence[str]) -> int:
        return len({repr((row.group.method, _without(_settings(row), left_out))) for row in rows})

    found: list[str] = []
    for other in _without(_settings(rows[0]), [key]):
        keeps_points = count_distinct([*found, other]) == count_distinct(found)
        joins_curves = count_distinct([key, *found, other]) < count_distinct([key, *found])
        if keeps_points and joins_curves and not other.endswith((".name", ".topology")):
            found.append(other)
    return found


def _absence(row: Row) -> str:
    outcomes = ["refused" if run.refused else run.status for run in row.group.runs]
    why = next((outcome for outcome in outcomes if outcome not in ("finished", "target")), "no record")
    return f"{row.group.located} ({why})"


def _scale(values: Sequence[float], asked: str | None) -> dict[str, Any]:
    """Return the arguments of `set_xscale` for these values. A logarithmic axis gets a linear part for the value 0."""
    sizes = [abs(value) for value in values if value]
    is_signed = min(values) < -NEGLIGIBLE * max(values)
    is_wide = bool(sizes) and not is_signed and max(sizes) >= WIDE * min(sizes)
    if not sizes or asked == "linear" or (asked is None and not is_wide):
        return {"value": "linear"}
    if min(values) > 0:
        return {"value": "log"}
    decades = math.log10(max(sizes) / min(sizes))
    return {"value": "symlog", "linthresh": min(sizes), "linscale": max(0.3, decades / 4)}
