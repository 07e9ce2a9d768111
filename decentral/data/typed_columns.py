"""The frames of pandas, polars and pyarrow as sources of a typed table. narwhals reads their types and their nulls."""

import json
import sys
from collections.abc import Callable, Collection, Iterable, MutableMapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import byte_strings, captions
from decentral.data.captions import Caption
from decentral.data.table_source import Source, TypedTable
from decentral.data.typed_table import EXACT, NULL, Column, ColumnShelf, Kind, is_number, spelled
from decentral.errors import DataError, need
from decentral.state import Array

LOADERS = ("collect", "compute", "read_all", "to_table", "fetch_arrow_table")
"""The methods that load the rows of a lazy frame or a stream, in the various libraries."""
NESTED = (list, tuple, dict, set, np.ndarray)


@dataclass
class TypedSource(Source):
    """A source whose columns have types.

    Attributes:
        loaders: For each column, a function that reads it.
        declared_index: The columns that the source itself calls its index.
        index_captions: A function that returns the captions in an index that is not among the columns.
    """

    path: Path | str
    first: list[str]
    loaders: list[Callable[[], Column]]
    rows: int
    notes: list[str] = field(default_factory=list)
    declared_index: frozenset[int] = frozenset()
    index_captions: Callable[[], dict[int, Caption]] = dict

    def series(self, position: int) -> Any:
        """Return a column of a frame as its library holds it."""
        load = self.loaders[position]
        return load.series() if isinstance(load, _FrameColumn) else load().numbers()

    def read(self, chosen: Sequence[int], categorical: Collection[int] = ()) -> TypedTable:
        columns: MutableMapping[int, Column] = ColumnShelf() if isinstance(self.path, Path) else {}
        for position in chosen:
            columns[position] = self.loaders[position]()
        return TypedTable(self, columns, np.arange(self.rows), self.captions(chosen))

    def captions(self, chosen: Sequence[int]) -> dict[int, Caption]:
        """Return the captions that are not in these columns."""
        return self.index_captions() | _captions_of(map(self._cells, set(range(len(self.first))) - set(chosen)))

    def _cells(self, position: int) -> Any:
        load = self.loaders[position]
        if isinstance(load, _FrameColumn):
            return load.series()
        column = load()
        return [] if column.values is None else column.by_row(column.values, "").tolist()

    def index(self) -> set[int]:
        return super().index() | self.declared_index

    def append(self, values: Any, key: str, name: str) -> str:
        """Append the array data.`key` as a column. Return its name, which is `name` unless another column has that."""
        column = column_of(values, f"data: {key}")
        if len(column.cells) != self.rows:
            raise DataError(
                f"data: {key} has shape ({len(column.cells)},); X has {self.rows} rows, so it must be ({self.rows},)"
            )
        while name in self.first:
            name += "_"
        self.first.append(name)
        self.loaders.append(lambda: column)
        return name


def _captions_of(columns: Iterable[Any]) -> dict[int, Caption]:
    """Return the captions in some series or lists, whose cells may have any type."""
    import narwhals.stable.v2 as narwhals

    found: dict[int, Caption] = {}
    for cells in columns:
        if (series := _series(cells)) is not None:
            is_text = isinstance(series.dtype, narwhals.String | narwhals.Object | narwhals.Categorical | narwhals.Enum)
            cells = series.to_list() if is_text else []
        found |= captions.by_row([cell if isinstance(cell, str) else "" for cell in cells])
    return found


def name_of(column: Any) -> str:
    """The name of a frame's column in a table, where a number would be its position."""
    return column if isinstance(column, str) else f"column {column}"


def _is_arrow(X: Any, *types: str) -> bool:
    return "pyarrow" in sys.modules and isinstance(X, tuple(getattr(sys.modules["pyarrow"], name) for name in types))


def _loading_method(X: Any) -> str | None:
    """Return the method that loads the rows of X, if it is a lazy frame."""
    if not hasattr(type(X), "columns") and not hasattr(type(X), "schema"):
        return None
    return next((method for method in LOADERS if hasattr(type(X), method)), None)


def is_frame(X: Any) -> bool:
    """Whether X is a frame, also a lazy one, or Arrow's record batches."""
    if _is_arrow(X[0] if isinstance(X, list) and X else X, "RecordBatch") or _loading_method(X):
        return True
    if not hasattr(type(X), "columns"):  # Arrays need no import.
        return False
    from narwhals.stable.v2.dependencies import is_into_dataframe

    return bool(is_into_dataframe(X))


def has_names(X: Any) -> bool:
    """Whether a frame names any column by text. Otherwise they are only numbered."""
    return not hasattr(X, "iloc") or any(isinstance(name, str) for name in X.columns)


