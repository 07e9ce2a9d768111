"""Read a table as an earlier version did. A run that one of them began continues with the same rows and features."""

import codecs
import re
import unicodedata
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import lazy, table_files, text_columns, totals
from decentral.data.counters import Counters
from decentral.data.dataset import Raw
from decentral.data.rules import Rules
from decentral.data.table import Sheet, Table, lines, rows_with
from decentral.data.table_source import Source, TypedTable
from decentral.data.text_columns import Dialect, TextSource
from decentral.data.typed_columns import TypedSource, arrow_source
from decentral.data.typed_table import TRUTH, Column, Kind, is_marker, is_number
from decentral.errors import DataError
from decentral.releases import Former

READER = Former.FLAT_LISTING.release
"""What a checkpoint records if data.reader is not set. It is the last version that has changed the reading of tables."""
FLAT_READER = Former.FLAT_LISTING.release
"""The value of data.reader that changes only the listing of images. The digest of a run covers that listing in its place."""
LENIENT_READER = Former.LENIENT_TABLES.release
"""The value of data.reader with which doubts are no reason to refuse a table, or to leave out a part of it."""
SUMMARY = re.compile(r"(?i)(grand |sub)?(total[se]?|sum|summe|suma|somme|gesamt|razem|average|mean) ?:?")
IDENTIFIER = re.compile(
    r"(?i:(.*[\W_])?(id|uid|nr)|index|idx|row|rowid|row_?num(ber)?|key|no\.?|#)|.*[a-z](Id|ID)|Unnamed: 0.*|"
)
WINDOWS = {0xDC00 + byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(128, 256)}
"""Maps the bytes that "surrogateescape" preserves, because they are not UTF-8, to their Windows-1252 characters."""


class PartsByName(Rules):
    refuses_parts = False


class FlatListing(PartsByName):
    lists_subfolders = False


class UncheckedLastRow(FlatListing):
    checks_last_row = False


class GuessedTotals(FlatListing):
    """`Former.GUESSED_TOTALS`. What that release accepted is not checked again."""

    refuses_names = False

    def reads_as_arrays(self, columns: list[str]) -> bool:
        return bool(columns) and not any(name == "agent" or IDENTIFIER.fullmatch(name) for name in columns)

    def sheet(
        self, path: Path, cells: list[list[object]], named: list[str], dialect: Dialect, notes: list[str]
    ) -> Source:
        return Sheet(path, cells, named, replace(dialect, decimal=None), notes)

    def parquet(self, path: Path) -> Source:
        file = table_files.parquet_file(path)
        return _parquet(path, file, table_files.stored_schema(file) or file.schema_arrow)

    def clean(self, table: TypedTable, totals_key: str, categorical: Collection[int]) -> None:
        if not isinstance(table.source, TextSource):
            return
        words: dict[str, list[int]] = {}
        for row, (_, cells) in enumerate(table.source.rows()):
            if SUMMARY.fullmatch(word := next(filter(None, map(str.strip, cells)), "")):
                words.setdefault(word, []).append(row)
        called = [rows[0] for rows in words.values() if len(rows) == 1]
        last = len(table.lines) - 1
        candidates = called or ([last] if last >= 10 else [])
        if summaries := [row for row in candidates if _is_summary(table, row, candidates, is_called_so=bool(called))]:
            table.keep(np.delete(np.arange(last + 1), summaries))

    def counters(self, table: TypedTable, features: list[int], numeric: Collection[int]) -> Counters:
        source = table.source
        left_out = []
        for position in features:
            if not source.header or position in numeric or not IDENTIFIER.fullmatch(source.first[position]):
                continue
            column = table.columns[position].typed()
            numbers = column.numbers()[: table.training_rows]
            is_whole = column.values is None and not column.is_categorical and (numbers == np.rint(numbers)).all()
            if is_whole and 3 <= len(numbers) == len(np.unique(numbers)) and np.ptp(numbers) < 2 * len(numbers):
                left_out.append(position)
        return Counters(left_out[: len(features) - 1])


class LenientTables(FlatListing):
    """`Former.LENIENT_TABLES`."""

    refuses_names = False
    finds_agents_beside_y = False

    def reads_as_arrays(self, columns: list[str]) -> bool:
        return True

    def lines(self, path: Path, encoding: str | None) -> Iterator[str]:
        """Take every code page for Windows-1252. The right one could sort the values of a column in another order."""
        if encoding is None or codecs.lookup(encoding).name.startswith("utf"):
            return lines(path, encoding)
        decoded = (line.encode("latin-1").decode("utf-8", "surrogateescape") for line in lines(path, "latin-1"))
        return (line.translate(WINDOWS).lstrip("\ufeff") for line in decoded)

    def text(self, path: Path, encoding: str | None, named: list[str], dialect: Dialect, notes: list[str]) -> Source:
        return _Table016(path, lambda: self.lines(path, encoding), named, Dialect(dialect.header, comments=True), notes)

    def sheet(
        self, path: Path, cells: list[list[object]], named: list[str], dialect: Dialect, notes: list[str]
    ) -> Source:
        return _Sheet016(path, cells, named, Dialect(dialect.header, comments=True), notes)

    def parquet(self, path: Path) -> Source:
        file = table_files.parquet_file(path)
        return _parquet(path, file, file.schema_arrow)

    def clean(self, table: TypedTable, totals_key: str, categorical: Collection[int]) -> None:
        pass

    def convert(self, table: TypedTable, label: int) -> None:
        _parse_again(table, label, has_types=True)

    def counters(self, table: TypedTable, features: list[int], numeric: Collection[int]) -> Counters:
        return Counters()

    def meaning(self, value: str) -> str:
        """Only 1 and 1.0 were one category."""
        return re.sub(r"^(-?\d+)[.,]0$", r"\1", value)

    def site_meaning(self, value: str) -> str:
        return self.meaning(unicodedata.normalize("NFKC", value))

    def has_spellings(self, column: Column) -> bool:
        return column.kind is Kind.CELLS or bool(column.values)


