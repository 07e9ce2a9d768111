"""What every source of a table offers: the names of its columns, warnings, and the columns as a typed table."""

import json
import re
import unicodedata
from abc import ABC, abstractmethod
from collections.abc import Collection, MutableMapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data.captions import Caption
from decentral.data.typed_table import Column, is_number
from decentral.errors import DataError, listed_with_last, nearest, unknown
from decentral.state import Array

UNNAMED = re.compile(r"|Unnamed: \d+(\.\d+)*|__index_level_\d+__|\.\.\.1")
"""The names that pandas, Arrow and R give to an index that has none."""


def as_list(columns: list[str | int] | str | int | None) -> list[str | int]:
    if columns is None:
        return []
    return columns if isinstance(columns, list) else [columns]


def folded(name: str) -> str:
    """The name of a column without differences of case, of Unicode form, and of spaces around it."""
    return unicodedata.normalize("NFKC", name).casefold().strip()


def places_of(name: str, names: Sequence[str]) -> list[int]:
    """Return where a name occurs. If it does not, return the place of the one name that is the same when `folded`."""
    if name in names:
        return [place for place, own in enumerate(names) if own == name]
    alike = [place for place, own in enumerate(names) if folded(own) == folded(name)]
    return alike if len(alike) == 1 else []


class Source(ABC):
    """A table whose columns have not been read yet. Its methods raise DataError.

    Attributes:
        path: How messages refer to it.
        notes: The list to which warnings are appended.
        first: The names of the columns, or without a `header` the cells of the first row.
    """

    is_site = False
    """Whether this is the table of one agent in a run in which each agent has its own."""
    row_word = "row"
    """What messages call the place of a row."""
    header = True
    path: Path | str
    notes: list[str]
    first: list[str]

    @abstractmethod
    def read(self, chosen: Sequence[int], categorical: Collection[int] = ()) -> TypedTable:
        """Read these columns. Those in `categorical` keep their spelling, even if it is that of numbers."""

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

    def index(self) -> set[int]:
        """Return the columns that hold a data frame's index, which are the unnamed leading ones."""
        named = [c for c, name in enumerate(self.first) if not UNNAMED.fullmatch(name)]
        if not self.header or not named:
            return set()
        return {c for c, name in enumerate(self.first) if c < named[0] or name.startswith("__index_level_")}

    def number(self, column: Any, key: str) -> int:
        """Return the index of a column that is given by name or number. Error messages name data.`key`."""
        if isinstance(column, str):
            places = places_of(column, self.first) if self.header else []
            if not places:
                message = unknown("column", column, self.first if self.header else [])
                if any(map(is_number, self.first)):
                    message += ". The first line must have the names of the columns"
                raise DataError(f"{self.path}: {message}")
            if len(places) > 1:
                raise DataError(f'{self.path}: {len(places)} columns are named "{column}": give the number of one')
            return places[0]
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
        if self.header and places_of("label", self.first):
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


@dataclass
class TypedTable:
    """Some columns of a source, by their positions in it.

    Attributes:
        lines: The line or row number that messages give for each row.
        captions: The captions that rows have in the columns that were not read, or in a frame's index.
        held: The number of trailing rows that come from `test`.
    """

    source: Source
    columns: MutableMapping[int, Column]
    lines: Array
    captions: dict[int, Caption] = field(default_factory=dict)
    held: int = 0
    test: Source | None = None

    @property
    def training_rows(self) -> int:
        return len(self.lines) - self.held

    def keep(self, rows: Array) -> None:
        """Keep only these rows."""
        self.held = int((rows >= self.training_rows).sum())
        self.lines = self.lines[rows]
        self.captions = {}
        for position, column in self.columns.items():
            self.columns[position] = column.taken(rows)

    def append_test(self, test: TypedTable, positions: Sequence[int]) -> None:
        """Append the rows of a test table, in which the columns have these positions."""
        for own, position in zip(list(self.columns), positions, strict=True):
            self.columns[own] = self.columns[own].followed_by(test.columns[position])
        self.lines = np.concatenate((self.lines, test.lines))
        self.held = len(test.lines)
        self.test = test.source

    def where(self, row: int, position: int) -> str:
        other = f" of {self.test.path}" if self.test and row >= self.training_rows else ""
        return f"{self.source.row_word} {self.lines[row]}{other}, column {self.source.name(position)}"
