"""Read Parquet files and spreadsheets with pandas, and convert them to CSV text."""

from __future__ import annotations

import io
import sys
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import IO, Any

from decentral.data import byte_strings, lazy, limits
from decentral.data.decoding import opened
from decentral.data.spool import Lists, Spool
from decentral.errors import DataError, install_command, unknown

ENGINES = {"Parquet": "pyarrow", "xlsx": "openpyxl", "xls": "xlrd", "ods": "odfpy"}
"""The package that pandas needs for each format."""
WORKBOOKS = ("xlsx", "xls", "ods")
GROUPS = 64
"""A large Parquet file is read in at most this many groups of columns."""
CHUNK = 100_000
"""The cells that pandas converts to text at once. It chooses the format of times anew for each such chunk."""


@dataclass(frozen=True)
class Frame:
    """A table as CSV text, with the metadata of its file. Columns are given by index.

    Attributes:
        pieces: The text, cut between rows.
        index: The columns that hold the index of a pandas frame.
        categories: The columns of a categorical type.
        strings: The columns of a text type.
        choice: A message that names the sheets, if the first of several was read by default.
    """

    pieces: Iterable[str] = ()
    index: frozenset[int] = frozenset()
    categories: frozenset[int] = frozenset()
    strings: frozenset[int] = frozenset()
    choice: str = ""

    def lines(self) -> Iterator[str]:
        for piece in self.pieces:
            yield from io.StringIO(piece, newline=None)


def _memory(content: IO[bytes], kind: str) -> float:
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
        is_plain = isinstance(file, io.BufferedReader)  # A decompressor seeks slowly.
        return _read(file if is_plain else io.BytesIO(file.read()), path, kind, sheet)


def _read(content: IO[bytes], path: Path, kind: str, sheet: str | None) -> Frame:
    try:
        import pandas

        limits.require(_memory(content, kind), f"reading {path}", "Use a file with fewer rows")
        if kind == "Parquet":
            return _parquet(content)
        sheets = pandas.read_excel(content, sheet_name=None, header=None, dtype=object, keep_default_na=False)
    except ImportError:
        raise DataError(
            f"{path}: the format {kind} is read with pandas and {ENGINES[kind]}, and one of them is missing or too old: "
            f"{install_command('-U', 'pandas', ENGINES[kind])}, or save the table as CSV"
        ) from None
    return _sheet(path, sheets, sheet)


def _categorical(content: IO[bytes]) -> set[str]:
    """Return the names of the columns that pandas saved as categorical. It does not restore that type for numeric ones."""
    try:
        described = import_module("pyarrow.parquet").read_schema(content).pandas_metadata or {}
    except ImportError:  # pandas can use fastparquet too
        return set()
    return {str(column["name"]) for column in described.get("columns", ()) if column["pandas_type"] == "categorical"}


def _column_groups(content: IO[bytes]) -> Iterator[tuple[Any, int]]:
    """Yield frames with consecutive columns, each with the index, and the number of all columns.

    pandas needs a whole column to choose its type.
    """
    import pandas

    if _memory(content, "Parquet") <= lazy.SMALL:
        frame = pandas.read_parquet(content)
        yield frame, frame.shape[1]
        return
    schema = import_module("pyarrow.parquet").read_schema(content)
    index = (schema.pandas_metadata or {}).get("index_columns", [])
    names = [name for name in schema.names if name not in index]
    width = len(names) // GROUPS + 1
    for first in range(0, max(1, len(names)), width):
        yield pandas.read_parquet(content, columns=names[first : first + width], use_threads=False), len(names)


class _Records(io.StringIO):
    """Collects the records that a CSV writer writes one by one, without their line ends."""

    def __init__(self) -> None:
        super().__init__()
        self.rows: list[str] = []

    def write(self, record: str, /) -> int:
        is_empty_cell = record == '""\n'
        self.rows.append("" if is_empty_cell else record.removesuffix("\n"))
        return len(record)


def _csv_tiles(frame: Any, height: int) -> list[list[str]]:
    """Return the records of a frame as CSV text, in lists of this length."""
    exact = {name: "float64" for name, dtype in frame.dtypes.items() if dtype.kind == "f"}
    records = _Records()
    frame.astype(exact).to_csv(records, index=False, lineterminator="\n", chunksize=height)
    return [records.rows[first : first + height] for first in range(0, len(records.rows), height)]


def _parquet(content: IO[bytes]) -> Frame:
    """Read a Parquet file, dropping an unnamed index."""
    from pandas.api.types import infer_dtype

    categorical = _categorical(content)
    bands: Lists[list[str]] = Lists()  # for each range of rows, the tile of each group of columns
    kinds: list[str] = []
    for number, (frame, columns) in enumerate(_column_groups(content)):
        levels = frame.index.nlevels if any(frame.index.names) else 0
        frame = frame.reset_index(drop=number > 0 or not levels)
        for position in range(frame.shape[1]):
            with suppress(DataError):  # A column of images or hashes is no text, and data.drop may leave it out.
                byte_strings.decode_column(frame, position, "")
        kinds += ["categorical" if str(name) in categorical else infer_dtype(column) for name, column in frame.items()]
        tiles = _csv_tiles(frame, max(1, CHUNK // max(1, levels + columns)))
        for band, tile in enumerate(tiles):
            bands.append(band, tile, sum(map(sys.getsizeof, tile)))
    pieces: Spool[str] = Spool()
    for band in range(len(tiles)):
        rows = zip(*bands.read(band), strict=True)
        pieces.append("".join(",".join(row) + "\n" for row in rows))
    return Frame(
        pieces,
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
    return Frame([text], choice=choice)
