"""The table of a comparison in the terminal, and the text of its cells."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.logs import byte_text, short_number
from decentral.report.extras import need
from decentral.report.notes import cautions, footnotes, sentences, tuned_values, untold
from decentral.report.rows import SORTS, Row, table
from decentral.report.runs import maximized
from decentral.report.targets import target_text
from decentral.report.uneven import uneven
from decentral.report.verdict import summary

if TYPE_CHECKING:
    from rich.console import Console

__all__ = ["SORTS", "Row", "byte_text", "number", "show", "summary", "table"]

HEADINGS = {
    "rounds": "rounds", "gradients": "gradients\nper agent", "bytes_per_agent": "bytes\nper agent",
    "bytes_per_arc": "bytes\nper arc", "ratio": "bytes\nratio", "modelled": "modelled\ntime", "seconds": "seconds",
}  # fmt: skip
COLUMNS = HEADINGS | {"best": "best"}
"""The heading of each column that a table can have."""
TUNED_HEADINGS = ("method", "setting", "values")
WIDTH = 80  # of a table in a file or pipe
WIDE = 125  # a terminal of this width has room for bytes per arc and for all quartiles
NAME_WIDTH = 24  # longer names wrap


def chosen_columns(names: Sequence[str]) -> list[str]:
    """Return the keys of `COLUMNS` for these names, where "bytes" is bytes per agent. Raise ConfigError for an unknown name."""
    for name in names:
        if name not in (*COLUMNS, "bytes"):
            raise ConfigError(unknown("column", name, [*COLUMNS, "bytes"]))
    return list(dict.fromkeys("bytes_per_agent" if name == "bytes" else name for name in names))


def cells_of(row: Row) -> dict[str, str]:
    """The text of each of the `COLUMNS`. A second line has the quartiles."""
    return dict(zip(COLUMNS, [*row_cells(row), best_text(row)], strict=True))


def best_text(row: Row) -> str:
    if row.best_is_largest:  # Scores such as accuracies differ in their third digit.
        return number(row.best)
    return scientific(row.best)


def cell_value(row: Row, column: str) -> float | None:
    """Return the number in one of the `COLUMNS`, or None if the row has none."""
    if column == "ratio":
        return row.ratio
    return row.best if column == "best" else row.median(column)


def show(
    rows: Sequence[Row],
    to: Mapping[str, float],
    console: Console | None = None,
    first: str = "bytes",
    columns: Sequence[str] = (),
    remarks: bool = True,
) -> None:
    """Print the table, its notes, and the summary.

    Args:
        rows: The result of `table`.
        to: The target of the rows.
        console: Where to print. By default it is standard output, with 80 columns unless that is a terminal.
        first: The cost that the summary starts with, or another column that must not be left out.
        columns: The columns to show. By default they are those that fit.
        remarks: Whether to print the footnotes, the notes and the summary below the table.
    """
    text = need("rich.text", "the table").Text
    if console is None:
        console = need("rich.console", "the table").Console()
        if not console.is_terminal:
            console.width = WIDTH
    console.print(_grid(rows, to, console.width, chosen_columns(columns), first))
    if not remarks:
        return
    if values := tuned_values(rows):
        grid = _empty_grid("values chosen for each setting", *TUNED_HEADINGS)
        for cells in values:
            grid.add_row(*map(text, cells))
        console.print(grid)
    for line in footnotes([row.group for row in rows]):
        console.print(text(line))
    notes = [*untold(rows), *(note.parts for note in sentences(rows, to))]
    notes += [("Note:", caution) for caution in cautions(rows)]
    for label, note in notes:
        console.print(text.assemble((label, "bold"), f" {note}"), soft_wrap="--set" in note)  # options are copied
    if verdict := summary(rows, to, first):
        console.print(text(verdict))
    for reason in uneven([row.group for row in rows], to):
        console.print(text.assemble(("Uneven:", "bold"), f" {reason}."))


def _empty_grid(title: str, *headings: str) -> Any:
    """A table of rich with these left-aligned columns."""
    grid = need("rich.table", "the table").Table(
        box=need("rich.box", "the table").SIMPLE_HEAD,
        padding=(0, 0, 0, 1),
        pad_edge=False,
        title=need("rich.text", "the table").Text(title),
        title_justify="left",
        title_style="bold",
    )
    for heading in headings:
        grid.add_column(heading, overflow="fold")
    return grid


def _grid(rows: Sequence[Row], to: Mapping[str, float], width: int, columns: Sequence[str], kept: str) -> Any:
    """The table as an object of rich."""
    text = need("rich.text", "the table").Text
    title = f"to reach {target_text(to, maximized(row.group.middle for row in rows))}"
    if any(len(row.costs) > 1 for row in rows):
        title += "; medians, with quartiles below"
    grid = _empty_grid(title, "method")
    cells = [cells_of(row) for row in rows]
    if width < WIDE and not columns:
        cells = [
            {key: cell if key == "rounds" else cell.partition("\n")[0] for key, cell in texts.items()}
            for texts in cells
        ]
    name_width = max((len(name) for row in rows for name in (row.label, row.group.where)), default=0)
    gaps_differ = len({row.group.gap for row in rows}) > 1
    if gaps_differ:
        name_width = max(name_width, len("spectral gap 0.001"))
    columns = columns or _fitting(cells, width - min(name_width, NAME_WIDTH), kept, width >= WIDE)
    for column in columns:
        grid.add_column(COLUMNS[column], justify="right", overflow="fold")
    for place, (*together,) in itertools.groupby(zip(rows, cells, strict=True), lambda pair: pair[0].group.where):
        if place:
            grid.add_section()
            grid.add_row(text(place, style="bold"))
            gap, *others = {row.group.gap for row, _ in together}  # others: graphs that are told apart by the labels
            if gap and not others and gaps_differ:
                grid.add_row(text(f"spectral gap {gap:.2g}", style="dim"))
        for row, texts in together:
            grid.add_row(text(row.label), *(text(texts[column]) for column in columns))
    return grid


def _fitting(cells: Sequence[Mapping[str, str]], room: int, kept: str, wide: bool) -> list[str]:
    """The columns that fit into `room` characters. The least important ones go first, but never `kept`."""
    widths = {
        column: 2 + max(len(line) for own in (COLUMNS, *cells) for line in own[column].splitlines())
        for column in COLUMNS
        if wide or column != "bytes_per_arc" or column == kept
    }
    for column in ("bytes_per_arc", "seconds", "ratio"):
        if column != kept and sum(widths.values()) + 2 > room:
            widths.pop(column, None)
    return list(widths)


def row_cells(row: Row) -> list[str]:
    """Format the costs of a row in the order of `HEADINGS`. If its runs differ, a cell has the quartiles in a second line."""
    if row.refused:
        return ["n/a"] * len(HEADINGS)
    cells = []
    for cost in HEADINGS:
        if cost == "ratio":
            cells.append("-" if row.ratio is None else f"{row.ratio:.3g}")
            continue
        low, median, high = row.spread[cost]
        cell = byte_text(median) if cost.startswith("bytes") else number(median)
        if median is not None and low is not None and low != high:
            high = np.inf if high is None else high
            span = (
                byte_text(low, high, like=median)
                if cost.startswith("bytes")
                else f"{short_number(low)}–{short_number(high)}"
            )
            cell += f"\n{span}"
        cells.append(cell)
    return cells


def number(value: float | None) -> str:
    """Four significant digits, thousands separated; "-" for None."""
    if value is None or not np.isfinite(value):
        return "-"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def scientific(value: float | None) -> str:
    """Two significant digits; "-" for None."""
    return "-" if value is None else f"{value:.1e}"
