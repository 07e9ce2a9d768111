"""Collect the rows of a text table into typed columns. Settle its decimal mark."""

import re
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np

from decentral.data import captions
from decentral.data.captions import Caption
from decentral.data.spool import Lists
from decentral.data.table_source import Source, TypedTable
from decentral.data.text_blocks import Block, NumberTypes, Row
from decentral.data.typed_table import EXACT, Column, ColumnShelf, Kind, is_marker, is_number
from decentral.errors import DataError
from decentral.state import Array

CHUNK = 1 << 12
"""Cells that are held as strings at a time: few enough for the processor's cache."""
CELL_BYTES = 64
"""The typical memory of a cell as a string."""
THOUSANDS = {mark: re.compile(rf"[-+−]?[1-9]\d{{0,2}}[{mark}]\d{{3}}") for mark in ",."}
"""Numbers whose comma or point may be a thousands separator."""
GROUPED = {
    ",": re.compile(r"[-+−]?[1-9]\d{0,2}([.\s']\d{3})+,\d+"),
    ".": re.compile(r"[-+−]?[1-9]\d{0,2}([,\s']\d{3})+\.\d+"),
}
"""Numbers such as 1.234,5, which show that this is the decimal mark of their column."""
SPACED = re.compile(r"[-+−]?[1-9]\d{0,2}(\s\d{3})+")
"""Whole numbers with spaces between their thousands."""
PADDED = re.compile(r"\n *0\d+ *\n")
"""A line of digits that begins with a zero, as codes do."""

Example = tuple[int, str]
"""A row, and its cell in some column."""


@dataclass(frozen=True)
class Dialect:
    """What the user has said about a text table. Whatever is None is inferred.

    Attributes:
        header: Whether the first row names the columns.
        decimal: The decimal mark.
        comments: Whether a full row that begins with "# " is a comment.
    """

    header: bool | None = None
    decimal: str | None = None
    comments: bool | None = None


class TextSource(Source):
    """Delimited text whose layout is known."""

    dialect: Dialect
    delimiter: str

    @abstractmethod
    def rows(self) -> Iterator[Row]:
        """Yield the rows of samples, with a cell for each column."""

    @abstractmethod
    def blocks(self, size: int, number_types: Callable[[], NumberTypes]) -> Iterator[Block]:
        """Yield these rows, about `size` at a time. A block may hold columns as numbers whose types are known by then."""


def read(source: TextSource, chosen: Sequence[int], categorical: Collection[int]) -> TypedTable:
    """Read these columns, and remove their thousands separators. Raises DataError if the decimal mark is in doubt."""
    table, points = parsed(source, chosen, categorical)
    others = [column for column in chosen if column not in points and column not in categorical]
    if source.dialect.decimal:
        _remove_thousands_separators(table, others, source.dialect.decimal)
    else:
        _remove_evident_separators(table, others)
        _require_clear_marks(table, others, {c: one for c, one in points.items() if one}, source.delimiter)
    return table


