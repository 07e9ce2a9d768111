"""Read a table as the versions up to 0.16.0 did. A run that one of them began continues with the same rows and features."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from decentral import text_files
from decentral.data.table_source import TypedTable
from decentral.data.typed_table import TRUTH, Column, Kind, is_marker

SECOND_READER = "0.2.0"
"""The value of data.reader with which an index is a feature and the types of a Parquet file are ignored."""
LENIENT_READER = "0.16.0"
"""The value of data.reader with which doubts are no reason to refuse a table, or to leave out a part of it."""
READER = "0.17.0"
"""What a checkpoint records if data.reader is not set."""
WINDOWS = {0xDC00 + byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(128, 256)}
"""Maps the bytes that "surrogateescape" preserves, because they are not UTF-8, to their Windows-1252 characters."""


@contextmanager
def open_text(path: Path, encoding: str | None, key: str) -> Iterator[Iterator[str]]:
    """Take every code page for Windows-1252. The right one could sort the values of a column in another order."""
    with text_files.open_text(path, encoding, key) as text:
        if encoding is None or codecs.lookup(encoding).name.startswith("utf"):
            yield text
            return
    with text_files.open_text(path, "latin-1", key) as text:
        yield (line.encode("latin-1").decode("utf-8", "surrogateescape").translate(WINDOWS) for line in text)


def meaning(value: str) -> str:
    """Only 1 and 1.0 were one category."""
    return re.sub(r"^(-?\d+)[.,]0$", r"\1", value)


def convert(table: TypedTable, reader: str, label: int) -> None:
    """Give typed columns the kinds that they had after they were printed as text, and parsed again."""
    is_parquet = isinstance(table.source.path, Path)
    for position, column in table.columns.items():
        if column.kind is Kind.NUMBERS and reader == SECOND_READER:
            table.columns[position] = replace(column, is_categorical=False)
        elif column.kind in (Kind.TEXT, Kind.BOOLEANS if is_parquet else None):
            cells = Column.of_text(column.texts, column.cells)
            is_boolean = all(value.lower() in TRUTH or is_marker(value) for value in cells.texts)
            is_untyped = reader == SECOND_READER or (is_parquet and position == label)
            if not is_untyped and (column.is_categorical or not is_boolean):
                cells = replace(cells, kind=Kind.TEXT, is_categorical=column.is_categorical)
            table.columns[position] = cells
