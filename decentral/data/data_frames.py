"""A user's pandas frame with the keys of [data]: plain numbers become arrays, and anything else is read as a table."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import byte_strings, masks, sample_weights, typed_columns
from decentral.data.arrays import as_array, as_labels
from decentral.data.columns import MISSING, NUMERIC, check_missing, too_many_values
from decentral.data.frames import CHUNK, Frame
from decentral.data.table import Row, Table, is_number
from decentral.errors import DataError, need
from decentral.state import Array

KEYS = ("label", "drop", "missing", "categorical")
"""The keys of [data] that apply to a frame, and not to arrays."""


def is_frame(X: Any) -> bool:
    return hasattr(X, "to_csv") and X.ndim == 2


def name_of(column: Any) -> str:
    """The name of a column of a frame in a table, where a number would be taken for data."""
    if str(column).replace(".", "", 1).replace("-", "", 1).isdecimal():
        return f"column {column}"
    return str(column)


def names_of(columns: Any) -> list[str]:
    """Return the names of one column or of a list of columns."""
    if isinstance(columns, list | tuple):
        return [name_of(column) for column in columns]
    return [name_of(columns)]


def header_of(frame: Any) -> list[str]:
    return [name_of(column).strip() for column in frame.columns]


def given_keys(table: Mapping[str, Any]) -> list[str]:
    """Return those of `KEYS` that have another value than their default."""
    defaults: dict[str, object] = {"drop": [], "categorical": [], "missing": "refuse"}
    return [key for key in KEYS if key in table and table[key] != defaults.get(key)]


def as_arrays(frame: Any, y: Any, table: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return "X" and "y" if the frame needs no encoding, and otherwise None. If y is None, data.label names its column."""
    keys = given_keys(table)
    if "missing" in keys:
        check_missing(table["missing"])
    if "categorical" in keys:
        return None
    if keys:
        header = header_of(frame)
        left_out = names_of(table.get("drop", []))
        has_labels = y is None and "label" in keys
        if has_labels:
            left_out.append(name_of(table["label"]))
        if any(header.count(name) != 1 for name in left_out):
            return None
        frame = frame.set_axis(header, axis=1)
        if has_labels:
            if "agent" in header:
                return None
            y = frame[left_out[-1]]
        frame = frame.drop(columns=left_out)
    if not all(_holds_numbers(column) for _, column in frame.items()):
        return None
    may_have_gaps = "missing" in keys or "label" in keys
    if may_have_gaps and (frame.isna().any(axis=None) or _has_gaps(as_column(y, "data: y"))):
        return None
    return {"X": frame, "y": y}


def _holds_numbers(column: Any) -> bool:
    if column.dtype == "category":
        return False
    return column.dtype.kind in "iufb" or as_array(column).dtype.kind in "iufb"


def _has_gaps(labels: Array) -> bool:
    if labels.dtype.kind == "f":
        return bool(np.isnan(labels).any())
    if labels.dtype.kind == "U":
        return any(label.strip().lower() in MISSING for label in np.unique(labels).tolist())
    return labels.dtype.kind == "O"


def as_column(values: Any, name: str) -> Array:
    """Convert labels, agents or groups for a table. There, data.missing decides on None, NaN and NA."""
    if np.iterable(values):
        only_masked = [cell if isinstance(cell, np.ma.MaskedArray) else 0 for cell in values]
        masks.refuse(only_masked, name)
    return np.atleast_1d(as_labels(values, name).squeeze())


def with_column(frame: Any, values: Any, key: str, name: str) -> tuple[Any, str]:
    """Append the array data.`key` to a frame, row by row. Return the new frame, and a `name` that no feature has."""
    column = as_column(values, f"data: {key}")
    rows = len(frame)
    if column.shape != (rows,):
        raise DataError(f"data: {key} has shape {column.shape}; X has {rows} rows, so it must be ({rows},)")
    while name in header_of(frame):
        name += "_"
    return frame.assign(**{name: column}), name


def with_weights(frame: Any, weights: Any) -> tuple[Any, str]:
    """Append the array data.sample_weight to a frame. Return the new frame, and the name of that column."""
    key = sample_weights.KEY
    return with_column(frame, sample_weights.checked(weights, len(frame), f"data: {key}"), key, key)


def decoded(frame: Any, dropped: Collection[str]) -> Any:
    """Return the frame with text in place of the byte strings of the columns that are read."""
    frame = frame.copy(deep=False)
    for position, name in enumerate(map(name_of, frame.columns)):
        if name not in dropped:
            byte_strings.decode_column(frame, position, f'data: the column "{name}"')
    return frame


