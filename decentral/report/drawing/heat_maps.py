"""The heat map of methods against graphs, which shows the best method on each graph."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.experiment import marks
from decentral.report.drawing import grid_maps, heat_cells
from decentral.report.drawing.choice import at_their_best, compared_for_figures
from decentral.report.drawing.figures import PAGE, Picture, blank, not_shown, styled, words_above
from decentral.report.drawing.heat_cells import LETTER, NOT_RUN, Cell
from decentral.report.escaping import as_typeset, for_matplotlib, from_matplotlib, wrapped
from decentral.report.reading.groups import SETTING, medians
from decentral.report.reading.keys import is_factor
from decentral.report.reading.runs import COSTS, Source, cost_named, networks_of
from decentral.report.tables.comparison import Comparison, priced
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import main_cost
from decentral.report.wording import aim_in_words, how_counted, how_timed

if TYPE_CHECKING:
    import matplotlib.figure

type Figure = matplotlib.figure.Figure

MOST_GRAPHS, MOST_METHODS = 80, 24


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

    If the runs cross two keys of a method, such as two of ``algorithm.factors``, these are the axes instead. Each method and
    graph then has a panel, in which the unstable cells are red. Over two step sizes, rounds replace the bytes.

    Args:
        runs: Folders or glob patterns, or results of `decentral.run` or `read_runs`.
        cost: The cost to reach the target, such as "rounds". By default it is the time if that was described, or else the bytes.
        to: The target. By default it is that of the runs.
        metric: A recorded metric whose value replaces the cost.
        width: The width in inches of a figure for a paper. By default the width follows the methods.
        at: A budget in place of the target, such as "end" or "rounds=500".

    Raises:
        ConfigError: If a name is unknown, or the runs vary neither method and graph nor two keys of a method.
    """
    runs = priced(runs, network, t_g)
    cost = cost_named(cost, networks_of(runs))
    if cost not in ("", *COSTS):
        raise ConfigError(unknown("cost", cost, COSTS))
    if metric:
        comparison = compared_for_figures(runs, None, at, metrics=[metric])
    else:
        comparison = compared_for_figures(runs, to, at)
    grids = grid_maps.grids_of(comparison.rows)
    if grids and (is_factor(grids[0].x) or not compares_graphs(comparison.rows)):
        return grid_maps.picture(comparison, cost, width).figure
    if not compares_graphs(comparison.rows):
        raise ConfigError(
            "a heat map needs several methods on the same graphs, or two numeric keys of a method: vary algorithm.name "
            "and graph, or two of algorithm.factors"
        )
    return picture(comparison, cost, width).figure


def picture(comparison: Comparison, cost: str = "", width: float | None = None) -> Picture:
    """Draw the heat map of a comparison. The arguments are those of `heat_map`."""
    cost = cost or main_cost(comparison.rows)
    comparison = heat_cells.with_values(comparison, cost)
    rows = comparison.rows
    if comparison.to:
        rows = at_their_best(rows)
    by_position = sorted(rows, key=lambda row: row.group.position)
    labels = list(dict.fromkeys(row.group.label for row in by_position))[:MOST_METHODS]
    places = list(dict.fromkeys(row.group.where for row in rows))
    left_out = [row.group.label for row in comparison.rows if row.group.label not in labels] + places[MOST_GRAPHS:]
    places = places[:MOST_GRAPHS]
    cells = _cells(comparison, rows, cost)
    grid = [[cells.get((place, label), Cell(NOT_RUN)) for label in labels] for place in places]
    subject, in_caption = heat_cells.subject(comparison, cost)
    if comparison.budget:
        is_maximized = rows[0].best_is_largest
        grid = [
            heat_cells.with_ratios(line, is_maximized) if any(cell.wins for cell in line) else line for line in grid
        ]
    figure = _figure(grid, labels, places, width)
    figure.suptitle(subject, fontsize=7)
    caption = [f"{in_caption} {aim_in_words(comparison)}, by method and graph.", *_key(rows, grid, comparison.to)]
    caption += how_counted([comparison.budget.key if comparison.budget else cost])
    caption += how_timed(comparison.runs, [cost] if comparison.to else [])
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
    grid = [[replace(cell, shown=heat_cells.fitted(cell.text, letters)) for cell in line] for line in grid]
    texts = [*names, *(cell.shown for line in grid for cell in line)]
    row_height = 0.09 + 0.11 * max(len(text.splitlines()) for text in texts)
    with styled():
        figure = blank(inches, 0.85 + top + row_height * len(places))
        panel = figure.add_subplot()
        heat_cells.paint([panel], [grid], "times worse than the best value of the row")
        panel.tick_params(labeltop=True, labelbottom=False)
        panel.set_xticks(range(len(labels)), map(for_matplotlib, headings), rotation=90 if is_slanted else 0)
        panel.set_yticks(range(len(places)), names)
    return figure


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
    column = heat_cells.column_of(comparison, cost)
    in_table = {row.group: cell for row, cell in zip(comparison.rows, column.cells, strict=True)}
    as_published = {row.group.label for row in rows if not row.group.middle.variant and not row.refused}
    cells = {}
    for row in rows:
        cell = heat_cells.cell_of(row, in_table[row.group])
        if comparison.to:
            cell = replace(cell, ratio=row.ratios.get(cost, np.nan), wins=row.wins(cost))
        if cell.value is not None and row.group.middle.variant and row.group.label in as_published:
            cell = replace(cell, text=cell.text + marks.SYMBOLS[marks.VARIANT])
        cells[row.group.where, row.group.label] = cell
    return cells
