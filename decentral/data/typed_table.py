"""The columns of a typed table. Text files, workbooks, Parquet files and frames all become one, and `encoder` makes features of it."""

import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from typing import Any

import numpy as np

from decentral.data.spool import Shelf
from decentral.state import Array

NUMBER = re.compile(r"[-+−]?(\d+[.,]?\d*|[.,]\d+)([eE][-+]?\d+)?")
MARKERS = {"", "na", "n/a", "nan", "null", "?", "<na>", "#n/a", "#nv", "#div/0!", "#value!", "#ref!", "#num!", "#name?"}
"""The texts that may stand for a missing value."""
TRUTH = {"false": 0.0, "true": 1.0}
EXACT = 2**53
"""Floats hold all integers below this."""
NULL = -1
"""The code of a cell without a value."""


def is_number(cell: str) -> bool:
    """Whether a cell is a number, with a decimal point or a decimal comma."""
    return NUMBER.fullmatch(cell.strip()) is not None


def is_marker(cell: str) -> bool:
    return cell.strip().lower() in MARKERS


def as_float(cell: str) -> float:
    """Return the value of a number, or of True or False. Return NaN for any other text."""
    if is_number(cell):
        return float(cell.replace(",", ".").replace("−", "-"))
    return TRUTH.get(cell.strip().lower(), np.nan)


def spelled(value: Any) -> str:
    """Write a value in the same way, whichever library has held it and in whichever type or unit."""
    if isinstance(value, float | np.floating | Decimal):
        is_whole = np.isfinite(float(value)) and value == int(value)
        return str(int(value) if is_whole else float(value))
    if isinstance(value, datetime):
        if value.tzinfo is not None:
            value = value.astimezone(UTC)
        return str(value).removesuffix(" 00:00:00")
    if isinstance(value, timedelta):
        return str(timedelta(seconds=value.total_seconds()))
    return str(value)


class Kind(StrEnum):
    NUMBERS = "numbers"
    BOOLEANS = "booleans"
    TEXT = "text"
    """Its source declares it as text, so "07" is no number."""
    CELLS = "cells"
    """Its spelling decides, as in a text file. Dates and mixed types are held in this way too."""


@dataclass(frozen=True)
class Column:
    """A column of a typed table.

    Attributes:
        cells: Without `values`, the number of each row, or NaN. Otherwise each row's index into `values`, or `NULL`.
        values: The distinct values as sorted text.
        is_categorical: Whether its type or the user has declared it as categorical.
    """

    kind: Kind
    cells: Array
    values: list[str] | None = None
    is_categorical: bool = False

    @classmethod
    def of_codes(cls, kind: Kind, values: Sequence[str | None], codes: Array, is_categorical: bool = False) -> Column:
        """Build a column from values in any order. They may repeat or be unused, and None is a null."""
        is_used = np.zeros(len(values) + 1, bool)
        is_used[codes] = True
        distinct = sorted({value for value, used in zip(values, is_used, strict=False) if used and value is not None})
        places: dict[str | None, int] = {value: place for place, value in enumerate(distinct)}
        new_codes = np.array([*(places.get(value, NULL) for value in values), NULL], np.int32)
        return cls(kind, new_codes[codes], distinct, is_categorical)

    @classmethod
    def of_text(cls, cells: Sequence[str], codes: Array) -> Column:
        """Build a column from the cells of a text file. Spaces around a cell, and its Unicode form, do not count."""
        spellings: dict[str, str] = {}  # macOS stores accents as separate characters
        stripped = [spellings.setdefault(unicodedata.normalize("NFKC", cell), cell) for cell in map(str.strip, cells)]
        return cls.of_codes(Kind.CELLS, [cell or None for cell in stripped], codes)

    @property
    def texts(self) -> list[str]:
        return self.values or []

    def by_row(self, by_value: Iterable[Any], null: Any) -> Array:
        """Spread one item for each of `values` over the rows."""
        items: Array = np.array([*by_value, null])[self.cells]
        return items

    def cell(self, row: int) -> str:
        if self.values is None:
            return "" if np.isnan(self.cells[row]) else spelled(self.cells[row].item())
        return "" if self.cells[row] == NULL else self.values[self.cells[row]]

    def nulls(self) -> Array:
        is_null: Array = np.isnan(self.cells) if self.values is None else self.cells == NULL
        return is_null

    def numbers(self) -> Array:
        """Return the number of each row, or NaN if it has none."""
        if self.values is None:
            return self.cells.astype(np.float64, copy=False)
        return self.by_row(map(as_float, self.values), np.nan)

    def coded(self) -> Column:
        """Return the same column with `values`."""
        if self.values is not None:
            return self
        numbers, codes = np.unique(self.cells, return_inverse=True)
        values = [None if np.isnan(number) else spelled(number) for number in numbers.tolist()]
        return Column.of_codes(self.kind, values, codes, self.is_categorical)

    def respelled(self, values: Sequence[str | None]) -> Column:
        """Return the column with these in place of its `values`."""
        return Column.of_codes(self.kind, values, self.cells, self.is_categorical)

    def taken(self, rows: Array) -> Column:
        if self.values is None:
            return replace(self, cells=self.cells[rows])
        return Column.of_codes(self.kind, self.values, self.cells[rows], self.is_categorical)

    def typed(self) -> Column:
        """Return numbers or Booleans if all cells spell them, apart from markers. Categories stay as they are."""
        if self.is_categorical or self.values is None:
            return self
        present = [value for value in self.values if not is_marker(value)]
        if self.kind in (Kind.CELLS, Kind.NUMBERS) and all(map(is_number, present)):
            return Column(Kind.NUMBERS, self.numbers())
        if self.kind is Kind.CELLS and all(value.lower() in TRUTH for value in present):
            return replace(self, kind=Kind.BOOLEANS)
        return self

    def followed_by(self, other: Column) -> Column:
        if self.values is None and other.values is None:
            return replace(self, cells=np.concatenate((self.cells, other.cells)))
        first, second = self.coded(), other.coded()
        codes = np.concatenate((first.cells, np.where(second.nulls(), NULL, second.cells + len(first.texts))))
        kind = self.kind if self.kind in (other.kind, Kind.TEXT) else Kind.CELLS
        return Column.of_codes(kind, first.texts + second.texts, codes, self.is_categorical)


class ColumnShelf(Shelf[int, Any]):
    """The columns of a file. Of a large one, only the column in use is in memory."""

    def __setitem__(self, position: int, column: Column) -> None:
        super().__setitem__(position, [column.kind, column.cells, column.values, column.is_categorical])

    def __getitem__(self, position: int) -> Column:
        kind, *others = super().__getitem__(position)
        return Column(Kind(kind), *others)