def boolean_inputs(frame: Any) -> tuple[dict[str, Any], ...]:
    """Return `Dataset.inputs` for a frame of plain numbers, which has them only if a column is True/False."""
    from pandas.api.types import infer_dtype

    inputs = []
    for name, column in frame.items():
        if infer_dtype(column) == "boolean":
            inputs.append({"name": name, "boolean": True})
        else:
            inputs.append({"name": name})
    if any("boolean" in column for column in inputs):
        return tuple(inputs)
    return ()


def numerals(column: Any) -> list[str]:
    """Return the distinct values of a column of a text type if all spell numbers, and otherwise none.

    A marker such as "?" makes pandas read numbers as text, so a column that has one does not count.
    """
    from pandas.api.types import infer_dtype

    if infer_dtype(column) != "string":
        return []
    values = list(column.dropna().unique())
    if all(map(is_number, values)):
        return values
    return []


def are_numbers_with_markers(values: Sequence[str]) -> bool:
    """Whether the distinct values of a text column are plain numbers among a few other texts, such as "?"."""
    numbers = sum(map(is_number, values))
    return len(values) <= 2 * numbers < 2 * len(values)


def plain_categories(frame: Any, table: Mapping[str, Any], others: Collection[Any]) -> list[str]:
    """Return the text columns with values that a CSV file would refuse, such as "NA" or "36 months".

    A frame has its own marker for a gap. Words stand for gaps only if data.missing says what to do with these.
    """
    from pandas.api.types import infer_dtype

    refuses_gaps = table.get("missing", "refuse") == "refuse"
    names = []
    for name, (_, column) in zip(header_of(frame), frame.items(), strict=True):
        if name in (*others, "agent") or column.dtype.kind != "O":
            continue
        values = list(column.dropna().unique())
        if infer_dtype(values) != "string" or are_numbers_with_markers(values):
            continue
        words = [value for value in values if not is_number(value)]
        has_gap_word = any(word.strip().lower() in MISSING for word in words)
        has_units = 2 * sum(NUMERIC.match(word) is not None for word in words) >= len(values)
        is_refused = (has_gap_word and refuses_gaps) or (has_units and not has_gap_word)
        if is_refused and not too_many_values(len(values), len(frame)):
            names.append(name)
    return names


def as_pandas(X: Any) -> Any:
    """Return a frame of polars or pyarrow as one of pandas. Return anything else as it is."""
    if not typed_columns.is_foreign_frame(X):
        return X
    columns = typed_columns.columns_of(X)
    has_only_numbers = all(column.values.dtype.kind in "iufb" and not column.is_categorical for column in columns)
    if has_only_numbers and all(isinstance(name, str) for name in X.columns):
        return X  # polars names its columns as pandas does.
    pandas = need("pandas", f"reading a {type(X).__name__}", error=DataError)
    series = {column.name: pandas.Series(column.values).mask(column.is_null) for column in columns}
    return pandas.DataFrame(series).astype({column.name: "category" for column in columns if column.is_categorical})


def has_numbered_categories(column: Any) -> bool:
    """Whether a column has a categorical type, and values that a table would take for numbers or ranges."""
    if column.dtype != "category":
        return False
    categories = column.dtype.categories
    if categories.dtype.kind in "iuf" or categories.dtype.name == "interval":
        return True
    return any(NUMERIC.match(str(value)) for value in categories)


class FrameTable(Table):
    """A frame in memory as the table of a site. Its layout is known, so none is inferred.

    Args:
        name: How messages refer to it.
    """

    is_site = True
    row_word = "row"

    def __init__(self, frame: Any, name: str):
        self._data = frame
        self.path = Path(name)
        self.notes = []
        self.delimiter = ","
        self.line = 0
        self.header = True
        self.first = header_of(frame)
        columns = [column for _, column in frame.items()]
        categories = frozenset(c for c, column in enumerate(columns) if has_numbered_categories(column))
        strings = frozenset(c for c, column in enumerate(columns) if numerals(column))
        self.frame = Frame(categories=categories, strings=strings)

    def rows(self) -> Iterator[Row]:
        height = max(1, CHUNK // len(self.first))
        for first in range(0, len(self._data), height):
            chunk = self._data.iloc[first : first + height]
            columns = [_cells(column) for _, column in chunk.items()]
            for number, cells in enumerate(zip(*columns, strict=True), first):
                yield number, list(cells)


def _cells(column: Any) -> list[str]:
    cells = [str(value) for value in column.tolist()]
    for row in np.flatnonzero(column.isna()):
        cells[row] = ""
    return cells