class IndexAsFeature(LenientTables):
    """`Former.INDEX_AS_FEATURE`."""

    def index(self, source: Source) -> set[int]:
        return set()

    def convert(self, table: TypedTable, label: int) -> None:
        _parse_again(table, label, has_types=False)


EARLIER = {
    Former.INDEX_AS_FEATURE.release: IndexAsFeature(),
    LENIENT_READER: LenientTables(),
    Former.GUESSED_TOTALS.release: GuessedTotals(),
    Former.UNCHECKED_LAST_ROW.release: UncheckedLastRow(),
    FLAT_READER: FlatListing(),
    Former.PARTS_BY_NAME.release: PartsByName(),
}


def rules_of(reader: Any) -> Rules:
    """Return the rules for a value of data.reader. Raises DataError."""
    if reader is None:
        return Rules()
    if not isinstance(reader, str) or reader not in EARLIER:
        versions = " or ".join(f'"{version}"' for version in EARLIER)
        raise DataError(f"data.reader = {reader!r}: give {versions} to read data as that version did, or remove it")
    return EARLIER[reader]


def refuse_totals_in_copy(raw: Raw, path: Path) -> None:
    """Check a frame that an earlier release has copied as arrays. New runs in its folder still find that copy."""
    if not raw.columns or not re.fullmatch(r"data-[0-9a-f]{16}\.npz", path.name):
        return
    arrays = [*lazy.loaded(raw.X).T, *([raw.labels] if raw.labels.dtype.kind in "iuf" else [])]
    columns = {position: Column(Kind.NUMBERS, numbers) for position, numbers in enumerate(arrays)}
    rows = len(raw.labels)
    totals.leave_out(TypedTable(TypedSource("X", [], [], rows), columns, np.arange(rows)), "refuse", ())


class _Table016(Table):
    def read(self, chosen: Sequence[int], categorical: Collection[int] = ()) -> TypedTable:
        return text_columns.parsed(self, chosen, categorical)[0]

    def _rows_with_name(self, rows: list[list[str]], name: str, width: int) -> list[int]:
        return rows_with(rows, name)


class _Sheet016(Sheet, _Table016):
    pass


def _parquet(path: Path, file: Any, schema: Any) -> Source:
    """The metadata of pandas declared categories, whatever their type, and periods were their ordinals."""
    import pyarrow

    types = [getattr(field.type, "storage_type", field.type) for field in schema]
    plain = pyarrow.schema(zip(schema.names, types, strict=True), schema.metadata)
    columns = table_files.columns_of(file, schema.names)
    return arrow_source(path, plain, columns, file.metadata.num_rows, table_files.pandas_categories(schema))


def _is_summary(table: TypedTable, row: int, candidates: list[int], is_called_so: bool) -> bool:
    """If a row is called so, half of its numbers must be sums or means. Otherwise all must be sums, and it must have two."""
    matches = []
    exceeding = 0
    for column in table.columns.values():
        numbers = column.numbers()
        others = np.delete(numbers, candidates)
        others = others[~np.isnan(others)]
        if is_number(column.cell(row)) and len(others):
            results = [others.sum(), others.mean()] if is_called_so else [others.sum()]
            matches.append(bool(np.isclose(numbers[row], results, rtol=0.005).any()))
            exceeding += abs(numbers[row]) > np.abs(others).max()
    if is_called_so:
        return any(matches) and 2 * sum(matches) >= len(matches)
    return all(matches) and len(matches) > 1 and exceeding > 0


def _parse_again(table: TypedTable, label: int, has_types: bool) -> None:
    """Give typed columns the kinds that they had after they were printed as text, and parsed again."""
    is_parquet = isinstance(table.source.path, Path)
    for position, column in table.columns.items():
        if column.kind is Kind.NUMBERS and not has_types:
            table.columns[position] = replace(column, is_categorical=False)
        elif column.kind in (Kind.TEXT, Kind.BOOLEANS if is_parquet else None):
            cells = Column.of_text(column.texts, column.cells)
            is_boolean = all(value.lower() in TRUTH or is_marker(value) for value in cells.texts)
            is_untyped = not has_types or (is_parquet and position == label)
            if not is_untyped and (column.is_categorical or not is_boolean):
                cells = replace(cells, kind=Kind.TEXT, is_categorical=column.is_categorical)
            table.columns[position] = cells
