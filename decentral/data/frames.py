"""Read Parquet files and spreadsheets with pandas, and convert them to CSV text."""

from __future__ import annotations

import io
import zipfile
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from decentral.data import limits
from decentral.data.decoding import opened
from decentral.errors import DataError, install_command, unknown

ENGINES = {"Parquet": "pyarrow", "xlsx": "openpyxl", "xls": "xlrd", "ods": "odfpy"}
"""The package that pandas needs for each format."""
WORKBOOKS = ("xlsx", "xls", "ods")


@dataclass(frozen=True)
class Frame:
    """A table as CSV text, with the metadata of its file. Columns are given by index.

    Attributes:
        text: The cells.
        index: The columns that hold the index of a pandas frame.
        categories: The columns of a categorical type.
        strings: The columns of a text type.
        choice: A message that names the sheets, if the first of several was read by default.
    """

    text: str = ""
    index: frozenset[int] = frozenset()
    categories: frozenset[int] = frozenset()
    strings: frozenset[int] = frozenset()
    choice: str = ""


def _memory(content: io.BytesIO, kind: str) -> float:
    """Return a lower bound on the bytes needed to read the file, from its metadata."""
    if kind == "Parquet":
        with suppress(ImportError):  # pandas can use fastparquet too
            described = import_module("pyarrow.parquet").read_metadata(content)
            return 16.0 * described.num_rows * described.num_columns
    if kind in ("xlsx", "ods"):
        return float(sum(member.file_size for member in zipfile.ZipFile(content).infolist()))
    return 0.0


def read(path: Path, kind: str, sheet: str | None) -> Frame:
    """Read a table of a format in ENGINES. The default `sheet` of a workbook is the first that has cells. Raises DataError."""
    with opened(path) as file:
        content = io.BytesIO(file.read())
    try:
        import pandas

        limits.require(_memory(content, kind), f"reading {path}", "Use a file with fewer rows")
        if kind == "Parquet":
            frame = pandas.read_parquet(content)
        else:
            sheets = pandas.read_excel(content, sheet_name=None, header=None, dtype=object, keep_default_na=False)
    except ImportError:
        raise DataError(
            f"{path}: the format {kind} is read with pandas and {ENGINES[kind]}, and one of them is missing or too old: "
            f"{install_command('-U', 'pandas', ENGINES[kind])}, or save the table as CSV"
        ) from None
    return _typed(frame, _categorical(content)) if kind == "Parquet" else _sheet(path, sheets, sheet)


def _categorical(content: io.BytesIO) -> set[str]:
    """Return the names of the columns that pandas saved as categorical. It does not restore that type for numeric ones."""
    try:
        described = import_module("pyarrow.parquet").read_schema(content).pandas_metadata or {}
    except ImportError:  # pandas can use fastparquet too
        return set()
    return {str(column["name"]) for column in described.get("columns", ()) if column["pandas_type"] == "categorical"}


def _typed(frame: Any, categorical: set[str]) -> Frame:
    """Convert a pandas frame, dropping an unnamed index. The columns in `categorical` count as such whatever their dtype."""
    from pandas.api.types import infer_dtype

    levels = frame.index.nlevels if any(frame.index.names) else 0
    frame = frame.reset_index() if levels else frame
    kinds = ["categorical" if str(name) in categorical else infer_dtype(column) for name, column in frame.items()]
    exact = {name: "float64" for name, dtype in frame.dtypes.items() if dtype.kind == "f"}
    return Frame(
        frame.astype(exact).to_csv(index=False, lineterminator="\n"),
        index=frozenset(range(levels)),
        categories=frozenset(c for c, kind in enumerate(kinds) if kind == "categorical"),
        strings=frozenset(c for c, kind in enumerate(kinds) if kind == "string"),
    )


def _sheet(path: Path, sheets: dict[str, Any], chosen: str | None) -> Frame:
    filled = [name for name, sheet in sheets.items() if sheet.size]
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
    text = sheets[chosen or filled[0]].to_csv(index=False, header=False, lineterminator="\n")
    return Frame(text, choice=choice)
