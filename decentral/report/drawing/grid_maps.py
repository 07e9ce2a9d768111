"""The heat map over two numeric keys of a method, such as the factors of two step sizes. It shows where the method is unstable."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from itertools import combinations
from typing import TYPE_CHECKING, Any

from decentral.report.drawing import cost_plots, heat_cells
from decentral.report.drawing.figures import COLUMN, PAGE, Picture, blank, not_shown, styled, words_above
from decentral.report.drawing.heat_cells import LETTER, NOT_RUN, REFUSED, UNSTABLE, Cell
from decentral.report.escaping import for_matplotlib
from decentral.report.reading.groups import Group, medians, value_in_words
from decentral.report.reading.keys import is_factor, key_in_words
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.differences import STEP
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import main_cost
from decentral.report.wording import aim_in_words, how_counted, how_timed

if TYPE_CHECKING:
    from matplotlib.axes import Axes

NAME = "heatmap-grid"
MOST_PANELS = 12
CROSS = "×"
"""The text of an unstable cell that has no room for a word."""


@dataclass(frozen=True)
class Grid:
    """The rows of one method that differ only in the keys `x` and `y`, by their values of these."""

    title: str
    x: str
    y: str
    rows: dict[tuple[float, float], Row]

    @property
    def across(self) -> list[float]:
        return sorted({x for x, _ in self.rows})

    @property
    def down(self) -> list[float]:
        """The values of `y`, from the top."""
        return sorted({y for _, y in self.rows}, reverse=True)


def grids_of(rows: Sequence[Row]) -> list[Grid]:
    """Return a grid for each method, and each value of the other varied settings. There are none unless two keys are crossed."""
    rows = sorted((row for row in rows if not row.group.is_tuned), key=lambda row: row.group.position)
    grids: dict[tuple[str, str], Grid] = {}
    labels = cost_plots.PartialLabels(rows)
    for method in dict.fromkeys(row.group.method for row in rows):
        own = [row for row in rows if row.group.method == method]
        if (keys := _crossed_keys(own)) is None:
            continue
        for row in own:
            group = row.group
            label = labels.of(row, {key: value for key, value in group.own.items() if key not in keys})
            title = ", ".join(filter(None, [label, group.where]))
            grid = grids.setdefault((group.where, label), Grid(title, *keys, {}))
            grid.rows[_value(group, keys[0]), _value(group, keys[1])] = row
    places = [row.group.where for row in rows]
    return [grids[key] for key in sorted(grids, key=lambda key: places.index(key[0]))]


def _crossed_keys(rows: Sequence[Row]) -> tuple[str, str] | None:
    """Return two numeric keys of a method that vary independently. Step sizes and their factors are preferred."""
    values = {
        key: [_value(row.group, key) for row in rows] for key in rows[0].group.own if key.startswith("algorithm.")
    }
    numeric = [key for key in values if all(type(value) in (int, float) for value in values[key])]
    numeric.sort(key=lambda key: (not _sets_a_step(key), not key.endswith(".step_size")))
    for x, y in combinations(numeric, 2):
        if len(set(zip(values[x], values[y], strict=True))) > max(len(set(values[x])), len(set(values[y]))):
            return x, y
    return None


def _value(group: Group, key: str) -> Any:
    """Return the value of a varied key of the method. config.toml omits a newer key while it has its default."""
    method = group.middle.built_in_method
    if group.own[key] is not None or method is None:
        return group.own[key]
    defaults = {f"algorithm.{field.name}": field.default for field in fields(method)}
    return defaults.get(key)


def _sets_a_step(key: str) -> bool:
    return is_factor(key) or bool(STEP.fullmatch(key))


def picture(comparison: Comparison, cost: str = "", width: float | None = None) -> Picture:
    """Draw a panel for each grid of a comparison. The arguments are those of `heat_map`."""
    comparison = heat_cells.with_values(comparison, cost or "rounds")
    grids = grids_of(comparison.rows)
    grids, left_out = grids[:MOST_PANELS], grids[MOST_PANELS:]
    cost = cost or _usual_cost(comparison.rows, grids)
    cells = _cells(comparison, cost)
    tables = [
        [
            [cells[grid.rows[x, y].group] if (x, y) in grid.rows else Cell(NOT_RUN) for x in grid.across]
            for y in grid.down
        ]
        for grid in grids
    ]
    most_across = max(len(grid.across) for grid in grids)
    most_down = max(4, *(len(grid.down) for grid in grids))  # The name of the axis needs the height of four.
    width = width or (COLUMN if len(grids) == 1 and most_across <= 5 else PAGE)
    columns = min(len(grids), max(1, int(width / (0.55 + 0.4 * most_across))))
    lines = math.ceil(len(grids) / columns)
    letters = int((width / columns - 0.55) / most_across / LETTER)
    subject, in_caption = heat_cells.subject(comparison, cost)
    with styled():
        figure = blank(width, 0.8 + lines * (0.6 + 0.26 * most_down))
        panels = [figure.add_subplot(lines, columns, k + 1) for k in range(len(grids))]
        heat_cells.paint(panels, [_fitted(table, letters) for table in tables], "times worse than the best value")
        for panel, grid in zip(panels, grids, strict=True):
            _name_axes(panel, grid, width / columns)
        figure.suptitle(subject, fontsize=7)
    keys = dict.fromkeys(key_in_words(key) for grid in grids for key in (grid.x, grid.y))
    caption = [f"{in_caption} {aim_in_words(comparison)}, by {' and '.join(keys)}.", *_key(grids, tables)]
    caption += how_counted([comparison.budget.key if comparison.budget else cost])
    caption += how_timed(comparison.runs, [cost] if comparison.to else [])
    return Picture(NAME, figure, " ".join(caption) + not_shown(grid.title for grid in left_out))


def _usual_cost(rows: Sequence[Row], grids: Sequence[Grid]) -> str:
    """Return the time if it was described. Step sizes do not change the traffic of a round, so their grids count rounds."""
    cost = main_cost(rows)
    if cost != "modelled" and all(_sets_a_step(grid.x) and _sets_a_step(grid.y) for grid in grids):
        return "rounds"
    return cost


def _cells(comparison: Comparison, cost: str) -> dict[Group, Cell]:
    """Return the cell of each row, with its ratio to the best of all methods in its place."""
    column = heat_cells.column_of(comparison, cost)
    places: dict[str, dict[Group, Cell]] = {}
    for row, in_table in zip(comparison.rows, column.cells, strict=True):
        cell = heat_cells.cell_of(row, in_table)
        if _is_unstable(row):
            cell = Cell(UNSTABLE)
        places.setdefault(row.group.where, {})[row.group] = cell
    is_maximized = not comparison.to and comparison.rows[0].best_is_largest
    cells: dict[Group, Cell] = {}
    for place in places.values():
        cells |= dict(zip(place, heat_cells.with_ratios(list(place.values()), is_maximized), strict=True))
    return {group: replace(cell, wins=bool(cell.ratio == 1)) for group, cell in cells.items()}


def _is_unstable(row: Row) -> bool:
    """Whether at least half of the runs failed with the values of their cell."""
    failed = [run.is_unstable for run in row.group.runs if not run.refused]
    return bool(failed) and 2 * sum(failed) >= len(failed)


def _fitted(table: Sequence[Sequence[Cell]], letters: int) -> list[list[Cell]]:
    """Return the cells with texts of at most two lines of so many letters. A number that has no room is left to the color."""

    def fit(cell: Cell) -> Cell:
        lines = heat_cells.fitted(cell.text, letters).splitlines()
        if len(lines) <= 2 and max(map(len, lines)) <= letters:
            return replace(cell, shown="\n".join(lines))
        return replace(cell, shown=CROSS if cell.text == UNSTABLE else "")

    return [list(map(fit, line)) for line in table]


def _name_axes(panel: Axes, grid: Grid, width: float) -> None:
    across = [value_in_words(x) for x in grid.across]
    is_crowded = (1 + max(map(len, across))) * LETTER * len(across) > width - 0.55
    panel.set_xticks(range(len(across)), across, rotation=90 if is_crowded else 0)
    panel.set_yticks(range(len(grid.down)), map(value_in_words, grid.down))
    panel.set_xlabel(for_matplotlib(key_in_words(grid.x)))
    panel.set_ylabel(for_matplotlib(key_in_words(grid.y)))
    panel.set_title(words_above(grid.title, width - 0.55), pad=3)


def _key(grids: Sequence[Grid], tables: Sequence[Sequence[Sequence[Cell]]]) -> list[str]:
    """Return the sentences of the caption that explain the cells."""
    texts = [cell.text for table in tables for line in table for cell in line]
    sentences = ["The best cell of each problem and graph is framed."]
    if any(is_factor(key) for grid in grids for key in (grid.x, grid.y)):
        sentences.append("A factor multiplies the value that the run would otherwise use.")
    if UNSTABLE in texts:
        sentences.append("Red cells are unstable: at least half of their runs diverged, oscillated or had to restart.")
    if any(text.startswith(">") for text in texts):
        sentences.append("In gray cells, the runs ended short of the target.")
    if NOT_RUN in texts or REFUSED in texts:
        sentences.append("White cells were not run.")
    if repeated := medians([len(row.costs) for grid in grids for row in grid.rows.values()]):
        sentences.append(f"Cells are {repeated}.")
    return sentences
