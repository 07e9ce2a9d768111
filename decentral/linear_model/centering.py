"""Notice that each rank has centered its columns by its own rows, as a `StandardScaler` before the fit does.

Such a column has the mean 0 on every rank. So has that of a balanced design, but it has the same shape on all.
"""

import math
from typing import Any

import numpy as np

from decentral.data import sparse
from decentral.errors import EstimatorError
from decentral.linear_model.callers import OWN_PREPROCESSING
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

ROUNDING = 1e-9
"""A mean that is this small beside the values is 0."""
SINGLE_ROUNDING = 1e-5
"""That share for a column with the variance 1, which may have been computed in float32."""
MANY_VALUES = 10
"""Fewer distinct values, or whole numbers, may add up to 0 by chance."""
FIRST_ROWS = 1000


def refuse_own_centering(X: Any, names: list[str], ranks: Ranks) -> None:
    """Raise EstimatorError on all ranks if each has centered some column by itself. COLLECTIVE."""
    of_ranks = ranks.all_gather(_nearly_centered(X))
    columns = sorted(set.intersection(*map(set, of_ranks)))
    if not columns:
        return
    skewness_of_ranks = ranks.all_gather([_skewness_if_centered(X[:, column]) for column in columns])
    for column, skewness in zip(columns, zip(*skewness_of_ranks, strict=True), strict=True):
        if None not in skewness and max(skewness) - min(skewness) > SINGLE_ROUNDING:
            raise EstimatorError(
                f'the column "{names[column]}" has the mean 0 on every rank, as if each had fitted its own scaler, so a '
                "value would mean something else on each. Pass the unscaled columns: standardize=True scales by the rows "
                f'of all ranks. If centering by site is meant, pass allow="{OWN_PREPROCESSING}"'
            )


def _nearly_centered(X: Any) -> list[int]:
    """Rule out the usual columns in one pass. Centered columns are not sparse."""
    if sparse.is_sparse(X):
        return []
    means = np.ones(len(X)) @ X / len(X)
    sizes = np.abs(X[:FIRST_ROWS]).max(axis=0)
    columns: list[int] = np.flatnonzero(np.abs(means) <= 10 * SINGLE_ROUNDING * sizes).tolist()
    return columns


def _skewness_if_centered(values: Array) -> float | None:
    """A scaler turns a constant column into zeros, whose skewness counts as 0."""
    squares = float(values @ values)
    if not squares:
        return 0.0
    count = len(values)
    size = math.sqrt(squares / count)
    is_standardized = min(abs(squares - count), abs(squares - (count - 1))) <= SINGLE_ROUNDING / 10 * count
    allowed = SINGLE_ROUNDING if is_standardized else ROUNDING
    if abs(values.mean()) > allowed * size or not (values % 1).any():
        return None
    if not is_standardized and len(np.unique(values)) <= MANY_VALUES:
        return None
    return float(np.mean((values / size) ** 3))
