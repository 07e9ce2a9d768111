"""Infer the layout of a delimited text file: its delimiter, title rows, header and comments."""

from __future__ import annotations

import csv
import json
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from decentral.data import doubts
from decentral.data.frames import Frame
from decentral.errors import DataError, listed_with_last, nearest, unknown

DELIMITERS = "\t;|,"
"""In the order of preference: commas also occur within numbers. Spaces are the last resort."""
SAMPLE = 200
"""Rows from which the layout is inferred."""
NUMBER = re.compile(r"[-+−]?(\d+[.,]?\d*|[.,]\d+)([eE][-+]?\d+)?")
UNNAMED = re.compile(r"|Unnamed: \d+(\.\d+)*|__index_level_\d+__|\.\.\.1")
"""The names that pandas, Arrow and R give to an index that has none."""
TOTALS = ("total", "totals", "grand total", "sum", "summe", "gesamt", "totale", "average", "mean")

Row = tuple[int, list[str]]
"""The number of the line on which a row begins, and its cells."""


def is_number(cell: str) -> bool:
    """Whether a cell is a number, with a decimal point or a decimal comma."""
    return NUMBER.fullmatch(cell.strip()) is not None


def as_float(cell: str) -> float:
    """Return the value of a cell for which `is_number` holds."""
    return float(cell.replace(",", ".").replace("−", "-"))


def as_list(columns: list[str | int] | str | int | None) -> list[str | int]:
    if columns is None:
        return []
    return columns if isinstance(columns, list) else [columns]


def folded(name: str) -> str:
    """The name of a column without differences of case and Unicode form."""
    return unicodedata.normalize("NFKC", name).casefold()