def source_of(X: Any, what: str) -> TypedSource:
    """Return the source of a frame, which messages call `what`. Raises DataError for a lazy frame."""
    import narwhals.stable.v2 as narwhals

    if method := _loading_method(X):
        raise DataError(
            f"{what} is a {type(X).__name__}, which is lazy and holds no rows yet: call its {method}() first"
        )
    if isinstance(X, list) or _is_arrow(X, "RecordBatch"):
        X = sys.modules["pyarrow"].Table.from_batches(X if isinstance(X, list) else [X])
    if _is_arrow(X, "Table"):
        return arrow_source(what, X.schema, X.column, len(X))
    if hasattr(X, "iloc"):  # narwhals takes no frame whose names repeat.
        source = _source(what, [*map(name_of, X.columns)], lambda position: X.iloc[:, position], len(X))
        levels = range(X.index.nlevels)
        return replace(
            source, index_captions=lambda: _captions_of(X.index.get_level_values(one).to_series() for one in levels)
        )
    frame = narwhals.from_native(X, eager_only=True)
    names = frame.columns
    return _source(what, names, lambda position: frame.get_column(names[position]).to_native(), len(frame))


def arrow_source(
    path: Path | str, schema: Any, series: Callable[[int], Any], rows: int, categorical: Collection[str] = ()
) -> TypedSource:
    """Return the source of an Arrow table or a Parquet file. A named index of pandas comes first."""
    import pyarrow

    described = schema.pandas_metadata or {}
    categorical = {*categorical, *(one.name for one in schema if pyarrow.types.is_dictionary(one.type))}
    source = _source(
        path, schema.names, lambda position: _with_periods(series(position), schema.field(position)), rows, categorical
    )
    levels = described.get("index_columns", [])
    for level in levels:  # pandas stores a range by its bounds alone.
        if isinstance(level, dict) and isinstance(level["name"], str) and level["name"] not in source.first:
            numbers = np.arange(level["start"], level["stop"], level["step"])
            if len(numbers) == rows:
                levels = [source.append(numbers, "index", level["name"])]
    index = [source.first.index(level) for level in levels if level in source.first]
    order = index + [position for position in range(len(source.first)) if position not in index]
    names = [source.first[position] for position in order]
    loaders = [source.loaders[position] for position in order]
    return replace(source, first=names, loaders=loaders, declared_index=frozenset(range(len(index))))


def _with_periods(column: Any, described: Any) -> Any:
    """Convert a column to periods of pandas if it holds their ordinals. Arrow knows their type only if pandas has told it."""
    metadata = described.metadata or {}
    if getattr(described.type, "extension_name", "") == "pandas.period":
        frequency = described.type.freq
    elif metadata.get(b"ARROW:extension:name") == b"pandas.period":
        frequency = json.loads(metadata[b"ARROW:extension:metadata"])["freq"]
    else:
        return column
    pandas = need("pandas", f'the periods of the column "{described.name}"', error=DataError)
    periods = [
        None if ordinal is None else pandas.Period(ordinal=ordinal, freq=frequency) for ordinal in column.to_pylist()
    ]
    return pandas.Series(periods, dtype=object)


def _source(
    path: Path | str, names: list[str], series: Callable[[int], Any], rows: int, categorical: Collection[str] = ()
) -> TypedSource:
    kept = [position for position, name in enumerate(names) if not name.startswith("__index_level_")]
    loaders: list[Callable[[], Column]] = [
        _FrameColumn(partial(series, one), f'{path}: the column "{names[one]}"', names[one] in categorical)
        for one in kept
    ]
    source = TypedSource(path, [names[position] for position in kept], loaders, rows)
    return replace(source, index_captions=lambda: _captions_of(map(series, set(range(len(names))) - set(kept))))


@dataclass(frozen=True)
class _FrameColumn:
    """Reads a column of a frame or a Parquet file when it is called."""

    series: Callable[[], Any]
    what: str
    is_categorical: bool

    def __call__(self) -> Column:
        column = column_of(self.series(), self.what, self.is_categorical)
        if column.kind is not Kind.TEXT or column.is_categorical:
            return column
        # A marker such as "?" makes pandas read numbers as text. Such a column is read like that of a text file.
        if len(column.texts) <= 2 * sum(map(is_number, column.texts)) < 2 * len(column.texts):
            return Column.of_text(column.texts, column.cells)
        return column


def _series(values: Any) -> Any:
    """Return a series of any library, or the only column of a frame, as a series of narwhals. Otherwise return None."""
    if _is_arrow(values, "Array"):
        values = sys.modules["pyarrow"].chunked_array([values])
    elif _is_arrow(values, "Table", "RecordBatch") and values.num_columns == 1:
        return _series(values.column(0))
    elif hasattr(getattr(values, "dtype", None), "fill_value") and hasattr(values, "sparse"):
        values = values.sparse.to_dense()
    if not hasattr(values, "to_numpy"):  # Arrays need no import.
        return None
    import narwhals.stable.v2 as narwhals

    if is_frame(values):
        return narwhals.from_native(values, eager_only=True)[:, 0] if values.shape[1] == 1 else None
    found = narwhals.from_native(values, series_only=True, pass_through=True)
    return found if isinstance(found, narwhals.Series) else None


