"""The argument X of an estimator, as a matrix or as typed columns."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.data import agreement, encoder, sparse, typed_columns
from decentral.data.columns import not_a_number
from decentral.data.table_source import TypedTable, places_of
from decentral.data.typed_table import Column, Kind
from decentral.errors import EstimatorError, listed
from decentral.linear_model import samples


@dataclass(frozen=True)
class Table:
    """The argument X on one rank.

    Attributes:
        names: The names of the columns. As in scikit-learn, there are none if a frame only numbers them.
        matrix: An array or a sparse matrix if all columns have numbers, and otherwise None.
        columns: The typed columns, unless X was a matrix.
    """

    shape: tuple[int, int]
    names: list[str]
    matrix: Any = None
    columns: Sequence[Column] = ()

    def in_order(self, names: list[str]) -> Table:
        """Return the table with these of its columns."""
        if names == self.names:
            return self
        positions = agreement.positions([{"name": name} for name in self.names], [{"name": name} for name in names])
        matrix = None if self.matrix is None else self.matrix[:, positions]
        columns = [self.columns[position] for position in positions] if self.columns else []
        return Table((self.shape[0], len(names)), names, matrix, columns)


def table_of(X: Any, wanted: Sequence[str] = ()) -> Table:
    """Check the argument X. If a frame has names, only the `wanted` columns are read, in this order. By default all are."""
    if not typed_columns.is_frame(X):
        matrix = samples.matrix(X)
        return Table(matrix.shape, [], matrix)
    source = typed_columns.source_of(X, "X")
    chosen = [position for position in range(len(source.first)) if position not in source.declared_index]
    names = []
    if typed_columns.has_names(X):
        places = {name: position for position, name in enumerate(source.first)}
        if repeated := [name for position, name in enumerate(source.first) if places[name] != position]:
            raise EstimatorError(f'X has several columns called "{repeated[0]}": rename them')
        for name in set(wanted) - places.keys():  # As among sites, the letter case may differ.
            alike = places_of(name, source.first)
            if alike and source.first[alike[0]] not in wanted:
                places[name] = alike[0]
        if missing := [name for name in wanted if name not in places]:
            raise EstimatorError(f"X lacks the columns {listed(missing)}, which the model was fitted to")
        chosen = [places[name] for name in wanted] or chosen
        names = [source.first[position] for position in chosen]
    shape = source.rows, len(chosen)
    if sparse.is_sparse(stored := sparse.of_frame(X)):
        return Table(shape, names, samples.matrix(stored[:, chosen]))
    samples.check_shape(shape)
    table = source.read(chosen)
    columns = [_checked(table, position, is_new=bool(wanted)) for position in chosen]
    if any(column.values is not None for column in columns):
        return Table(shape, names, columns=columns)
    return Table(shape, names, np.column_stack([column.numbers() for column in columns]), columns)


def _checked(table: TypedTable, position: int, is_new: bool) -> Column:
    """Return numbers, or a column with `values`. The text of new rows is left to the encoder."""
    column = table.columns[position]
    what = f"the column {table.source.name(position)} of X"
    typed = column.typed()
    if column.nulls().any():
        raise EstimatorError(f"{what} contains NaN or another missing value: leave out these rows, or fill them")
    if typed.nulls().any():
        marker = column.cell(int(typed.nulls().argmax()))
        raise EstimatorError(
            f'{what} has numbers as text, beside "{marker}": convert it to numbers, or give it the dtype "category"'
        )
    if not is_new and (fault := not_a_number(table, position)):
        raise EstimatorError(
            f'X, {fault}. Convert the column to numbers, leave it out, or give it the dtype "category"'
        )
    if typed.is_categorical:
        return typed.coded()
    if typed.kind is Kind.BOOLEANS:
        return Column(Kind.NUMBERS, samples.numbers(typed.numbers(), what))
    return typed


def encoded(table: Table, inputs: Sequence[dict[str, Any]]) -> Any:
    """Return the features of these inputs as a sparse matrix. Raises DataError for a cell that does not suit its input."""
    columns = table.columns
    if not columns:
        matrix = table.matrix.toarray() if sparse.is_sparse(table.matrix) else table.matrix
        columns = [Column(Kind.NUMBERS, numbers) for numbers in matrix.T]
    return encoder.sparse_features(columns, inputs, table.shape[0])


def table_of_cells(X: Any) -> Table:
    """Read rows without names, such as lists, for a model that was fitted to text."""
    cells = np.asarray(X, object)
    samples.check_shape(cells.shape)
    return Table(cells.shape, [], columns=[typed_columns.column_of(column, "X") for column in cells.T])
