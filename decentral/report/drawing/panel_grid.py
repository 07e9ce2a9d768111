"""Arrange the panels of a figure. If two keys vary, one runs along the rows and the other along the columns."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from decentral.report.drawing.figures import PAGE

Grid = list[list[int | None]]
"""The index of each panel's setting, row by row. None leaves a panel empty."""
PANELS = 12  # of a figure
MOST_COLUMNS = 4
NARROWEST = 1.5  # inches for a panel
MOST_CELLS = 1.5
"""Two keys form a grid if it has at most so many cells for each setting."""


def arranged(settings: Sequence[Mapping[str, Any]], width: float = PAGE) -> Grid:
    """Return the grid of a figure of this width in inches. At any width, it leaves out the same settings beyond `PANELS`."""
    if crossed := _crossed(settings):
        rows = _spread(crossed, MOST_COLUMNS - 1)
        columns = _spread(_transposed(rows), PANELS // len(rows))
        if len(columns) > min(MOST_COLUMNS, width / NARROWEST):
            return columns
        return _transposed(columns)
    shown = _spread(range(len(settings)), PANELS)
    count = {1: 1, 2: 2, 4: 2}.get(len(shown), 3)
    if width < NARROWEST * count:  # Three panels would leave a gap in two columns.
        count = 1 if len(shown) in (1, 3) else 2
    return [[*row, *[None] * (count - len(row))] for row in itertools.batched(shown, count, strict=False)]


def indices(grid: Grid) -> list[int]:
    """Return the settings that have a panel."""
    return [index for row in grid for index in row if index is not None]


def in_use(panels: Any, grid: Grid) -> list[Any]:
    """Return the axes or subfigures of the `indices`, from an array with the shape of the grid. Hide the others."""
    for panel, index in zip(panels.flat, itertools.chain(*grid), strict=True):
        panel.set_visible(index is not None)
    return [panel for panel in panels.flat if panel.get_visible()]


def _crossed(settings: Sequence[Mapping[str, Any]]) -> Grid:
    """Return the fullest grid of one key against the others, with no more rows than columns, or [] if there is none."""
    keys = dict.fromkeys(key for setting in settings for key in setting)
    values = {key: [repr(setting.get(key)) for setting in settings] for key in keys}
    grids = []
    for own in values.values():
        # A key that follows this one, as a size may follow the topology, stays with it.
        free = [other for other in values.values() if len(set(zip(own, other, strict=True))) > len(set(own))]
        rest = list(zip(*free, strict=True))
        cells = {pair: index for index, pair in enumerate(zip(rest, own, strict=False))}
        grid = [[cells.get((row, column)) for column in dict.fromkeys(own)] for row in dict.fromkeys(rest)]
        if len(grid) > 1 and len(grid[0]) > 1 and _size(grid) <= MOST_CELLS * len(settings):
            grids.append(grid if len(grid) <= len(grid[0]) else _transposed(grid))
    return min(grids, key=_size, default=[])


def _size(grid: Grid) -> int:
    return len(grid) * len(grid[0])


def _transposed(grid: Grid) -> Grid:
    return [list(line) for line in zip(*grid, strict=True)]


def _spread[T](items: Sequence[T], most: int) -> list[T]:
    """Return at most so many of the items, evenly spaced."""
    count = min(len(items), most)
    return [items[k * len(items) // count] for k in range(count)]
