"""Check arrays among the arguments of `fit` on one rank. The messages have the phrases that scikit-learn's checks look for."""

import warnings
from decimal import Decimal
from numbers import Real
from typing import Any

import numpy as np

from decentral.data import sample_weights, sparse, typed_columns
from decentral.errors import EstimatorError
from decentral.linear_model.scikit_learn import DataConversionWarning
from decentral.state import Array


def matrix(X: Any) -> Any:
    """Return X, which is no frame, as a float64 array or sparse matrix."""
    if sparse.is_sparse(X):
        check_shape(X.shape)
        _refuse_complex(X)
        X = sparse.canonical(X)
        _check_finite(X.data, "X")
        return X
    X = numbers(X, "X")
    check_shape(X.shape)
    return X


def numbers(values: Any, name: str) -> Array:
    """Return finite float64 values."""
    array = _as_array(values, name)
    try:
        array = array.astype(np.float64, copy=False)
    except (TypeError, ValueError) as error:
        remedy = ""
        if name == "X":
            remedy = ". To have text one-hot encoded, pass a data frame"
        raise EstimatorError(f"{name} must have numbers: {error}{remedy}") from None
    _check_finite(array, name)
    return array


def targets(y: Any, rows: int) -> Array:
    """Return y as a vector with one entry for each row of X."""
    if y is None:
        raise EstimatorError("fit requires y to be passed, but the target y is None")
    if typed_columns.null_rows(y).any():
        raise EstimatorError("y contains NaN or another missing value: leave out these rows")
    array = _as_array(y, "y")
    if array.shape == (rows, 1):
        warnings.warn(
            "A column-vector y was passed when a 1d array was expected: pass y.ravel()",
            DataConversionWarning,
            stacklevel=2,
        )
        array = array.ravel()
    if array.shape != (rows,):
        raise EstimatorError(f"y has the shape {array.shape}, and X has {rows} rows: give one target for each row")
    return array


def weights(sample_weight: Any, rows: int) -> Array | None:
    """Return a weight for each row, or None."""
    if sample_weight is None:
        return None
    if isinstance(sample_weight, Real):
        sample_weight = np.full(rows, float(sample_weight))
    return sample_weights.checked(_as_array(sample_weight, "sample_weight"), rows, "sample_weight")


def labels(y: Array) -> Array:
    """Return the targets of a classifier, which are all text or all whole numbers."""
    if y.dtype.kind == "T":  # NumPy's StringDType, which may have missing values
        y = y.astype(object)
    if y.dtype.kind in "USb" or (y.dtype.kind == "O" and all(isinstance(label, str) for label in y)):
        return y
    if y.dtype.kind == "O" and all(isinstance(label, Decimal) for label in y):
        y = y.astype(np.float64)
    if y.dtype.kind == "O":
        if any(label is None or isinstance(label, str) for label in y):
            raise EstimatorError("y mixes text with numbers or missing values: give labels of one type")
        y = np.array(y.tolist())
    if (numbers(y, "y") % 1).any():
        raise EstimatorError("Unknown label type: continuous. y must have classes; for a regression, use Ridge")
    return y


def _as_array(values: Any, name: str) -> Array:
    if np.ma.is_masked(values):
        raise EstimatorError(f"{name} has masked entries: leave out these rows, or give values with {name}.filled(…)")
    try:
        array = np.asarray(values)
    except (TypeError, ValueError) as error:
        raise EstimatorError(f"{name} is not an array: {error}") from None
    _refuse_complex(array)
    if array.dtype.kind in "mM":
        raise EstimatorError(f"{name} has times: convert them to numbers, such as days")
    return array


def _refuse_complex(values: Any) -> None:
    if values.dtype.kind == "c":
        raise EstimatorError("Complex data not supported: give real numbers")


def _check_finite(values: Array, name: str) -> None:
    if not np.isfinite(values).all():
        raise EstimatorError(f"{name} contains NaN or infinity: leave out these rows, or replace the values")


def check_shape(shape: tuple[int, ...]) -> None:
    if len(shape) != 2:
        raise EstimatorError(
            f"X has the shape {shape}, and must have (rows, features). Reshape your data: X.reshape(-1, 1) is one "
            "feature, and X.reshape(1, -1) is one row"
        )
    for count, what in zip(shape, ("sample(s)", "feature(s)"), strict=True):
        if not count:
            raise EstimatorError(f"X has 0 {what} (shape={shape}) while a minimum of 1 is required.")
