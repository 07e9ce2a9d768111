"""The table of a comparison in the terminal."""

import itertools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from decentral.errors import need
from decentral.logs import number
from decentral.report.reading.groups import gap_in_words
from decentral.report.tables.columns import Column, Priority
from decentral.report.tables.comparison import Comparison, Kind, Note, of_rows
from decentral.report.tables.differences import tuned_values
from decentral.report.tables.graph_verdict import graph_verdict
from decentral.report.tables.notes import UNTUNED
from decentral.report.tables.rows import Row, table
from decentral.report.tables.verdict import summary

if TYPE_CHECKING:
    from rich.console import Console

__all__ = ["Row", "number", "show", "summary", "table"]

TUNED_HEADINGS = ("method", "setting", "values")
WIDTH = 80  # of a table in a file or pipe
WIDE = 125  # a terminal of this width has room for all columns and quartiles
NAME_WIDTH = 24  # longer names wrap


def show(
    rows: Sequence[Row],
    to: Mapping[str, float],
    console: Console | None = None,
    first: str = "",
    columns: Sequence[str] = (),
    remarks: bool = True,
) -> None:
    """Print the table, its notes, and the summary.

    Args:
        rows: The result of `table`.
        to: The target of the rows.
        console: Where to print. By default it is standard output, with 80 columns unless that is a terminal.
        first: The cost that the summary starts with, or another column that must not be left out. See `summary`.
        columns: The columns to show. By default they are those that fit.
        remarks: Whether to print the footnotes, the notes and the summary below the table.
    """
    print_comparison(of_rows(rows, to), console, first, columns, remarks)


def print_comparison(
    comparison: Comparison,
    console: Console | None = None,
    first: str = "",
    columns: Sequence[str] = (),
    remarks: bool = True,
) -> None:
    """Print a comparison at a target or at a budget. The other arguments are those of `show`."""
    text = need("rich.text", "the table").Text
    console = console or standard_console()
    console.print(_grid(comparison, console.width, comparison.columns_named(columns), first))
    if not remarks:
        return
    for note in comparison.notes_of(Kind.MARK):
        _print_note(console, note)
    print_differences(comparison, console)
    if values := tuned_values(comparison.rows):
        _print_texts(console, "values chosen for each setting", TUNED_HEADINGS, values)
    for paragraph in graph_verdict(comparison):
        console.print(text(paragraph))
    if verdict := comparison.verdict(first):
        console.print(text(verdict))
    if UNTUNED in comparison.notes:
        _print_note(console, UNTUNED)
    for note in comparison.notes:
        if note.kind not in (Kind.MARK, Kind.SETTING) and note != UNTUNED:
            _print_note(console, note)


def standard_console() -> Console:
    """Return a console for standard output, with 80 columns unless that is a terminal."""
    console: Console = need("rich.console", "the table").Console()
    if not console.is_terminal:
        console.width = WIDTH
    return console


def print_differences(comparison: Comparison, console: Console) -> None:
    """Print the tables of the settings in which the rows differ, and of the step sizes that trials have varied."""
    for title, settings in comparison.settings.items():
        lines = [(name, *cells) for name, cells in settings.lines.items()]
        _print_texts(console, title, ("method", *settings.headings), lines)


def _print_texts(console: Console, title: str, headings: Sequence[str], lines: Sequence[Sequence[str]]) -> None:
    grid = _empty_grid(title, *headings)
    for cells in lines:
        grid.add_row(*map(need("rich.text", "the table").Text, cells))
    console.print(grid)


def _print_note(console: Console, note: Note) -> None:
    emphasized, _ = note.parts
    line = need("rich.text", "the table").Text(note.line)
    line.stylize("bold", 0, len(emphasized))
    console.print(line)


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


def _grid(comparison: Comparison, width: int, named: Sequence[Column], kept: str) -> Any:
    """The table as an object of rich."""
    text = need("rich.text", "the table").Text
    rows, title = comparison.rows, comparison.aim
    if any(len(row.costs) > 1 for row in rows):
        title += "; medians, with quartiles below"
    grid = _empty_grid(title, "method")
    has_room = width >= WIDE or bool(named)
    texts = {column.key: _texts(column, has_room) for column in comparison.columns}
    name_width = max((len(name) for row in rows for name in (row.label, row.group.where)), default=0)
    gaps_differ = len({row.group.gap for row in rows}) > 1
    if gaps_differ:
        name_width = max(name_width, *(len(f"spectral gap {gap_in_words([row.group])}") for row in rows))
    columns = named or _fitting(comparison.columns, texts, width - min(name_width, NAME_WIDTH), kept, width >= WIDE)
    for column in columns:
        grid.add_column(text(column.heading), justify="right", overflow="fold")
    for place, (*together,) in itertools.groupby(enumerate(rows), lambda pair: pair[1].group.where):
        if place:
            grid.add_section()
            grid.add_row(text(place, style="bold"))
            gap, *others = {row.group.gap for _, row in together}  # others: graphs that are told apart by the labels
            if gap and not others and gaps_differ:
                grid.add_row(text(f"spectral gap {gap_in_words(row.group for _, row in together)}", style="dim"))
        for index, row in together:
            grid.add_row(text(row.label), *(text(texts[column.key][index]) for column in columns))
    return grid


def _texts(column: Column, has_room: bool) -> list[str]:
    """The text of each cell. A second line has the quartiles."""
    if has_room or column.keeps_quartiles:
        return [f"{cell.text}\n{cell.quartiles}".rstrip() for cell in column.cells]
    return [cell.text for cell in column.cells]


def _fitting(
    columns: Sequence[Column], texts: Mapping[str, Sequence[str]], room: int, kept: str, wide: bool
) -> list[Column]:
    """The columns that fit into `room` characters. The least important ones go first, but never `kept`."""
    least_important = Priority.WIDE_ONLY if wide else Priority.IF_AMPLE_ROOM
    widths = {
        column.key: 2 + max(len(line) for text in (column.heading, *texts[column.key]) for line in text.splitlines())
        for column in columns
        if column.priority <= least_important or column.key == kept
    }
    by_priority = sorted(columns, key=lambda column: column.priority)
    for column in reversed(by_priority):
        if column.priority > Priority.TERMINAL and column.key != kept and sum(widths.values()) + 2 > room:
            widths.pop(column.key, None)
    return [column for column in columns if column.key in widths]
