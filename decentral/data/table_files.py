"""Open the binary files of tables: Parquet, workbooks, and the copy that a run keeps of a frame."""

from __future__ import annotations

import base64
import io
import json
import zipfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from decentral import text_files
from decentral.data import limits
from decentral.data.typed_columns import TypedSource, arrow_source
from decentral.data.typed_table import Column, Kind, spelled
from decentral.errors import DataError, install_command, need, unknown
from decentral.state import Array

WORKBOOKS = {"xlsx": "openpyxl", "xls": "xlrd", "ods": "odfpy"}
"""The package that pandas needs for each format."""
COPY = "the copy of a frame"
KINDS = ("Parquet", COPY, *WORKBOOKS)
COPY_HEADER = "typed_table"
"""The array of a copy that describes its columns, as JSON. Each column's cells are an array under its position."""


def seekable(path: Path) -> Path | io.BytesIO:
    """Return a file's path, or its content if it is compressed, because a decompressor seeks slowly."""
    if path.suffix.lower() not in text_files.COMPRESSED:
        return path
    with text_files.open_binary(path) as file:
        return io.BytesIO(file.read())


def parquet(path: Path, has_arrow_types: bool = True) -> TypedSource:
    """Open a Parquet file, whose columns are then read one at a time.

    Parquet has no categories of numbers. With `has_arrow_types`, the schema that Arrow has stored beside them tells.
    """
    pyarrow = need("pyarrow", f"the Parquet file {path}", error=DataError)
    file = need("pyarrow.parquet", f"the Parquet file {path}", error=DataError).ParquetFile(seekable(path))
    rows = file.metadata.num_rows
    limits.require(16.0 * rows * file.metadata.num_columns, f"reading {path}", "Use a file with fewer rows")
    schema = file.schema_arrow
    if has_arrow_types and (stored := (file.metadata.metadata or {}).get(b"ARROW:schema")):
        schema = pyarrow.ipc.read_schema(pyarrow.py_buffer(base64.b64decode(stored))).with_metadata(
            schema.metadata or {}
        )
    names = schema.names
    return arrow_source(path, schema, lambda position: file.read([names[position]]).column(names[position]), rows)


def sheet(path: Path, kind: str, chosen: str | None) -> tuple[list[list[str]], str]:
    """Return the cells of a sheet, by default of the first that has any. If that was a choice, also return a message."""
    content = seekable(path)
    if kind != "xls":
        size = sum(member.file_size for member in zipfile.ZipFile(content).infolist())
        limits.require(size, f"reading {path}", "Use a file with fewer rows")
    try:
        import pandas

        sheets = pandas.read_excel(content, sheet_name=None, header=None, dtype=object, keep_default_na=False)
    except ImportError:
        raise DataError(
            f"{path}: the format {kind} is read with pandas and {WORKBOOKS[kind]}, and one of them is missing or too old: "
            f"{install_command('-U', 'pandas', WORKBOOKS[kind])}, or save the table as CSV"
        ) from None
    filled = [name for name, cells in sheets.items() if cells.size]
    if not filled:
        raise DataError(f"{path} is empty")
    if chosen in sheets and chosen not in filled:
        raise DataError(f'{path}: the sheet "{chosen}" is empty; these have cells: {", ".join(filled)}')
    if chosen is not None and chosen not in filled:
        raise DataError(f"{path}: {unknown('data.sheet', chosen, filled)}")
    choice = ""
    if chosen is None and len(filled) > 1:
        names = ", ".join(f'"{name}"' for name in filled)
        choice = f'Only the first of the sheets {names} is read; to choose another, set data.sheet = "{filled[1]}"'
    rows = sheets[chosen or filled[0]].to_numpy(object, na_value="").tolist()
    return [[spelled(cell) for cell in row] for row in rows], choice


def arrays_of_copy(source: TypedSource, chosen: Iterable[int]) -> dict[str, Array]:
    """Return the arrays of a file that holds these columns of a frame."""
    arrays: dict[str, Array] = {}
    described = []
    for position in chosen:
        column = source.loaders[position]()
        arrays[str(len(arrays))] = np.ascontiguousarray(column.cells)
        facts = {"kind": column.kind, "values": column.values, "is_categorical": column.is_categorical}
        described.append(facts | {"name": source.first[position], "is_index": position in source.declared_index})
    header = json.dumps({"rows": source.rows, "columns": described})
    return arrays | {COPY_HEADER: np.frombuffer(header.encode(), np.uint8)}


def copy(path: Path) -> TypedSource:
    """Open a file with the `arrays_of_copy`."""
    arrays = np.load(io.BytesIO(path.read_bytes()))
    header = json.loads(arrays[COPY_HEADER].tobytes())
    columns = header["columns"]

    def load(position: int, facts: dict[str, Any]) -> Column:
        return Column(Kind(facts["kind"]), arrays[str(position)], facts["values"], facts["is_categorical"])

    index = frozenset(position for position, facts in enumerate(columns) if facts["is_index"])
    names = [facts["name"] for facts in columns]
    return TypedSource(path, names, [partial(load, *one) for one in enumerate(columns)], header["rows"], [], index)