def parsed(
    source: TextSource, chosen: Sequence[int], categorical: Collection[int]
) -> tuple[TypedTable, dict[int, Example | None]]:
    """Parse the columns of plain numbers, while the others keep their cells. Also return a number with a point of each."""
    numbers = _NumberColumns({column for column in chosen if column not in categorical}, source.dialect.decimal)
    unread = sorted(set(range(len(source.first))) - set(chosen))
    called: dict[int, Caption] = {}
    lines: list[Array] = []
    texts: Lists[Sequence[str]] = Lists()
    kept: set[int] = set()  # the columns that are text from the first block on
    size = max(64, CHUNK // len(source.first))
    for block in source.blocks(size, numbers.types):
        for column in unread:
            called |= captions.by_row(block.cells[column], numbers.rows)
        numbers.add(block)
        if not lines:
            kept = set(chosen) - numbers.columns
        for column in kept:
            texts.append(column, block.cells[column], CELL_BYTES * len(block.lines))
        lines.append(block.lines)
    if not lines:
        raise DataError(f"{source.path} has a header but no samples: it must hold a line for each sample")

    if late := set(chosen) - numbers.columns - kept:  # a second pass, so that numbers are never kept as strings
        for block in source.blocks(size, numbers.types):
            for column in late:
                texts.append(column, block.cells[column], CELL_BYTES * len(block.lines))
    table = TypedTable(source, ColumnShelf(), np.concatenate(lines), called)
    for column in chosen:
        if column in numbers.columns:
            table.columns[column] = Column(Kind.NUMBERS, numbers.values(column))
        else:
            seen: dict[str, int] = {}
            codes = (seen.setdefault(cell, len(seen)) for chunk in texts.read(column) for cell in chunk)
            by_row = np.fromiter(codes, np.int64)
            table.columns[column] = Column.of_text(list(seen), by_row)
    return table, {column: numbers.points.get(column) for column in sorted(numbers.columns)}


@dataclass
class _NumberColumns:
    """The columns that have had only plain numbers in the first `rows`. `points` has an example of those with a point."""

    columns: set[int]
    decimal: str | None
    rows: int = 0
    points: dict[int, Example] = field(default_factory=dict)
    _pieces: Lists[bytes] = field(default_factory=Lists)

    def types(self) -> NumberTypes:
        """A column needs its spelling as long as its point may separate thousands."""
        if not self.rows:
            return {}
        clear = [column for column in self.columns if not self._is_doubtful(column)]
        return {column: np.float64 if column in self.points else np.int64 for column in clear}

    def _is_doubtful(self, column: int) -> bool:
        return column in self.points and THOUSANDS["."].fullmatch(self.points[column][1]) is not None

    def add(self, block: Block) -> None:
        for column in list(self.columns):
            found = block.numbers[column] if column in block.numbers else self._parse(column, block.cells[column])
            if found is None:
                self.columns.remove(column)
            else:
                self._pieces.append(column, found.tobytes(), found.nbytes)
        self.rows += len(block.lines)

    def _parse(self, column: int, cells: Sequence[str]) -> Array | None:
        """Return the values of plain numbers and note their points, or return None for other cells."""
        joined = "\n".join(("", *cells, ""))
        has_points = "." in joined
        if "_" in joined or PADDED.search(joined) or (has_points and self.decimal == ","):
            return None
        found = _floats(cells)
        if found is not None and has_points and (column not in self.points or self._is_doubtful(column)):
            place, cell = _clearest(".", cells)
            if column not in self.points or not THOUSANDS["."].fullmatch(cell):
                self.points[column] = self.rows + place, cell
        return found

    def values(self, column: int) -> Array:
        found = np.frombuffer(b"".join(self._pieces.read(column)))
        if column not in self.points and (np.abs(found) < EXACT).all() and not (found % 1).any():
            return found.astype(np.int64)
        return found


def _floats(cells: Sequence[str]) -> Array | None:
    """The cells as finite numbers, or None if one is not."""
    try:
        found = np.fromiter(map(float, cells), np.float64, len(cells))
    except ValueError:
        return None
    return found if np.isfinite(found).all() else None


def _clearest(mark: str, cells: Sequence[str]) -> Example:
    """Return a cell with this mark and its place, preferably one in which it cannot separate thousands."""
    marked = [(place, cell.strip()) for place, cell in enumerate(cells) if mark in cell]
    return next((one for one in marked if not THOUSANDS[mark].fullmatch(one[1])), marked[0])


def _remove_thousands_separators(table: TypedTable, positions: list[int], decimal: str) -> None:
    separator = re.compile(rf"[{'.' if decimal == ',' else ','}\s']")
    grouped = re.compile(rf"[-+−]?[1-9]\d{{0,2}}({separator.pattern}\d{{3}})+([{decimal}]\d*)?")
    for position in positions:
        column = table.columns[position]
        values = [separator.sub("", value) if grouped.fullmatch(value) else value for value in column.texts]
        table.columns[position] = column.respelled(values)


def _remove_evident_separators(table: TypedTable, positions: list[int]) -> None:
    for position in positions:
        for mark, pattern in GROUPED.items():
            if any(map(pattern.fullmatch, table.columns[position].texts)):
                _remove_thousands_separators(table, [position], mark)


def respell_numbers(table: TypedTable, categorical: Collection[int]) -> None:
    """Write numbers such as "1 995" or "１０．５" plainly, in the columns where that leaves no other text but a caption."""
    for position, column in table.columns.items():
        if column.kind is not Kind.CELLS or position in categorical:
            continue
        words = (value for value in column.texts if not is_marker(value) and not captions.CAPTION.fullmatch(value))
        if all(is_number(_plain(value)) for value in words):
            table.columns[position] = column.respelled([*map(_plain, column.texts)])


def _plain(value: str) -> str:
    return "".join(value.split()) if SPACED.fullmatch(value) else value.replace("．", ".")


def _require_clear_marks(table: TypedTable, positions: list[int], points: dict[int, Example], delimiter: str) -> None:
    """Raise DataError if the mark in a number such as 1,644 or 1.644 may separate thousands.

    `positions` are the columns that have kept their cells, and `points` has an example for the others.
    """
    marked: dict[str, dict[int, Example]] = {",": {}, ".": points}
    for position in positions:
        column = table.columns[position]
        numerals = [value for value in column.texts if is_number(value)]
        for mark, examples in marked.items():
            if 2 * len(numerals) >= len(column.texts) and any(mark in value for value in numerals):
                _, cell = _clearest(mark, numerals)
                examples[position] = int(np.argmax(column.cells == column.texts.index(cell))), cell
    words = {",": "comma", ".": "point"}
    for mark, other in (",.", ".,"):
        doubtful = [position for position, (_, cell) in marked[mark].items() if THOUSANDS[mark].fullmatch(cell)]
        if not doubtful:
            continue
        has_no_clear_case = len(doubtful) == len(marked[mark])
        if marked[other] or (has_no_clear_case and (mark == "," or delimiter == ";")):
            row, cell = marked[mark][doubtful[0]]
            raise DataError(
                f'{table.source.path}, {table.where(row, doubtful[0])}: the {words[mark]} of "{cell}" may separate '
                f'thousands. If it does, set data.decimal = "{other}". If it is the decimal mark, set data.decimal = "{mark}"'
            )
