"""Check the arguments X and y on one rank. The error messages have the phrases that scikit-learn's checks look for."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np

from decentral.data import sparse
from decentral.data.data_frames import is_frame
from decentral.errors import EstimatorError
from decentral.linear_model.scikit_learn import DataConversionWarning
from decentral.state import Array


def column_names(X: Any) -> list[str]:
    """Return the names of a frame's columns. As in scikit-learn, only strings count as names."""
    if not hasattr(X, "columns") or not all(isinstance(name, str) for name in X.columns):
        return []
    names = list(X.columns)
    if len(set(names)) < len(names):
        repeated = next(name for name in names if names.count(name) > 1)
        raise EstimatorError(f'X has several columns called "{repeated}": rename them')
    return names


def features(X: Any) -> Any:
    """Return X as a float64 array or sparse matrix. A frame with text or categories stays a frame."""
    if is_frame(X):
        _check_frame(X)
        if any(dtype.kind == "O" for dtype in X.infer_objects().dtypes):
            _check_shape(X.shape)
            return X.infer_objects()
        X = sparse.of_frame(X)
    if is_frame(X):
        X = X.to_numpy(np.float64)
    if sparse.is_sparse(X):
        _check_shape(X.shape)
        _refuse_complex(X)
        X = sparse.canonical(X)
        _check_finite(X.data, "X")
        return X
    X = numbers(X, "X")
    _check_shape(X.shape)
    return X


def numbers(values: Any, name: str) -> Array:
    """Return finite float64 values."""
    array = _as_array(values, name)
    try:
        array = array.astype(np.float64, copy=False)
    except (TypeError, ValueError) as error:
        remedy = ""
        if name == "X":
            remedy = ". To have text one-hot encoded, pass a pandas DataFrame"
        raise EstimatorError(f"{name} must have numbers: {error}{remedy}") from None
    _check_finite(array, name)
    return array


def targets(y: Any, rows: int) -> Array:
    """Return y as a vector with one entry for each row of X."""
    if y is None:
        raise EstimatorError("fit requires y to be passed, but the target y is None")
    if hasattr(y, "isna") and np.asarray(y.isna()).any():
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


def labels(y: Array) -> Array:
    """Return the targets of a classifier, which are all text or all whole numbers."""
    if y.dtype.kind in "USb" or (y.dtype.kind == "O" and all(isinstance(label, str) for label in y)):
        return y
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


def _check_frame(frame: Any) -> None:
    for name, column in frame.items():
        _refuse_complex(column)
        if column.dtype.kind in "mM":
            raise EstimatorError(f'the column "{name}" of X has times: convert them to numbers, such as days')
        if column.isna().any():
            raise EstimatorError(
                f'the column "{name}" of X contains NaN or another missing value: use X.dropna() or X.fillna(…)'
            )
        if column.dtype.kind == "f":
            _check_finite(column.to_numpy(), f'the column "{name}" of X')


def _refuse_complex(values: Any) -> None:
    if values.dtype.kind == "c":
        raise EstimatorError("Complex data not supported: give real numbers")


def _check_finite(values: Array, name: str) -> None:
    if not np.isfinite(values).all():
        raise EstimatorError(f"{name} contains NaN or infinity: leave out these rows, or replace the values")


def _check_shape(shape: tuple[int, ...]) -> None:
    if len(shape) != 2:
        raise EstimatorError(
            f"X has the shape {shape}, and must have (rows, features). Reshape your data: X.reshape(-1, 1) is one "
            "feature, and X.reshape(1, -1) is one row"
        )
    for count, what in zip(shape, ("sample(s)", "feature(s)"), strict=True):
        if not count:
            raise EstimatorError(f"X has 0 {what} (shape={shape}) while a minimum of 1 is required.")
