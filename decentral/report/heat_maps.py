"""The heat map of methods against graphs, which shows the best method on each graph."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.experiment import marks
from decentral.logs import byte_text
from decentral.report import cost_plots, notes
from decentral.report.compare import number
from decentral.report.escaping import as_typeset, for_matplotlib, from_matplotlib, wrapped
from decentral.report.extras import need
from decentral.report.figures import AXES, PAGE, add_footnotes, blank, metric_label, styled, words_above
from decentral.report.groups import SETTING, medians
from decentral.report.rows import DIVERGED, NOT_REACHED, OWN_TARGET, Row, table, without_costs
from decentral.report.runs import COSTS, Source, as_runs
from decentral.report.targets import chosen, finite, shared_target
from decentral.report.verdict import in_the_verdict

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MOST_GRAPHS, MOST_METHODS = 80, 24
LETTER = 0.057  # inches, at 7 pt
NOT_RUN = "not run"
MISS_COLORS = {DIVERGED: "#f0a58f", NOT_RUN: "white"}
"""The background of a cell without a number. Any other such cell is gray."""
TICKS = (1, 1.5, 2, 3, 5, 10, 20, 30)
WORST_RATIO = 30.0  # the darkest color; one outlier must not make all other cells look alike


@dataclass(frozen=True)
class Cell:
    """The text of a cell, and its number if it has one."""

    text: str
    value: float | None = None
    ratio: float = np.nan
    """How many times worse it is than the best of its graph."""
    wins: bool = False


def heat_map(
    runs: Source | Iterable[Source],
    cost: str = "bytes_per_agent",
    *,
    to: Mapping[str, float] | None = None,
    metric: str | None = None,
    footnotes: bool = True,
    width: float | None = None,
) -> Figure:
    """Draw methods against graphs, with the cost in each cell and a frame around the best method of each graph.

    Costs within 5 % of the best are framed too. The color is the ratio to the best.
    If there is no target, or no method reached it, a cell has the final value of a metric, which is the test error if that was recorded.

    Args:
        runs: Folders or glob patterns, or results of `decentral.run` or `read_runs`.
        cost: The cost to reach the target, such as "rounds".
        to: The target. By default it is that of the runs.
        metric: A recorded metric whose final value replaces the cost.
        footnotes: Whether the figure has notes below it.
        width: The width in inches of a figure for a paper, whose title is short. By default the width follows the methods.

    Raises:
        ConfigError: If a name is unknown, or the runs do not compare several methods on several graphs.
    """
    if cost not in COSTS:
        raise ConfigError(unknown("cost", cost, COSTS))
    found = as_runs(runs)
    target = dict(to or shared_target(found))
    all_rows = table(found, target, sort="study")
    rows = in_the_verdict(all_rows)
    if not compares_graphs(rows):
        raise ConfigError("a heat map needs several methods on the same graphs: vary algorithm.name and graph")
    if metric:
        chosen(found, {metric: 0.0})  # refuses a metric that was not recorded
    elif not target or all(row.median(cost) is None for row in rows):
        metric = _final_metric(rows, target)
    if metric:
        rows = without_costs(rows)
    by_position = sorted(rows, key=lambda row: row.group.position)
    labels = list(dict.fromkeys(row.group.label for row in by_position))
    places = list(dict.fromkeys(row.group.where for row in rows))
    labels = labels[:MOST_METHODS]
    left_out = [row.group.label for row in all_rows if row.group.label not in labels] + places[MOST_GRAPHS:]
    places = places[:MOST_GRAPHS]
    cells = _cells(rows, cost, metric)
    grid = [[cells.get((place, label), Cell(NOT_RUN)) for label in labels] for place in places]
    if metric:
        grid = [_ranked(line, is_maximized=metric in found[0].maximize) for line in grid]
    figure = _figure(grid, labels, places, width)
    if width is None:
        inches = figure.get_figwidth()
        figure.suptitle(_title(rows, cost, metric, target, inches) + cost_plots.not_shown(left_out, inches), fontsize=7)
    else:
        subject = f"final {metric_label(metric)}" if metric else AXES[cost]
        figure.suptitle(subject + cost_plots.not_shown(left_out, width), fontsize=7)
    if footnotes:
        add_footnotes(figure, notes.for_caption(rows, chosen(found, target)))
    return figure


def _figure(
    grid: Sequence[Sequence[Cell]], labels: Sequence[str], places: Sequence[str], width: float | None
) -> Figure:
    """Lay the cells out with their names. Headings that are wider than their column are rotated."""
    inches = width or max(PAGE, 2.2 + 0.62 * len(labels))
    names = [words_above(place, min(2.4, 0.22 * inches) if width else 2.4) for place in places]
    left = 0.15 + LETTER * max(len(as_typeset(from_matplotlib(line))) for name in names for line in name.splitlines())
    letters = int((inches - left) / len(labels) / LETTER)
    headings = [wrapped(label, letters or 1, break_long_words=False) for label in labels]
    is_slanted = any(len(as_typeset(line)) > letters + 1 for heading in headings for line in heading.splitlines())
    top = 0.11 * max(len(heading.splitlines()) for heading in headings)
    if is_slanted:
        headings, top = list(labels), LETTER * max(len(as_typeset(label)) for label in labels)
    grid = [[replace(cell, text=_fitted(cell.text, letters)) for cell in line] for line in grid]
    texts = [*names, *(cell.text for line in grid for cell in line)]
    row_height = 0.09 + 0.11 * max(len(text.splitlines()) for text in texts)
    with styled():
        figure = blank(inches, (0.85 if width else 1.35) + top + row_height * len(places))
        panel = figure.add_subplot()
        _paint(panel, grid)
        panel.set_xticks(range(len(labels)), map(for_matplotlib, headings), rotation=90 if is_slanted else 0)
        panel.set_yticks(range(len(places)), names)
    return figure


def _fitted(text: str, letters: int) -> str:
    return textwrap.fill(text, max(letters, 1), break_long_words=False)


def compares_graphs(rows: Sequence[Row]) -> bool:
    """Whether several methods, or several settings of one method, are compared on each of several graphs."""
    group = rows[0].group
    if not any(key.startswith("graph.") for key in group.place):
        return False
    if any(key.partition(".")[0] in SETTING for key in group.own):  # the labels name graphs or problems
        return len({row.group.method for row in rows}) > 1
    return len({row.group.label for row in rows}) > 1


def _final_metric(rows: Sequence[Row], target: Mapping[str, float]) -> str:
    """Return the first recorded metric among those of the target, of the test set, and of the training."""
    runs = [run for row in rows for run in row.group.runs]
    names = [*target, "test_error", *runs[0].maximize, "test_loss", *rows[0].metrics]
    return next((name for name in names if any(finite(run, name).size for run in runs)), names[-1])


def _cells(rows: Sequence[Row], cost: str, metric: str | None) -> dict[tuple[str, str], Cell]:
    """Return the cells by place and label. If a method is a variant only in some places, these have its symbol."""
    as_published = {row.group.label for row in rows if not row.group.middle.variant and not row.refused}
    cells = {}
    for row in rows:
        cell = _final_cell(row, metric) if metric else _cost_cell(row, cost)
        if cell.value is not None and row.group.middle.variant and row.group.label in as_published:
            cell = replace(cell, text=cell.text + marks.SYMBOLS[marks.VARIANT])
        cells[row.group.where, row.group.label] = cell
    return cells


def _cost_cell(row: Row, cost: str) -> Cell:
    value = row.median(cost)
    text = row.miss
    if value is not None:
        text = byte_text(value) if cost.startswith("bytes") else number(value)
    return Cell(f"{text} {row.count}".rstrip(), value, row.ratios.get(cost, np.nan), row.wins(cost))


def _final_cell(row: Row, metric: str) -> Cell:
    """The median of a metric's last value. A run that diverged or crashed counts as worse than any other."""
    values = row.final_values(metric)
    if not values or np.isinf(median := float(np.median(values))):
        return Cell(row.miss.replace(NOT_REACHED, "no record"))
    text = f"{median:.3g}"
    if np.isinf(values).any():
        text += f" ({np.isfinite(values).sum()}/{len(values)})"
    return Cell(text, median)