class Table:
    """Delimited text in which every row has as many cells as the first. Its methods raise DataError.

    Args:
        lines: A function that returns the lines of the text, from the start on each call.
        names: The columns that the configuration gives by name, the label first. They help to find the header.
        header: Whether the first row names the columns, or None to infer it.
        notes: The list to which warnings are appended.
        frame: The metadata of a Parquet file or spreadsheet.
    """

    is_site = False
    """Whether this is the table of one agent in a run in which each agent has its own."""
    row_word = "line"
    """What messages call the place of a row."""

    def __init__(
        self,
        path: Path,
        lines: Callable[[], Iterator[str]],
        names: list[str],
        header: bool | None,
        notes: list[str],
        frame: Frame | None = None,
    ):
        self.path, self.lines, self.notes = path, lines, notes
        self.frame = frame or Frame()
        self.delimiter = "," if frame else self._delimiter(names)
        sample = list(islice(self._records(), SAMPLE))
        if not sample:
            raise DataError(f"{path} is empty")
        if header is not False:
            self._align_row_names(sample, names, bool(header or names))
        start = self._start(sample, names)
        self.line, self.first = sample[start][0], [cell.strip() for cell in sample[start][1]]
        if titles := [cells for _, cells in sample[:start] if not re.match("#|sep=", cells[0].lstrip())]:
            self.note(f'the table begins in line {self.line}; the text above it is ignored: "{titles[0][0][:40]}"')
        below = [[cell.strip() for cell in cells] for _, cells in sample[start + 1 :] if len(cells) == len(self.first)]
        self.header = (bool(names) or self._has_header(below)) if header is None else header
        if self.header and self.first[0] not in names:  # numpy.savetxt writes the header as a comment
            self.first[0] = self.first[0].removeprefix("# ")
            if self.first[0][1:] in names and self.first[0].startswith("#"):
                self.first[0] = self.first[0][1:]

    def note(self, text: str) -> None:
        if (note := f"{self.path}: {text}") not in self.notes:
            self.notes.append(note)

    def respell(self, names: list[str]) -> None:
        """Give each of these names to the one column that differs from it only in case or Unicode form."""
        for name in (name for name in names if self.header and name not in self.first):
            alike = [c for c, own in enumerate(self.first) if folded(own) == folded(name) and own not in names]
            if len(alike) == 1:
                self.note(f'column "{self.first[alike[0]]}" is read as "{name}"')
                self.first[alike[0]] = name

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
            named = any(cell.strip() in names for cells in rows if len(cells) > 1 for cell in cells)
            scores[delimiter] = named, max(widths.values(), default=0)
        best = max(scores, key=scores.__getitem__)
        plain = [line for line in sample if not line.startswith("#")]
        spaced = sum(len(line.split()) > 1 for line in plain)
        return " " if not scores[best][0] and spaced > 2 * scores[best][1] else best

    def _records(self) -> Iterator[Row]:
        """All rows that are not blank. A quoted cell may span lines."""
        lines = enumerate(self.lines(), 1)
        for number, line in lines:
            try:
                cells = _split(line, self.delimiter)
                if '"' in line and cells[-1].endswith("\n") and not line.lstrip().startswith("#"):
                    rest = _continued(line, lines)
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
        numeric = [len(cells) == width and 2 * sum(map(is_number, cells)) > filled for cells in rows]
        above = rows[: [*numeric, True].index(True) + 1]  # a name further down is a value
        named = [i for i, cells in enumerate(above) if names and names[0] in (*cells, cells[0].lstrip("# "))]
        if named:
            full = [i for i in named if len(rows[i]) == width and 2 * sum(map(bool, rows[i])) > filled]
            return next((i for i in full if not rows[i][0].startswith("# ")), (full or named)[0])
        for i, cells in enumerate(rows):
            if not self._is_preamble(cells, width, filled):
                return i
        return 0

    def _is_preamble(self, cells: list[str], width: int, filled: int) -> bool:
        """Return whether a row is a comment, a line "sep=" or a title.

        Args:
            width: The number of cells that most rows have.
            filled: The largest number of cells that are not empty in such a row.
        """
        first = cells[0]
        other_width = len(cells) != width
        if first.startswith(("# ", "sep=")) or (first.startswith("#") and other_width):
            return True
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
        """Return the columns that hold a data frame's index: those that the file declares, and unnamed leading ones."""
        if not self.header:
            return set()
        named = [c for c, name in enumerate(self.first) if not UNNAMED.fullmatch(name)]
        if not named:
            return set()
        unnamed = [c for c, name in enumerate(self.first) if c < named[0] or name.startswith("__index_level_")]
        sample = [cells for _, cells in islice(self.rows(), SAMPLE)] if unnamed else []
        return {*self.frame.index, *(c for c in unnamed if any(cells[c].strip() for cells in sample))}

    def rows(self) -> Iterator[Row]:
        """The rows of samples, with a cell for each column."""
        width = len(self.first)
        words = self.header and not all(is_number(name) for name in self.first if name)
        last: Row | None = None
        commented = False
        for number, cells in self._records():
            if number < self.line + self.header:
                continue
            start = cells[0].strip()
            if start.startswith("#"):
                if not any(map(str.strip, cells[1:])):
                    continue
                if len(cells) != width or start.startswith("# "):
                    if not commented:
                        self.note(
                            f'line {number} begins with "#" and is left out as a comment, as are later lines like it'
                        )
                    commented = True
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
            last = number, cells
            yield last
        if last is None:
            raise DataError(f"{self.path} has a header but no samples: it must hold a line for each sample")
        if (word := next(filter(None, map(str.strip, last[1])))).lower().rstrip(":") in TOTALS:
            self.note(f'the last row, line {last[0]}, begins with "{word}": remove it unless it is a sample')

    def number(self, column: Any, key: str) -> int:
        """Return the index of a column that is given by name or number. Error messages name data.`key`."""
        if isinstance(column, str):
            if column not in self.first or not self.header:
                message = unknown("column", column, self.first if self.header else [])
                if any(map(is_number, self.first)):
                    message += ". The first line must have the names of the columns"
                raise DataError(f"{self.path}: {message}")
            if self.first.count(column) > 1:
                raise DataError(
                    f'{self.path}: {self.first.count(column)} columns are named "{column}": give the number of one'
                )
            return self.first.index(column)
        if isinstance(column, bool) or not isinstance(column, int):
            raise DataError(f"data.{key} = {column!r}: give the name or the number of a column")
        if not -len(self.first) <= column < len(self.first):
            raise DataError(
                f"{self.path}: there is no column {column}. Its {len(self.first)} columns count from 0 to "
                f"{len(self.first) - 1}, and -1 is the last"
            )
        return column % len(self.first)

    def default_label(self) -> int:
        """The number of the column "label"."""
        if self.header and "label" in self.first:
            return self.number("label", "label")
        has = f"it has {len(self.first)} columns, and its first line does not name them"
        if self.header and not any(map(is_number, self.first)):
            named = [name for name in self.first if name]
            has = f"its columns are {listed_with_last(named, 20)}{nearest('label', named)}"
        raise DataError(
            f'{self.path}: no column is called "label"; {has}. Set data.label to a column name or number (-1 is the last)'
        )

    def name(self, column: int) -> str:
        """A column as a configuration would give it."""
        return json.dumps(self.first[column], ensure_ascii=False) if self.header and self.first[column] else str(column)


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


def _continued(line: str, lines: Iterator[tuple[int, str]]) -> Iterator[str]:
    yield line
    for _, following in lines:
        yield following
