"""Infer the layout of a delimited text file: its delimiter, title rows, header and comments."""

import csv
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import batched, chain, islice
from pathlib import Path

from decentral import text_files
from decentral.data import doubts, text_columns
from decentral.data.table_source import TypedTable, folded
from decentral.data.text_blocks import Block, Line, NumberTypes, Row, regular_block
from decentral.data.text_columns import Dialect, TextSource
from decentral.data.typed_table import as_float, is_number, spelled
from decentral.errors import DataError

DELIMITERS = "\t;|,"
"""In the order of preference: commas also occur within numbers. Spaces are the last resort."""
SAMPLE = 200
"""Rows from which the layout is inferred."""
LONGEST_LINE = 1 << 27


def lines(path: Path, encoding: str | None = None) -> Iterator[str]:
    """Yield the lines of a text file. Raises DataError if it is not text in this encoding."""
    with text_files.open_text(path, encoding, "data.encoding") as text:
        for number, line in enumerate(iter(partial(text.readline, LONGEST_LINE + 1), ""), 1):
            if len(line) > LONGEST_LINE:
                raise DataError(f"{path}, line {number}: it is longer than the limit of {LONGEST_LINE:,} characters")
            if "\0" in line:
                raise DataError(
                    f"{path}, line {number}: it has a NUL byte: save it as UTF-8 text, or set data.encoding"
                )
            yield line.lstrip("\ufeff")  # joined files have several byte-order marks


