"""The heat map of methods against graphs, which shows the best method on each graph."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, need, unknown
from decentral.experiment import marks
from decentral.report.drawing import cost_plots
from decentral.report.drawing.choice import at_their_best, compared_for_figures
from decentral.report.drawing.figures import (
    PAGE,
    Picture,
    blank,
    cost_label,
    metric_label,
    not_shown,
    styled,
    words_above,
)
from decentral.report.escaping import as_typeset, for_matplotlib, from_matplotlib, wrapped
from decentral.report.reading.groups import SETTING, medians
from decentral.report.reading.runs import BITS, COSTS, Source, cost_in_words, cost_named, networks_of
from decentral.report.reading.targets import finite
from decentral.report.tables.comparison import Comparison, priced
from decentral.report.tables.rows import DIVERGED, Row
from decentral.report.tables.verdict import ranked_costs
from decentral.report.wording import aim_in_words, how_counted, metric_as_subject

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
    cost: str = "",
    *,
    to: Mapping[str, float] | None = None,
    metric: str | None = None,
    width: float | None = None,
    at: str | None = None,
    network: str | None = None,
    t_g: float | None = None,
) -> Figure:
    """Draw methods against graphs, with the cost in each cell and a frame around the best method of each graph.

    Costs within 5 % of the best are framed too. A run that missed the target shows what it had spent, as in "> 15.2 kB".
    No cell is framed if such a run may still need the least. The color is the ratio to the least cost that was reached.
    `network` and `t_g` are those of `results`.
    At a budget, without a target, or if no method reached it, a cell has the value of a metric, as in `decentral compare --at`.

    Args:
        runs: Folders or glob patterns, or results of `decentral.run` or `read_runs`.
        cost: The cost to reach the target, such as "rounds". By default it is the time if that was described, or else the bytes.
        to: The target. By default it is that of the runs.
        metric: A recorded metric whose value replaces the cost.
        width: The width in inches of a figure for a paper. By default the width follows the methods.
        at: A budget in place of the target, such as "end" or "rounds=500".

    Raises:
        ConfigError: If a name is unknown, or the runs do not compare several methods on several graphs.
    """
    runs = priced(runs, network, t_g)
    cost = cost_named(cost, networks_of(runs))
    if cost not in ("", *COSTS):
        raise ConfigError(unknown("cost", cost, COSTS))
    if metric:
        comparison = compared_for_figures(runs, None, at, metrics=[metric])
    else:
        comparison = compared_for_figures(runs, to, at)
    if not compares_graphs(comparison.rows):
        raise ConfigError("a heat map needs several methods on the same graphs: vary algorithm.name and graph")
    return picture(comparison, cost, width).figure


def picture(comparison: Comparison, cost: str = "", width: float | None = None) -> Picture:
    """Draw the heat map of a comparison. The arguments are those of `heat_map`."""
    rows, networks = comparison.rows, networks_of(comparison.runs)
    cost = cost or ranked_costs(rows)[0]
    if comparison.to:
        rows = at_their_best(rows)
    if comparison.to and all(row.median(cost) is None for row in rows):
        recorded = [metric for metric in comparison.to if any(finite(run, metric).size for run in comparison.runs)]
        comparison = compared_for_figures(comparison.runs, None, "end", recorded)
        rows = comparison.rows
    by_position = sorted(rows, key=lambda row: row.group.position)
    labels = list(dict.fromkeys(row.group.label for row in by_position))[:MOST_METHODS]
    places = list(dict.fromkeys(row.group.where for row in rows))
    left_out = [row.group.label for row in comparison.rows if row.group.label not in labels] + places[MOST_GRAPHS:]
    places = places[:MOST_GRAPHS]
    cells = _cells(comparison, rows, cost)
    grid = [[cells.get((place, label), Cell(NOT_RUN)) for label in labels] for place in places]
    aim = aim_in_words(comparison)
    subject, in_caption = cost_label(cost, (row.group for row in rows)), cost_in_words(cost, networks).capitalize()
    if comparison.to:
        subject += "\n" if cost in BITS else " "  # Bits have a long name.
        subject += cost_plots.aim(rows, comparison.to)
    if comparison.budget:
        metric = comparison.metrics[0]
        grid = [_with_ratios(line, is_maximized=metric in comparison.runs[0].maximize) for line in grid]
        subject, in_caption = f"{metric_label(metric)} {aim}", metric_as_subject(metric)
    figure = _figure(grid, labels, places, width)
    figure.suptitle(subject, fontsize=7)
    caption = [f"{in_caption} {aim}, by method and graph.", *_key(rows, grid, comparison.to)]
    caption += how_counted([comparison.budget.key if comparison.budget else cost])
    return Picture("heatmap", figure, " ".join(caption) + not_shown(left_out))


def _key(rows: Sequence[Row], grid: Sequence[Sequence[Cell]], to: Mapping[str, float]) -> list[str]:
    """Return the sentences of the caption that explain the cells."""
    sentences = ["The best of each row is framed, and colors compare within a row."]
    if not all(any(cell.wins for cell in line) for line in grid):
        sentences.append("In a row without a frame, the runs do not decide.")
    if any(cell.text.startswith(">") for line in grid for cell in line):
        sentences.append("A lower bound is what a run had spent when it ended short of the target.")
    if repeated := medians([len(row.costs) for row in rows]):
        sentences.append(f"Cells are {repeated}.")
    if any(row.count for row in rows):
        counted = "got that far"
        if to:
            counted = "reached the target"
        sentences.append(f"(k/n): k of n runs {counted}.")
    return sentences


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
        figure = blank(inches, 0.85 + top + row_height * len(places))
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


def _cells(comparison: Comparison, rows: Sequence[Row], cost: str) -> dict[tuple[str, str], Cell]:
    """Return the cells by place and label. If a method is a variant only in some places, these have its symbol."""
    column = next(column for column in comparison.columns if column.key == cost or not comparison.to)
    in_table = {row.group: cell for row, cell in zip(comparison.rows, column.cells, strict=True)}
    as_published = {row.group.label for row in rows if not row.group.middle.variant and not row.refused}
    cells = {}
    for row in rows:
        given = in_table[row.group]
        text = given.text
        if given.value is None and not text.startswith(">"):
            text = row.miss
        cell = Cell(f"{text} {row.count}".rstrip(), given.value, wins=given.is_best)
        if comparison.to:
            cell = replace(cell, ratio=row.ratios.get(cost, np.nan), wins=row.wins(cost))
        if cell.value is not None and row.group.middle.variant and row.group.label in as_published:
            cell = replace(cell, text=cell.text + marks.SYMBOLS[marks.VARIANT])
        cells[row.group.where, row.group.label] = cell
    return cells


def _with_ratios(cells: Sequence[Cell], is_maximized: bool) -> list[Cell]:
    """Return the values on one graph with their ratios to the best, which are infinite if the signs differ."""
    if not any(cell.wins for cell in cells):
        return list(cells)
    values = np.array([cell.value for cell in cells], dtype=float)
    best = np.fmin.reduce(values)
    if is_maximized:
        best = np.fmax.reduce(values)
    with np.errstate(divide="ignore", invalid="ignore"):
        ratios = np.maximum(values / best, best / values)
    ratios[ratios < 0] = np.inf
    ratios[values == best] = 1.0
    return [replace(cell, ratio=ratio) for cell, ratio in zip(cells, ratios, strict=True)]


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
    bar = panel.figure.colorbar(scale, ax=panel, location="bottom", aspect=8 * len(grid[0]) + 8, shrink=0.7, pad=0.02)
    ticks = [tick for tick in TICKS if tick <= top]
    texts = [f"{tick:g}" for tick in ticks]
    if (ratios > top).any():
        texts[-1] = f"≥ {texts[-1]}"
    bar.set_ticks(ticks, labels=texts)
    bar.minorticks_off()
    bar.set_label("times worse than the best value of the row", fontsize=7)
