"""The weights of ``data.sample_weight``. A row with the weight 2 counts like two rows, and one with 0 like none."""

from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.data import lazy, masks, sparse
from decentral.data.dataset import Raw
from decentral.data.table_source import places_of
from decentral.errors import DataError, nearest
from decentral.state import Array

KEY = "sample_weight"
"""The key of [data], and the name of the array in an .npz file."""


def is_array(value: Any) -> bool:
    """Whether a value of the key has the weights themselves, and not the name of a column."""
    return np.ndim(value) > 0


def checked(values: Any, rows: int, name: str) -> Array:
    """Return a finite weight of at least 0 for each row, or raise DataError, which begins with `name`."""
    masks.refuse(values, name)
    try:
        weights = np.asarray(values, np.float64)
    except (TypeError, ValueError) as error:
        raise DataError(f"{name} must have numbers: {error}") from None
    if weights.shape != (rows,):
        raise DataError(f"{name} has the shape {weights.shape}, and X has {rows} rows: give one weight for each row")
    is_valid = np.isfinite(weights) & (weights >= 0)
    if not is_valid.all():
        row = int(np.argmin(is_valid))
        raise DataError(f"{name} is {weights[row]:g} in row {row}: give finite weights of at least 0")
    return weights


def attached(raw: Raw, column: Any, source: str) -> Raw:
    """Return the samples with the weights that the key selects, or without any if `column` is None. Raises DataError."""
    if column is None:
        return replace(raw, weights=None)
    if not isinstance(column, str):
        raise DataError(f"data.{KEY} = {column!r}: give the name of a column, or in Python an array")
    if raw.weights is None or column != KEY:
        raw = _from_column(raw, column, source)
    return replace(raw, weights=checked(raw.weights, len(raw.labels), f"{source}: data.{KEY}"))


def _from_column(raw: Raw, column: str, source: str) -> Raw:
    """Move a column, which was read as a feature, into the weights."""
    inputs = {one["name"]: one for one in raw.inputs}
    header = [*(inputs or raw.columns)]
    column = next((header[place] for place in places_of(column, header)), column)
    if "values" in inputs.get(column, {}) or "mean" in inputs.get(column, {}):
        raise DataError(f'{source}: data.{KEY} needs a number in each row, and the column "{column}" has text or gaps')
    if column not in raw.columns:
        raise DataError(f'{source}: data.{KEY} = "{column}" names no column{nearest(column, raw.columns)}')
    if len(raw.columns) == 1:
        raise DataError(f'{source}: data.{KEY} = "{column}" leaves no feature')
    position = raw.columns.index(column)
    if sparse.is_sparse(raw.X):
        weights = sparse.dense(raw.X[:, [position]], source)
    else:
        weights = lazy.loaded(lazy.applied(raw.X, lambda rows: rows[:, [position]]))
    return replace(raw.without(column), weights=weights[:, 0])