class Table(TextSource):
    """Delimited text in which every row has as many cells as the first.

    Args:
        lines: A function that returns the lines of the text, from the start on each call.
        names: The columns that the configuration gives by name, the label first. They help to find the header.
    """

    row_word = "line"
    _first_comment = 0

    def __init__(
        self, path: Path, lines: Callable[[], Iterator[str]], names: list[str], dialect: Dialect, notes: list[str]
    ):
        self.path, self.lines, self.dialect, self.notes = path, lines, dialect, notes
        csv.field_size_limit(max(csv.field_size_limit(), LONGEST_LINE))
        header = dialect.header
        self.delimiter = self._delimiter([*map(folded, names)])
        sample = list(islice(self._records(), SAMPLE))
        if not sample:
            raise DataError(f"{path} is empty")
        if header is not False:
            self._align_row_names(sample, names, bool(header or names))
        start = self._start(sample, names)
        self.line, self.first = sample[start][0], [cell.strip() for cell in sample[start][1]]
        if titles := [cells for _, cells in sample[:start] if not re.match("#|sep=", cells[0].lstrip())]:
            self.note(f'the table begins in line {self.line}; the text above it is ignored: "{titles[0][0][:40]}"')
        self.header = (bool(names) or self._has_header(self._below(sample))) if header is None else header
        if self.header and self.first[0] not in names:  # numpy.savetxt writes the header as a comment
            self.first[0] = self.first[0].removeprefix("# ")
            if self.first[0][1:] in names and self.first[0].startswith("#"):
                self.first[0] = self.first[0][1:]
        for number, cells in [] if self.header else sample[:start]:
            if cells[0].startswith("# "):
                self._is_comment(number, cells)

    def read(self, chosen: Sequence[int], categorical: Collection[int] = ()) -> TypedTable:
        return text_columns.read(self, chosen, categorical)

    def _below(self, sample: Iterable[Row]) -> list[list[str]]:
        """Return the full rows of a sample below the table's first."""
        rows = (cells for number, cells in sample if number > self.line and len(cells) == len(self.first))
        return [[cell.strip() for cell in cells] for cells in rows]

    @cached_property
    def _numeric(self) -> list[int]:
        columns = zip(*self._below(islice(self._records(), SAMPLE)), strict=True)
        return [c for c, cells in enumerate(columns) if _has_numbers(cells)]

    def _delimiter(self, names: list[str]) -> str:
        """Infer the delimiter. Prefer one that yields a cell in `names`, then one that gives most lines the same width."""
        sample = [*islice((line for line in self.lines() if line.strip()), SAMPLE)]
        if sample and (declared := re.match(r'"?sep=(.)', sample[0])):
            return declared[1]
        scores = {}
        for delimiter in DELIMITERS:
            rows = []
            with suppress(csv.Error):
                rows = [_split(line, delimiter) for line in sample]
            widths = Counter(len(cells) for cells in rows if len(cells) > 1 and not cells[0].startswith("#"))
            named = any(folded(cell) in names for cells in rows if len(cells) > 1 for cell in cells)
            scores[delimiter] = named, max(widths.values(), default=0)
        best = max(scores, key=scores.__getitem__)
        plain = [line for line in sample if not line.startswith("#")]
        spaced = sum(len(line.split()) > 1 for line in plain)
        return " " if not scores[best][0] and spaced > 2 * scores[best][1] else best

    def _records(self) -> Iterator[Row]:
        """All rows that are not blank."""
        return self._records_in(enumerate(self.lines(), 1))

    def _records_in(self, lines: Iterator[Line], following: Iterable[Line] = ()) -> Iterator[Row]:
        """The rows that begin in `lines` and are not blank. A quoted cell may span lines, also the `following` ones."""
        for number, line in lines:
            try:
                cells = _split(line, self.delimiter)
                if '"' in line and cells[-1].endswith("\n") and not line.lstrip().startswith("#"):
                    rest = _continued(line, chain(lines, following))
                    cells = next(csv.reader(rest, delimiter=self.delimiter, skipinitialspace=True, strict=True))
            except csv.Error as error:
                raise DataError(
                    f'{self.path}, line {number}: a quote (") opens a cell and does not close it ({error}): '
                    "close it, or remove it"
                ) from None
            if any(map(str.strip, cells)):
                yield number, cells

    def _align_row_names(self, sample: list[Row], names: list[str], needs_header: bool) -> None:
        """Insert the empty cell that R's write.table and a printed data frame leave out above the names of the rows."""
        plain = [row for row in sample if not row[1][0].startswith("#")]
        start = max((i for i, (_, cells) in enumerate(plain) if len(cells) != len(plain[-1][1])), default=None)
        if start is None:
            return
        number, top = plain[start]
        below = [cells for _, cells in plain[start + 1 :]]
        labels = [cells[0].strip() for cells in below]
        if len(top) + 1 != len(below[0]) or len(set(labels)) < len(labels) or not any(c[-1].strip() for c in below):
            return
        quoted = all(line.startswith('"') for line in islice(self.lines(), number - 1, number + 1))
        counting = any(labels == [str(first + i) for i in range(len(labels))] for first in (0, 1))
        label = (names or ["label"])[0]
        is_header = label in map(str.strip, top) or (quoted and len(top) > 1 and not any(map(is_number, top)))
        if is_header and any(map(is_number, below[0])) and (quoted or counting or not any(map(is_number, labels))):
            if not needs_header and self._is_preamble(top, len(below[0]), len(below[0])):
                # The line may be a title, and stored runs have the first column among their features.
                self.note(f"if line {number} names the columns and column 0 the rows, set data.header = true")
                return
            self.note(f"line {number} has one cell less than the rows, whose first cells are read as their names")
            top.insert(0, "")

    def _start(self, sample: list[Row], names: list[str]) -> int:
        """The position of the table's first row, below titles and comments."""
        rows = [[cell.strip() for cell in cells] for _, cells in sample]
        plain = [cells for cells in rows if not cells[0].startswith("#")] or rows
        width = Counter(map(len, plain)).most_common(1)[0][0]
        filled = max(sum(map(bool, cells)) for cells in plain if len(cells) == width)
        numeric = (i for i, cells in enumerate(rows) if len(cells) == width and 2 * sum(map(is_number, cells)) > filled)
        above = rows[: next(numeric, len(rows)) + 1]  # a name further down is a value
        named = self._rows_with_name(above, names[0], width) if names else []
        if named:
            full = [i for i in named if len(rows[i]) == width and 2 * sum(map(bool, rows[i])) > filled]
            return next((i for i in full if not rows[i][0].startswith("# ")), (full or named)[0])
        for i, cells in enumerate(rows):
            if not self._is_preamble(cells, width, filled):
                return i
        return 0

    def _rows_with_name(self, rows: list[list[str]], name: str, width: int) -> list[int]:
        """Return the rows that have this name of a column, or else the full ones that have it in another case."""
        alike = [i for i, cells in enumerate(rows) if len(cells) == width and folded(name) in map(folded, cells)]
        return rows_with(rows, name) or alike

    def _is_preamble(self, cells: list[str], width: int, filled: int) -> bool:
        """Return whether a row is a comment, a line "sep=" or a title.

        Args:
            width: The number of cells that most rows have.
            filled: The largest number of cells that are not empty in such a row.
        """
        first = cells[0]
        other_width = len(cells) != width
        if first.startswith("sep=") or (first.startswith("#") and other_width):
            return True
        if first.startswith("# "):
            return self.dialect.comments is not False
        if is_number(first):
            return False
        if self.delimiter == " " and other_width:
            return True
        count = sum(map(bool, cells))
        few_cells = count == 1 or (count == 2 and (filled > 3 or len(cells) < width))
        return first != "" and count < filled and few_cells

    def _has_header(self, below: list[list[str]]) -> bool:
        """Infer whether the first row names the columns, and warn where that is in doubt."""
        first, shown = self.first, self.delimiter.join(self.first)[:40]
        columns = [*zip(*(cells for cells in below if cells != first), strict=True)] or [()] * len(first)
        recurs = [cell in column for cell, column in zip(first, columns, strict=True)]
        sample = f'line {self.line}, "{shown}", is read as a sample; if it names the columns, set data.header = true'
        header = f'line {self.line}, "{shown}", is read as the header; if it is a sample, set data.header = false'
        if not any(map(is_number, first)):
            if 2 * sum(recurs) > len(first):
                self.note(sample)
                return False
            if not any(is_number(cell) for column in columns for cell in column):
                self.note(header)
            return True
        counted = first[1:] if not first[0] else first  # pandas leaves its index without a name
        if len(first) > 1 and counted == [str(i) for i in range(len(counted))]:
            if not first[0] or not all(cell.lstrip("-").isdecimal() for column in columns for cell in column):
                self.note(header)
                return True
            self.note(sample)
        elif first == [str(i + 1) for i in range(max(3, len(first)))] or _looks_like_names(first, columns):
            self.note(sample)
        return False

    def index(self) -> set[int]:
        """An unnamed column without values is only a margin."""
        unnamed = super().index()
        sample = [cells for _, cells in islice(self.rows(), SAMPLE)] if unnamed else []
        return {c for c in unnamed if any(cells[c].strip() for cells in sample)}

    def _is_comment(self, number: int, cells: list[str]) -> bool:
        """Whether a line that begins with "#" is a comment. Raises DataError if it could as well be a sample."""
        if len(cells) != len(self.first):
            return True
        if not cells[0].lstrip().startswith("# "):
            return False
        if self.dialect.comments is not None:
            return self.dialect.comments
        is_prose = bool(self._numeric) and not any(is_number(cells[c]) for c in self._numeric)
        if 0 in self._numeric or is_prose:
            return True
        raise DataError(
            f'{self.path}, line {number}: it begins with "#" like a comment, and has a cell for each column like a '
            "sample. Set data.comments = true to leave out such lines, or data.comments = false to read them"
        )

    def rows(self) -> Iterator[Row]:
        return self._samples(self._records())

    def blocks(self, size: int, number_types: Callable[[], NumberTypes]) -> Iterator[Block]:
        lines = enumerate(self.lines(), 1)
        for some in batched(lines, size, strict=False):
            if block := self._regular_block(some, number_types()) or self._block_by_rows(some, lines):
                yield block

    def _block_by_rows(self, lines: Sequence[Line], following: Iterator[Line]) -> Block | None:
        rows = list(self._samples(self._records_in(iter(lines), following)))
        return Block.of_rows(rows) if rows else None

    def _regular_block(self, lines: Sequence[Line], types: NumberTypes) -> Block | None:
        """Return the block of lines that are certain to be a sample each. Their numbers tell them from a repeated header."""
        first_number, first_line = lines[0]
        if not types or self.delimiter == " " or first_number <= self.line or not first_line.strip():
            return None
        if self.header and all(is_number(self.first[column]) for column in types):
            return None
        _, last_line = lines[-1]
        if _split(last_line, self.delimiter)[-1].endswith("\n"):
            return None
        return regular_block(lines, self.delimiter, len(self.first), types)

    def _samples(self, records: Iterable[Row]) -> Iterator[Row]:
        """Yield the records that are samples, with a cell for each column."""
        width = len(self.first)
        words = self.header and not all(is_number(name) for name in self.first if name)
        for number, cells in records:
            if number < self.line + self.header:
                continue
            start = cells[0].strip()
            if start.startswith("#"):
                if not any(map(str.strip, cells[1:])):
                    continue
                if self._is_comment(number, cells):
                    first = self._first_comment = self._first_comment or number
                    self.note(f'line {first} begins with "#" and is left out as a comment, as are later lines like it')
                    continue
            if len(cells) != width:
                if any(map(str.strip, cells[width:])) or any(self.first[len(cells) :]):
                    quote = ". Quote cells that contain the delimiter" if len(cells) > width else ""
                    raise DataError(
                        f"{self.path}, line {number}: it has {len(cells)} cells, the first line has {width}: "
                        f"give one for each column{quote}"
                    )
                cells = (cells + [""] * width)[:width]
            if words and start == self.first[0] and [cell.strip() for cell in cells] == self.first:
                self.note("the header is repeated further down, where it is left out")
                continue
            yield number, cells


