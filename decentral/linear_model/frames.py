"""Read the columns of a frame by their types, and one-hot encode text and categories.

An *input* describes a column as in `Dataset.inputs`: its "name", and the "values" that get a feature each.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from numbers import Real
from typing import Any

import numpy as np

from decentral.data import new_rows, sparse, typed_columns
from decentral.errors import EstimatorError, listed
from decentral.linear_model import samples
from decentral.state import Array


@dataclass(frozen=True)
class Categories:
    """A column of text or categories.

    Attributes:
        values: The distinct values as text.
        codes: For each row, the index of its value.
        is_declared: Whether the column has a categorical type.
    """

    values: list[str]
    codes: Array
    is_declared: bool


@dataclass(frozen=True)
class Table:
    """The argument X on one rank.

    Attributes:
        names: The names of the columns. As in scikit-learn, there are none unless all are strings.
        matrix: An array or a sparse matrix if all columns have numbers, and otherwise None.
        columns: Otherwise the numbers or the `Categories` of each column.
    """

    shape: tuple[int, int]
    names: list[str]
    matrix: Any = None
    columns: Sequence[Array | Categories] = ()

    def column(self, position: int) -> Array | Categories:
        if self.matrix is None:
            return self.columns[position]
        if sparse.is_sparse(self.matrix):
            return np.ravel(self.matrix[:, [position]].toarray())
        return np.asarray(self.matrix[:, position])

    def in_order(self, names: list[str]) -> Table:
        """Return the table with these of its columns."""
        if names == self.names:
            return self
        places = {name: position for position, name in enumerate(self.names)}
        positions = [places[name] for name in names]
        shape = self.shape[0], len(names)
        if self.matrix is None:
            return Table(shape, names, columns=[self.columns[position] for position in positions])
        return Table(shape, names, self.matrix[:, positions])


def table_of(X: Any, wanted: Sequence[str] = ()) -> Table:
    """Check the argument X. If a frame has names, only the `wanted` columns are read, in this order. By default all are."""
    if not typed_columns.is_frame(X):
        matrix = samples.matrix(X)
        return Table(matrix.shape, [], matrix)
    names = typed_columns.names_of(X)
    if not all(isinstance(name, str) for name in names):
        names = []
    if not names or not wanted:
        wanted = names
    if missing := [name for name in wanted if name not in set(names)]:
        raise EstimatorError(f"X lacks the columns {listed(missing)}, which the model was fitted to")
    if sparse.is_sparse(stored := sparse.of_frame(X)):
        return Table(stored.shape, names, samples.matrix(stored)).in_order(list(wanted))
    samples.check_shape(X.shape)
    columns = [_checked(column) for column in typed_columns.columns_of(X, wanted)]
    shape = X.shape[0], len(columns)
    numbers = [column for column in columns if isinstance(column, np.ndarray)]
    if len(numbers) == len(columns):
        return Table(shape, list(wanted), np.column_stack(numbers))
    return Table(shape, list(wanted), columns=columns)


def _checked(column: typed_columns.Column) -> Array | Categories:
    what = f'the column "{column.name}" of X'
    if column.is_null.any():
        raise EstimatorError(f"{what} contains NaN or another missing value: leave out these rows, or fill them")
    values = column.values
    if column.is_categorical:
        return _categories(values, is_declared=True)
    if values.dtype.kind not in "OUS":
        return samples.numbers(values, what)
    types = set(map(type, values.tolist()))
    if all(issubclass(kind, Real | Decimal | np.bool_) for kind in types):
        return samples.numbers(values, what)
    if all(issubclass(kind, str | bytes) for kind in types):
        return _categories(values, is_declared=False)
    found = listed(sorted(kind.__name__ for kind in types))
    raise EstimatorError(f"{what} has values of the types {found}: give it only numbers, or only text")


def _categories(values: Array, is_declared: bool) -> Categories:
    cells = values.tolist()
    spellings = {cell: _spelled(cell) for cell in set(cells)}
    distinct = sorted(set(spellings.values()))
    places = {text: place for place, text in enumerate(distinct)}
    codes = np.fromiter((places[spellings[cell]] for cell in cells), np.int64, len(cells))
    return Categories(distinct, codes, is_declared)


def _spelled(value: Any) -> str:
    """The categories 1 and 1.0 are the same."""
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value)


def encoded(table: Table, inputs: Sequence[dict[str, Any]]) -> Any:
    """Return the features of these inputs as a sparse matrix, which has one entry for each cell.

    Raises:
        DecentralError: If a column has another type than its input, or a value that the input lacks.
    """
    from scipy.sparse import csr_array

    values = np.ones(table.shape)
    features = np.zeros(table.shape, np.int64)
    first = 0
    for position, wanted in enumerate(inputs):
        column = table.column(position)
        features[:, position] = first
        if "values" in wanted:
            features[:, position] += _places(column, wanted)
        elif isinstance(column, Categories):
            values[:, position] = _as_in_training(column, wanted, np.arange(len(column.values)))[column.codes, 0]
        else:
            values[:, position] = column
        first += len(wanted.get("values", [None]))
    starts = np.arange(table.shape[0] + 1) * table.shape[1]
    return sparse.canonical(csr_array((values.ravel(), features.ravel(), starts), shape=(table.shape[0], first)))


def _places(column: Array | Categories, wanted: dict[str, Any]) -> Array:
    """Return the index of each row's value among those of an input."""
    if not isinstance(column, Categories):
        column = _categories(column, is_declared=True)
    known = {value: place for place, value in enumerate(wanted["values"])}
    places = np.array([known.get(value, -1) for value in column.values])
    unknown = np.flatnonzero(places < 0)
    if len(unknown):
        places[unknown] = _as_in_training(column, wanted, unknown).argmax(axis=1)
    of_rows: Array = places[column.codes]
    return of_rows


def _as_in_training(column: Categories, wanted: dict[str, Any], chosen: Array) -> Array:
    """Encode some values of a column that are written otherwise than in training, such as "1.0", or refuse them."""
    _, first_rows = np.unique(column.codes, return_index=True)
    cells = [[column.values[code]] for code in chosen]
    return new_rows.encode(cells, [wanted], row_numbers=first_rows[chosen].tolist())


def table_of_cells(X: Any) -> Table:
    """Read rows without names, such as lists, for a model that was fitted to text."""
    cells = np.asarray(X, object)
    samples.check_shape(cells.shape)
    is_null = np.zeros(len(cells), bool)
    columns = []
    for position, values in enumerate(cells.T):
        columns.append(_checked(typed_columns.Column(position, values, is_null, is_categorical=False)))
    return Table(cells.shape, [], columns=columns)


def feature_names(inputs: Sequence[dict[str, Any]]) -> list[str]:
    names = []
    for column in inputs:
        names += [f"{column['name']}={value}" for value in column.get("values", ())] or [column["name"]]
    return names
