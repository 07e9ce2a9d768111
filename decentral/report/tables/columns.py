"""The columns of a comparison. A column that is listed here appears in every view."""

import math
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cache
from typing import Any

import numpy as np

from decentral.logs import byte_text, number, short_number
from decentral.report.reading.runs import BITS, Networks, Run, cost_in_words
from decentral.report.reading.targets import best_value, spent
from decentral.report.tables.order import Bounds
from decentral.report.tables.rows import Row, is_timed, marked_best


class Priority(IntEnum):
    """The smallest view that shows a column. A view that lacks room leaves out the highest numbers first."""

    ALWAYS = 0
    PHONE = 1
    """The page on a phone has it."""
    NARROW_PAPER = 2
    """A paper's table keeps it when it must drop columns to fit."""
    PAPER = 3
    TERMINAL = 4
    """Even a narrow terminal has it, but no table for a paper."""
    IF_ROOM = 5
    IF_AMPLE_ROOM = 6
    WIDE_ONLY = 7
    """The terminal has it only with --wide."""
    IF_NAMED = 8
    """Only --columns shows it."""


COST_HEADINGS = {
    "rounds": ("rounds", "rounds"),
    "gradients": ("gradients\nper agent", "gradients\nper agent"),
    "bytes_per_agent": ("bytes\nper agent", "wire bytes\nper agent"),
    "bytes_per_arc": ("bytes\nper arc", "wire bytes\nper arc"),
    "ideal_bits": ("bits per\nagent, no\nheaders", "bits per agent\nwithout headers"),
    "bits": ("bits per\nagent, with\nheaders", "bits per agent\nwith headers"),
}
"""The heading of a cost in the terminal, and in full. A time is headed by its unit."""
CostsOf = Callable[[Run], Mapping[str, Any]]
Spread = Sequence[float | None]
"""The first quartile, the median and the third quartile. One that depends on a failed run is None."""


@dataclass(frozen=True)
class Cell:
    """The result of a row in one column.

    Attributes:
        value: The median over the runs, or None.
        text: That value as the views print it. Without one, it may be a lower bound such as "> 15.2 kB".
        quartiles: The range of the quartiles as text, or "" if the runs agree.
        is_best: Whether the row wins in its setting.
        bounds: What the runs show about the result, by which it is ranked. None if the row does not compete.
    """

    value: float | None
    text: str
    quartiles: str = ""
    is_best: bool = False
    bounds: Bounds | None = None


@dataclass(frozen=True)
class Column:
    """One quantity of a comparison.

    Attributes:
        key: Its name in --columns, and in the table with a row per run.
        heading: Its short heading, which may have a line break.
        full_heading: Its heading on the page.
        priority: Which views show it by default.
        cells: One for each row of the comparison.
        of_run: Returns its value for one run. Without it, the table with a row per run lacks the column.
        keeps_quartiles: Whether even a narrow terminal shows its quartiles.
        metric: The recorded metric that it shows, or "" for a cost.
    """

    key: str
    heading: str
    full_heading: str
    priority: Priority
    cells: Sequence[Cell]
    of_run: Callable[[Run], float | None] | None = None
    keeps_quartiles: bool = False
    metric: str = ""


def columns_to(rows: Sequence[Row], to: Mapping[str, float], networks: Networks) -> list[Column]:
    """Return the columns of a comparison by the costs to reach a target."""
    costs_of = cache(lambda run: spent(run, to))

    def cost(key: str, priority: Priority) -> Column:
        cells = [replace(_cell_to_target(row, key), is_best=marked_best(rows, row, key)) for row in rows]
        return cost_column(key, priority, cells, costs_of, networks)

    best_priority = Priority.TERMINAL
    if any(not row.reached and not row.refused for row in rows):
        best_priority = Priority.NARROW_PAPER
    times = [cost("modelled", Priority.TERMINAL)]
    if all(networks) or is_timed(run for row in rows for run in row.group.runs):
        times = [cost("modelled", Priority.ALWAYS), ratio_column(rows, Priority.TERMINAL, "modelled")]
    return [
        replace(cost("rounds", Priority.PHONE), keeps_quartiles=True),
        cost("gradients", Priority.PAPER),
        *(cost(key, priority) for key, priority in traffic_priorities(rows, Priority.ALWAYS).items()),
        ratio_column(rows, Priority.IF_ROOM, rows[0].traffic),
        *times,
        cost("seconds", Priority.IF_AMPLE_ROOM),
        best_column(rows, best_priority, lambda run: best_value(run, next(iter(to)))),
    ]