class Sheet(Table):
    """A sheet of a workbook, whose layout is inferred like that of a text file."""

    def __init__(self, path: Path, cells: list[list[object]], names: list[str], dialect: Dialect, notes: list[str]):
        self._cells = [[_written(cell, dialect.decimal) for cell in row] for row in cells]
        super().__init__(path, lambda: iter(()), names, dialect, notes)

    def _delimiter(self, names: list[str]) -> str:
        return ","

    def _records(self) -> Iterator[Row]:
        return ((number, cells) for number, cells in enumerate(self._cells, 1) if any(map(str.strip, cells)))

    def blocks(self, size: int, number_types: Callable[[], NumberTypes]) -> Iterator[Block]:
        return map(Block.of_rows, batched(self.rows(), size, strict=False))


def rows_with(rows: list[list[str]], name: str) -> list[int]:
    return [i for i, cells in enumerate(rows) if name in (*cells, cells[0].lstrip("# "))]


def _written(cell: object, decimal: str | None) -> str:
    """Write a cell of a workbook. A number gets the decimal mark of those that the sheet has as text."""
    return spelled(cell).replace(".", decimal) if decimal and isinstance(cell, float) else spelled(cell)


def _has_numbers(cells: Sequence[str]) -> bool:
    """Whether most cells of a column are numbers, not counting those that begin with "#"."""
    plain = [cell for cell in cells if not cell.startswith("#")]
    return 2 * sum(map(is_number, plain)) > len(plain)


def _looks_like_names(first: list[str], columns: list[tuple[str, ...]]) -> bool:
    """Return whether a first row that has numbers may name its columns nevertheless."""
    for cell, column in zip(first, columns, strict=True):
        if not is_number(cell) and cell not in column and 2 * len({*column}) <= len(column):
            return True
    numeric = [c for c, cell in enumerate(first) if is_number(cell)]
    below = [[as_float(cell) for cell in columns[c] if is_number(cell)] for c in numeric]
    return doubts.are_names([as_float(first[c]) for c in numeric], below)


def _split(line: str, delimiter: str) -> list[str]:
    """The cells of one line. The last ends with a line break only if its quote is still open."""
    if '"' in line:
        line = line.strip() if delimiter == " " else line.rstrip("\n")
        return next(csv.reader([line + "\n"], delimiter=delimiter, skipinitialspace=True))
    return (line.split() or [""]) if delimiter == " " else line.rstrip("\n").split(delimiter)


def _continued(line: str, lines: Iterator[Line]) -> Iterator[str]:
    yield line
    for _, following in lines:
        yield following
