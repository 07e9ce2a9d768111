"""Open the binary files of tables: Parquet, workbooks, and the copy that a run keeps of a frame."""

import base64
import io
import json
import zipfile
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from decentral import text_files
from decentral.data import limits
from decentral.data.captions import Caption
from decentral.data.typed_columns import TypedSource, arrow_source
from decentral.data.typed_table import Column, Kind
from decentral.errors import DataError, install_command, need, unknown
from decentral.state import Array

WORKBOOKS = {"xlsx": "openpyxl", "xls": "xlrd", "ods": "odfpy"}
"""The package that pandas needs for each format."""
COPY = "the copy of a frame"
KINDS = ("Parquet", COPY, *WORKBOOKS)
COPY_HEADER = "typed_table"
"""The array of a copy that describes its columns, as JSON. Each column's cells are an array under its position."""
COPY_CAPTIONS = "captions"


def is_parquet(path: Path) -> bool:
    """Whether the file itself is Parquet. A suffix such as .gz then tells how its pages are compressed."""
    with path.open("rb") as file:
        start = file.read(1 << 14)
    return start.startswith(b"PAR1") and b"\0" in start


def seekable(path: Path) -> Path | io.BytesIO:
    """Return a file's path, or its content if it is compressed, because a decompressor seeks slowly."""
    if path.suffix.lower() not in text_files.COMPRESSED or is_parquet(path):
        return path
    with text_files.open_binary(path) as file:
        return io.BytesIO(file.read())


def parquet_file(path: Path) -> Any:
    """Open a Parquet file with pyarrow. Raises DataError."""
    need("pyarrow", f"the Parquet file {path}", error=DataError)
    file = need("pyarrow.parquet", f"the Parquet file {path}", error=DataError).ParquetFile(seekable(path))
    cells = file.metadata.num_rows * file.metadata.num_columns
    limits.require(16.0 * cells, f"reading {path}", "Use a file with fewer rows")
    return file


def stored_schema(file: Any) -> Any:
    """Return the schema that Arrow has stored in a Parquet file, or None. Parquet itself has no categories of numbers."""
    import pyarrow

    if stored := (file.metadata.metadata or {}).get(b"ARROW:schema"):
        schema = pyarrow.ipc.read_schema(pyarrow.py_buffer(base64.b64decode(stored)))
        return schema.with_metadata(file.schema_arrow.metadata or {})
    return None


def parquet(path: Path) -> TypedSource:
    """Open a Parquet file, whose columns are then read one at a time."""
    file = parquet_file(path)
    schema = stored_schema(file)
    categorical: set[str] = set()
    if schema is None:
        schema = file.schema_arrow
        categorical = pandas_categories(schema)
    return arrow_source(path, schema, columns_of(file, schema.names), file.metadata.num_rows, categorical)


def columns_of(file: Any, names: list[str]) -> Callable[[int], Any]:
    return lambda position: file.read([names[position]]).column(names[position])


def pandas_categories(schema: Any) -> set[str]:
    described = (schema.pandas_metadata or {}).get("columns", ())
    return {one["field_name"] for one in described if one["pandas_type"] == "categorical"}


def sheet(path: Path, kind: str, chosen: str | None) -> tuple[list[list[object]], str]:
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
    return sheets[chosen or filled[0]].to_numpy(object, na_value="").tolist(), choice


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


def captions_of_copy(source: TypedSource, chosen: Sequence[int]) -> dict[str, Array]:
    """Return a further array for the copy. Of the other columns and the index, it keeps only which rows they call totals."""
    return {COPY_CAPTIONS: np.frombuffer(json.dumps(source.captions(chosen)).encode(), np.uint8)}


def copy(path: Path) -> TypedSource:
    """Open a file with the `arrays_of_copy`."""
    arrays = np.load(io.BytesIO(path.read_bytes()))
    header = json.loads(arrays[COPY_HEADER].tobytes())
    columns = header["columns"]

    def load(position: int, facts: dict[str, Any]) -> Column:
        return Column(Kind(facts["kind"]), arrays[str(position)], facts["values"], facts["is_categorical"])

    index = frozenset(position for position, facts in enumerate(columns) if facts["is_index"])
    names = [facts["name"] for facts in columns]
    loaders: list[Callable[[], Column]] = [partial(load, *one) for one in enumerate(columns)]
    called = json.loads(arrays[COPY_CAPTIONS].tobytes()) if COPY_CAPTIONS in arrays else {}
    captions = {int(row): Caption(word) for row, word in called.items()}
    return TypedSource(path, names, loaders, header["rows"], [], index, captions.copy)
