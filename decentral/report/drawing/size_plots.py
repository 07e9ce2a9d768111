"""The cost to reach the target against the number of agents, with a line for each method and family of graphs."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import need
from decentral.report.drawing import cost_plots
from decentral.report.drawing.figures import DASHES, LINEWIDTH, MARKERS, PAGE, blank, looks_of, styled, words_above
from decentral.report.drawing.legends import legend, legend_rows
from decentral.report.escaping import for_matplotlib
from decentral.report.reading.groups import SETTING, settings_text
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import main_cost

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MOST_TICKS = 8
MOST_LINES = 12  # in one panel; with more, each family of graphs gets its own
MOST_FAMILIES = 4  # that get their own panels; the heat map shows more


@dataclass(frozen=True)
class Line:
    """The rows of one method on one family of graphs, in the order of their size. `family` is `setting` in words."""

    method: str
    family: str
    rows: list[Row]
    setting: dict[str, Any]

    @property
    def label(self) -> str:
        return f"{self.method}, {self.family}" if self.family else self.method


def lines_of(rows: Sequence[Row]) -> list[Line]:
    """The lines of the figure. There are none unless some method ran on several sizes of one family."""
    rows = [row for row in rows if agents_of(row)]
    following = _following_the_size(rows)
    lines = lines_along(rows, lambda row, key: (_topology(row), key) in following)
    return lines if any(len({agents_of(row) for row in line.rows}) > 1 for line in lines) else []


def lines_along(rows: Sequence[Row], is_on_axis: Callable[[Row, str], bool]) -> list[Line]:
    """Join the rows that differ only in the keys on the x-axis."""
    labels = cost_plots.PartialLabels(rows)
    found: dict[tuple[str, str], Line] = {}
    for row in sorted(rows, key=agents_of):
        settings = row.group.place | row.group.own
        own = {key: value for key, value in settings.items() if key.partition(".")[0] not in SETTING}
        setting = {key: value for key, value in settings.items() if key not in own and not is_on_axis(row, key)}
        method, family = labels.of(row, own), settings_text(setting)
        found.setdefault((method, family), Line(method, family, [], setting)).rows.append(row)
    return sorted(found.values(), key=lambda line: min(row.group.position for row in line.rows))


def agents_of(row: Row) -> int:
    """The number of agents at the start, or 0 if it is not known."""
    run = row.group.runs[0]
    return int(run.settings.get("graph.agents") or run.run_record.graph.agents)


def _topology(row: Row) -> str:
    return str(row.group.runs[0].settings.get("graph.topology"))


def _following_the_size(rows: Sequence[Row]) -> set[tuple[str, str]]:
    """Pairs of a topology and a key that changes with its size alone, such as the rows of a grid."""
    values: dict[tuple[str, str], set[tuple[int, str]]] = {}
    for row in rows:
        for key, value in (row.group.place | row.group.own).items():
            if key == "graph.agents" or key.startswith("graph.params."):
                values.setdefault((_topology(row), key), set()).add((agents_of(row), repr(value)))
    return {
        name
        for name, pairs in values.items()
        if name[1] == "graph.agents" or 1 < len(pairs) == len(dict(pairs)) == len({value for _, value in pairs})
    }


def looks_of_lines(lines: Sequence[Line]) -> dict[str, dict[str, Any]]:
    """A method has its color. With several families, dashes and markers tell the family."""
    of_method = looks_of([replace(line.rows[0].group, label=line.method) for line in lines])
    families = list(dict.fromkeys(line.family for line in lines))
    # Later markers are smaller, so that methods with the same cost do not hide each other.
    sizes = dict(zip(of_method, np.linspace(5.4, 2.6, max(len(of_method), 3)), strict=False))
    looks = {}
    for line in lines:
        look = {key: of_method[line.method][key] for key in ("color", "dashes", "marker")}
        if len(families) > 1:
            k = families.index(line.family)
            look |= {"dashes": DASHES[k % len(DASHES)], "marker": MARKERS[k % len(MARKERS)]}
        looks[line.label] = look | {
            "label": for_matplotlib(line.label),
            "linewidth": LINEWIDTH,
            "markersize": sizes[line.method],
        }
    return looks


def draw(panel: Axes, lines: Sequence[Line], cost: str, among: Sequence[Line] = ()) -> list[Any]:
    """Plot a cost to reach the target, such as "rounds", against the number of agents, and return the legend handles.

    A line has a gap where the target was missed. `among` has the lines of all panels that share colors and axes.
    """
    among = among or lines
    looks, rows = looks_of_lines(among), [row for line in among for row in line.rows]
    cost_plots.set_cost_axis(panel, rows, cost)
    handles = []
    for line in lines:
        look = looks[line.label]
        handles += panel.plot(
            [agents_of(row) for row in line.rows], [row.median(cost) or np.nan for row in line.rows], **look
        )
        for row in line.rows:
            cost_plots.draw_point(panel, agents_of(row), row, look | {"label": None}, cost)
    set_agents_axis(panel, rows)
    return [*handles, *cost_plots.arrow_in_legend(panel, rows)]


def set_agents_axis(panel: Axes, rows: Sequence[Row]) -> None:
    sizes = sorted({agents_of(row) for row in rows})
    ticks = sizes[:: -(-len(sizes) // MOST_TICKS)]
    panel.set(xscale="log", xlabel="number of agents")
    panel.set_xticks(ticks, [f"{size:,}" for size in ticks])
    panel.xaxis.set_minor_locator(need("matplotlib.ticker", "a figure").NullLocator())


def _legend_looks(lines: Sequence[Line]) -> dict[str, dict[str, Any]]:
    """The entries of the legend: the lines, or if that is shorter, the methods' colors and the families' markers."""
    looks = looks_of_lines(lines)
    short = {line.method: {"color": looks[line.label]["color"], "linewidth": 4} for line in lines}
    short |= {line.family or "default": looks[line.label] | {"color": "0.3", "markersize": 4} for line in lines}
    if len(short) >= len(looks):
        return looks
    return {name: look | {"label": for_matplotlib(name)} for name, look in short.items()}


def figure(rows: Sequence[Row], to: Mapping[str, float]) -> Figure | None:
    """The `main_cost` and the rounds against the number of agents.

    It is None if the size does not vary, no run reached the target, or there are too many families to tell apart.
    """
    lines, costs = lines_of(rows), (main_cost(rows), "rounds")
    if any(all(row.median(cost) is None for line in lines for row in line.rows) for cost in costs):
        return None
    families = list(dict.fromkeys(line.family for line in lines))
    if len(lines) > MOST_LINES and len(families) > MOST_FAMILIES:
        return None
    if len(lines) > MOST_LINES and len(families) > 1:
        return _by_family(lines, families, cost_plots.aim(rows, to))
    entries = _legend_looks(lines)
    with styled():
        drawn = blank(PAGE, 3.1 + 0.155 * legend_rows(entries, PAGE))
        for panel, cost in zip(drawn.subplots(1, 2), costs, strict=True):
            draw(panel, lines, cost)
        drawn.suptitle(cost_plots.aim(rows, to), fontsize=7)
        legend(drawn, cost_plots.legend_handles(panel, entries, rows), PAGE)
    return drawn


def _by_family(lines: Sequence[Line], families: Sequence[str], title: str) -> Figure:
    """The `main_cost` and the rounds against the number of agents, with a column of panels for each family of graphs."""
    methods = [replace(line, family="") for line in lines]
    looks = looks_of_lines(methods)
    with styled():
        drawn = blank(PAGE, 4.6 + 0.155 * legend_rows(looks, PAGE))
        panels = drawn.subplots(2, len(families), sharex="col", sharey="row")
        for (upper, lower), family in zip(panels.T, families, strict=True):
            shown = [method for method, line in zip(methods, lines, strict=True) if line.family == family]
            for panel, cost in ((upper, main_cost([row for line in lines for row in line.rows])), (lower, "rounds")):
                draw(panel, shown, cost, methods)
                panel.label_outer()
            upper.set_title(words_above(family or "default", PAGE / len(families)))
        drawn.suptitle(title, fontsize=7)
        legend(drawn, cost_plots.legend_handles(panel, looks, [row for line in lines for row in line.rows]), PAGE)
    return drawn