def null_rows(values: Any) -> Array:
    """Return which entries of a series are null. NumPy would give them other values, or none. Other objects have none."""
    series = _series(values)
    return np.zeros(0, bool) if series is None else np.asarray(series.is_null().to_numpy(), bool)


def column_of(values: Any, what: str, is_categorical: bool = False) -> Column:
    """Read a series, an array or a list. Raises DataError, which begins with `what`."""
    is_pandas = hasattr(values, "iloc") and isinstance(getattr(values, "dtype", None), np.dtype)
    if is_pandas and values.dtype.kind in "fiub":  # narwhals would take most of the time of a wide frame.
        array = values.to_numpy()
        is_null = np.isnan(array)
        return replace(
            _of_array(array[~is_null] if is_null.any() else array, is_null, what), is_categorical=is_categorical
        )
    series = _series(values)
    if series is None:
        array = np.asarray(values, object if isinstance(values, list | tuple) else None)
        if array.dtype.kind == "M":
            array = array.astype("datetime64[us]")
        if array.ndim == 0 or array.size != len(array):
            raise DataError(f"{what} has shape {array.shape}: give one value for each row")
        return _of_array(array.ravel(), np.zeros(len(array), bool), what)
    import narwhals.stable.v2 as narwhals

    dtype = series.dtype
    if dtype.is_nested():
        raise _nested(what)
    is_null = null_rows(values)
    if dtype.is_integer() or dtype.is_float() or dtype == narwhals.Boolean:
        present = (series.drop_nulls() if is_null.any() else series).to_numpy()
        column = _of_array(present, is_null, what)
    else:
        column = _of_objects(series.to_list(), is_null, what)
    return replace(column, is_categorical=is_categorical or isinstance(dtype, narwhals.Categorical | narwhals.Enum))


def _of_array(present: Array, is_null: Array, what: str) -> Column:
    """Build a column from the entries of the rows that are not null."""
    kind = present.dtype.kind
    if kind == "f" and not np.isinf(present).any():
        return Column(Kind.NUMBERS, _spread(present.astype(np.float64, copy=False), is_null, np.nan))
    if kind in "iu" and not is_null.any():
        return Column(Kind.NUMBERS, present)
    if kind == "b":
        return Column.of_codes(Kind.BOOLEANS, ["False", "True"], _spread(present.astype(np.int8), is_null, NULL))
    return _of_objects(_spread(present.astype(object), is_null, None).tolist(), is_null, what)


def _spread(present: Array, is_null: Array, null: Any) -> Array:
    if not is_null.any():
        return present
    cells = np.full(len(is_null), null, present.dtype)
    cells[~is_null] = present
    return cells


def _of_objects(cells: list[Any], is_null: Array, what: str) -> Column:
    """Build a column from Python's objects, whose types decide its kind."""
    for row in np.flatnonzero(is_null):
        cells[row] = None
    if any(issubclass(kind, NESTED) for kind in set(map(type, cells))):
        raise _nested(what)
    places = {cell: place for place, cell in enumerate(dict.fromkeys(cells))}
    codes = np.fromiter(map(places.__getitem__, cells), np.int64, len(cells))
    distinct = [None if _is_null(cell) else cell for cell in places]
    if any(isinstance(cell, bytes) for cell in distinct):
        return _of_objects(byte_strings.texts(cells, what), is_null, what)
    present = [cell for cell in distinct if cell is not None]
    kind = Kind.CELLS
    if present and all(isinstance(cell, bool | np.bool_) for cell in present):
        kind = Kind.BOOLEANS
    elif present and all(isinstance(cell, str) for cell in present):
        kind = Kind.TEXT
    elif all(isinstance(cell, Real | Decimal) and np.isfinite(float(cell)) for cell in present):
        kind = Kind.NUMBERS
        if all(abs(cell) < EXACT for cell in present):
            return Column(kind, np.array([np.nan if cell is None else float(cell) for cell in distinct])[codes])
    return Column.of_codes(kind, [None if cell is None else spelled(cell) for cell in distinct], codes)


def _is_null(cell: Any) -> bool:
    pandas = sys.modules.get("pandas")
    if cell is None or (pandas is not None and (cell is pandas.NA or cell is pandas.NaT)):
        return True
    return isinstance(cell, float | np.floating | Decimal) and bool(np.isnan(float(cell)))


def _nested(what: str) -> DataError:
    return DataError(
        f"{what} is nested: its cells hold lists or records. Leave it out, or give each of their entries a column"
    )
