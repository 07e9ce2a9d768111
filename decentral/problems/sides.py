"""Arithmetic and copies for code that gets its arrays on either side: on the host or on a device."""

from typing import Any

import numpy as np

from decentral import kernels
from decentral.state import Array

DEVICE_BLOCK = 1 << 25
"""A pass over the samples on a device has temporaries of at most about this many entries."""


def is_on_device(a: Any) -> bool:
    return kernels.device is not None and hasattr(type(a), "__cuda_array_interface__")


def on_host(a: Any) -> Any:
    """Return a host array unchanged, or a copy of a device array. Unlike `Device.fetch`, it raises no deferred error."""
    return a.get() if is_on_device(a) else a


def on_side_of(a: Array, other: Any) -> Array:
    """Return the array `a` on the side of `other`."""
    if not is_on_device(other):
        return on_host(a)  # type: ignore[no-any-return]
    return a if is_on_device(a) else kernels.device_of(other).give(a)


def rows_at(a: Array, index: Array) -> Array:
    """Return a[index] for a host index. On a device, evenly spaced rows are a view."""
    if not is_on_device(a):
        return a[index]
    step = int(index[1] - index[0]) if len(index) > 1 else 1
    if len(index) and step > 0 and (np.diff(index) == step).all():
        return a[int(index[0]) : int(index[-1]) + 1 : step]
    return a[on_side_of(index, a)]


def row_dots(a: Array, b: Array) -> Array:
    """Return the inner products (K,) of the rows of two matrices (K, d)."""
    if is_on_device(a) and len(a) == 1:  # Along an axis, CuPy would give the row only one block of threads.
        return (a * b).sum().reshape(1)
    if is_on_device(a):
        return (a * b).sum(axis=1)
    return np.einsum("kd,kd->k", a, b)  # type: ignore[no-any-return]


def column_sums(a: Array) -> Array:
    """Return the sums (K,) of a tall matrix (S, K). CuPy's `sum` would give each column only one block of threads."""
    if is_on_device(a):
        return kernels.namespace(a).ones(len(a)) @ a  # type: ignore[no-any-return]
    return a.sum(axis=0)  # type: ignore[no-any-return]


def by_columns(a: Array) -> Array:
    """Return a matrix in Fortran order. It is copied only if it has another."""
    return kernels.namespace(a).ascontiguousarray(a.T).T  # type: ignore[no-any-return]


def blocks(rows: int, height: int) -> list[slice]:
    """Divide so many rows into blocks of this height, or of one row if it is 0."""
    height = max(1, height)
    return [slice(first, min(first + height, rows)) for first in range(0, rows, height)]