def _ranked(cells: Sequence[Cell], is_maximized: bool) -> list[Cell]:
    """Return the final values of one graph with their ratios to the best, which are infinite if the signs differ."""
    values = np.array([cell.value for cell in cells], dtype=float)
    best = np.fmin.reduce(values)
    if is_maximized:
        best = np.fmax.reduce(values)
    with np.errstate(divide="ignore", invalid="ignore"):
        ratios = np.maximum(values / best, best / values)
    ratios[ratios < 0] = np.inf
    ratios[values == best] = 1.0
    return [replace(cell, ratio=ratio, wins=ratio == 1) for cell, ratio in zip(cells, ratios, strict=True)]


def _paint(panel: Axes, grid: Sequence[Sequence[Cell]]) -> None:
    """Draw the cells, which have a row for each graph, and the color bar."""
    matplotlib = need("matplotlib", "a figure")
    rectangle = need("matplotlib.patches", "a figure").Rectangle
    ratios = np.array([[cell.ratio for cell in cells] for cells in grid])
    top = float(np.clip(np.nanmax(ratios, initial=1.0), 2.0, WORST_RATIO))
    scale = need("matplotlib.cm", "a figure").ScalarMappable(matplotlib.colors.LogNorm(1, top), "YlGnBu")
    for (y, x), ratio in np.ndenumerate(ratios):
        cell = grid[y][x]
        color = MISS_COLORS.get(" ".join(cell.text.partition("(")[0].split()), "0.85")
        font: dict[str, Any] = {"color": "black", "fontsize": 7}
        if not np.isnan(ratio):
            color = scale.to_rgba(min(ratio, top))
            if ratio > top**0.55:
                font["color"] = "white"
        panel.add_patch(rectangle((x - 0.5, y - 0.5), 1, 1, facecolor=color, edgecolor="white", linewidth=1))
        if cell.wins:
            font["fontweight"] = "bold"
            panel.add_patch(rectangle((x - 0.48, y - 0.44), 0.96, 0.88, fill=False, linewidth=0.9, zorder=2))
        panel.text(x, y, cell.text, ha="center", va="center_baseline", **font)
    panel.set(xlim=(-0.5, len(grid[0]) - 0.5), ylim=(len(grid) - 0.5, -0.5), frame_on=False)
    panel.grid(visible=False)
    panel.tick_params(length=0, labeltop=True, labelbottom=False, labelsize=7)
    bar = panel.figure.colorbar(scale, ax=panel, location="bottom", aspect=60, shrink=0.7, pad=0.02)
    ticks = [tick for tick in TICKS if tick <= top]
    texts = [f"{tick:g}" for tick in ticks]
    if (ratios > top).any():
        texts[-1] = f"≥ {texts[-1]}"
    bar.set_ticks(ticks, labels=texts)
    bar.minorticks_off()
    bar.set_label("times worse than the best of the row (framed)", fontsize=7)


def _title(rows: Sequence[Row], cost: str, metric: str | None, to: Mapping[str, float], width: float) -> str:
    subject = f"{AXES[cost]} {cost_plots.aim(rows, to)}"
    counted = "reached the target"
    if metric:
        subject = f"final {metric_label(metric)}"
        counted = "neither diverged nor crashed"
    if any(row.miss == OWN_TARGET and not row.reached for row in rows):
        subject += f"; {OWN_TARGET}: the runs stopped at their own target"
    seeds = "one run each"
    if repeated := medians([len(row.costs) for row in rows]):
        seeds = f"{repeated}; (k/n): k of n runs {counted}"
    return f"{subject}\n{seeds}{cost_plots.setting_lines(rows, width)}"