def traffic_priorities(rows: Sequence[Row], main: Priority) -> dict[str, Priority]:
    """Return the priority of each column of traffic. The one by which the rows count it has `main`."""
    others = dict.fromkeys(("bytes_per_agent", "bytes_per_arc"), Priority.WIDE_ONLY)
    return others | dict.fromkeys(BITS, Priority.IF_NAMED) | {rows[0].traffic: main}


def _cell_to_target(row: Row, cost: str) -> Cell:
    """Return the median cost to reach the target, or a bound on it if the median depends on runs that were cut off."""
    bounds = row.bounds(cost)
    cell = replace(cost_cell(row, cost, row.spread[cost]), bounds=bounds)
    if bounds is None or row.has_unknown_costs:
        return cell
    if not bounds.has_value and 0 < bounds.low < math.inf:
        return replace(cell, text=f"> {_cost_text(cost, bounds.low)}")
    if bounds.has_value and bounds.low < bounds.high and row.reached < len(row.costs):
        return replace(cell, text=f"≤ {cell.text}")
    return cell


def _cost_text(cost: str, amount: float) -> str:
    if cost.startswith("bytes"):
        return byte_text(amount)
    if cost in BITS:
        return _bit_text(amount)
    return number(amount)


def _bit_text(*values: float, like: float | None = None) -> str:
    """Like `byte_text`, for bits: "4.56 kbit"."""
    return byte_text(*values, like=like).replace("B", "bit")


def cost_column(key: str, priority: Priority, cells: Sequence[Cell], costs_of: CostsOf, networks: Networks) -> Column:
    words = textwrap.fill(cost_in_words(key, networks), 9)
    heading, full_heading = COST_HEADINGS.get(key, (words, words))
    if key == "bits":  # A table of runs has the same in bytes.
        return Column(key, heading, full_heading, priority, cells)
    return Column(key, heading, full_heading, priority, cells, lambda run: costs_of(run).get(key))


def cost_cell(row: Row, cost: str, spread: Spread) -> Cell:
    low, median, high = spread
    if row.refused or median is None:
        return empty_cell(row)
    if high is None:
        high = np.inf
    if low is None:
        low = median
    text, quartiles = _cost_text(cost, median), f"{short_number(low)}–{short_number(high)}"
    if cost.startswith("bytes"):
        quartiles = byte_text(low, high, like=median)
    elif cost in BITS:
        quartiles = _bit_text(low, high, like=median)
    if low == high:
        return Cell(median, text)
    return Cell(median, text, quartiles)


def ratio_column(rows: Sequence[Row], priority: Priority, cost: str, marks_best: bool = True) -> Column:
    cells = [empty_cell(row) for row in rows]
    for k, row in enumerate(rows):
        if ratio := row.ratios.get(cost):
            cells[k] = Cell(ratio, f"{ratio:.3g}", is_best=marks_best and marked_best(rows, row, cost))
    if cost == "modelled":
        return Column("time_ratio", "time\nratio", "time relative\nto the best", priority, cells)
    unit = "bits" if cost in BITS else "bytes"
    return Column("ratio", f"{unit}\nratio", f"{unit} relative\nto the best", priority, cells)


def best_column(rows: Sequence[Row], priority: Priority, of_run: Callable[[Run], float | None]) -> Column:
    cells = []
    for row in rows:
        if row.best is None or row.best_is_largest:  # Scores such as accuracies differ in their third digit.
            cells.append(Cell(row.best, number(row.best)))
        else:
            cells.append(Cell(row.best, f"{row.best:.1e}"))
    return Column("best", "best", "best\nvalue", priority, cells, of_run)


def empty_cell(row: Row) -> Cell:
    if row.refused:
        return Cell(None, "n/a")
    return Cell(None, "-")
