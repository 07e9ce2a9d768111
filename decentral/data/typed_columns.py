"""The columns of a frame of pandas, polars or pyarrow, as arrays. narwhals reads all of them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from decentral.errors import DataError
from decentral.state import Array


@dataclass(frozen=True)
class Column:
    """A column of a frame. An entry of `values` means nothing where `is_null` is true."""

    name: Any
    values: Array
    is_null: Array
    is_categorical: bool


def is_frame(X: Any) -> bool:
    """Whether X is a frame that holds its rows. A lazy frame does not."""
    if not hasattr(X, "columns"):  # Arrays need no import.
        return False
    from narwhals.dependencies import is_into_dataframe

    return bool(is_into_dataframe(X))


def is_foreign_frame(X: Any) -> bool:
    """Whether X is the frame of another library than pandas."""
    return not hasattr(X, "to_csv") and is_frame(X)


def names_of(X: Any) -> list[Any]:
    """Return the names of a frame's columns. Raise DataError if they repeat."""
    return list(_frame(X).columns)


def _frame(X: Any) -> Any:
    import narwhals

    try:
        return narwhals.from_native(X, eager_only=True)
    except narwhals.exceptions.DuplicateError:
        names = list(getattr(X, "column_names", X.columns))
        repeated = next(name for name in names if names.count(name) > 1)
        raise DataError(f'X has several columns called "{repeated}": rename them') from None


def columns_of(X: Any, names: Sequence[Any] = ()) -> list[Column]:
    """Return these columns of a frame, or by default all."""
    import narwhals

    frame = _frame(X)
    columns = []
    for series in map(frame.get_column, names or frame.columns):
        is_categorical = isinstance(series.dtype, narwhals.Categorical | narwhals.Enum)
        columns.append(Column(series.name, series.to_numpy(), series.is_null().to_numpy(), is_categorical))
    return columns
