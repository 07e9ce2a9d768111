"""Samples that stay on disk until their rows are needed, so that a rank holds only its own.

The functions also take arrays, and give the same bits for both.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from functools import reduce
from typing import Any

import numpy as np

from decentral.state import Array

SMALL = 1 << 23
"""Samples of at most this many bytes are simply read."""
BLOCK = 1 << 17
"""About this many entries are processed at once."""


class Origin(IntEnum):
    """Where rows are read from. Rows of several origins have the last of these."""

    MAPPED = 0
    DECODED = 1
    """Reading is slow, so rows in repeated use should be kept."""
    TEMPORARY = 2
    """A file that only this process has."""


class Rows:
    """A matrix of `count` rows, which `read` returns by their numbers.

    Indexing it gives an array. `numpy.asarray` reads all rows.
    """

    ndim = 2
    nbytes = 0

    def __init__(self, count: int, read: Callable[[Array], Array], origin: Origin = Origin.MAPPED):
        self.read = read
        self.origin = origin
        nothing = read(np.zeros(0, np.int64))
        self.dtype = nothing.dtype
        self.shape = (count, nothing.shape[1])
        self.size = count * nothing.shape[1]

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, key: Any) -> Any:
        if isinstance(key, tuple):
            return np.asarray(self)[key]
        index = np.arange(len(self))[key]
        return self.read(index.reshape(-1)).reshape(*index.shape, self.shape[1])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return self.read_into(np.empty(self.shape, dtype or self.dtype))

    def read_into(self, out: Array) -> Array:
        first = 0
        for block in blocks(self):
            out[first : first + len(block)] = block
            first += len(block)
        return out


def of_mapped(X: Array, origin: Origin = Origin.MAPPED) -> Any:
    """Return a large mapped matrix of numbers as `Rows`, and any other array as a copy."""
    # NumPy adds up a single column in another order than `column_sums`.
    if X.nbytes <= SMALL or X.ndim != 2 or X.shape[1] == 1 or X.dtype.kind not in "iufb":
        return np.array(X)
    return Rows(len(X), np.asarray(X).__getitem__, origin)


def in_blocks(X: Any) -> Any:
    """Return a large matrix in C order as `Rows`, so that working on it takes no copy of it. Return anything else as it is."""
    if isinstance(X, np.ndarray) and X.flags.c_contiguous:
        return of_array(X)
    return X


def of_array(X: Any) -> Any:
    """Like `in_blocks`, for a matrix in any order. Sums over its rows may then be rounded differently."""
    is_matrix = isinstance(X, np.ndarray) and X.ndim == 2 and X.shape[1] > 1
    if is_matrix and 8 * X.size > SMALL:
        return Rows(len(X), X.__getitem__, Origin.TEMPORARY)
    return X


def blocks(X: Any, least_rows: int = 1) -> Iterator[Array]:
    """Yield consecutive blocks of rows. An array is one block."""
    if not isinstance(X, Rows):
        yield X
        return
    step = max(least_rows, BLOCK // X.shape[1])
    for first in range(0, len(X), step):
        yield X.read(np.arange(first, min(first + step, len(X))))


def taken(X: Any, key: Array | slice) -> Any:
    """Return X[key] without reading it."""
    if not isinstance(X, Rows):
        return X[key]
    if isinstance(key, slice):
        span = range(len(X))[key]
        return Rows(len(span), lambda index: X.read(span.start + span.step * index), X.origin)
    return Rows(len(key), lambda index: X.read(key[index]), X.origin)


def applied(X: Any, function: Callable[[Array], Array]) -> Any:
    """Return function(X) without reading it. The function must treat each row by itself."""
    if not isinstance(X, Rows):
        return function(X)
    return Rows(len(X), lambda index: function(X.read(index)), X.origin)


def stacked(parts: Sequence[Any]) -> Any:
    """Concatenate the parts without reading them."""
    unread = [part for part in parts if isinstance(part, Rows)]
    if not unread:
        return np.concatenate(parts)
    starts = np.cumsum([0, *map(len, parts)])
    dtype = np.result_type(*(part.dtype for part in parts))

    def read(index: Array) -> Array:
        out = np.empty((len(index), parts[0].shape[1]), dtype)
        for part, first in zip(parts, starts[:-1], strict=True):
            inside = (first <= index) & (index < first + len(part))
            out[inside] = loaded(taken(part, index[inside] - first))
        return out

    return Rows(int(starts[-1]), read, max(part.origin for part in unread))


def loaded(X: Any) -> Any:
    return np.asarray(X) if isinstance(X, Rows) else X


def for_reuse(X: Any) -> Any:
    return loaded(X) if isinstance(X, Rows) and X.origin == Origin.DECODED else X


def first_not_finite(X: Any) -> tuple[int, int] | None:
    """Return the row and the column of the first NaN or infinity."""
    first = 0
    for block in blocks(in_blocks(X)):
        if not np.isfinite(block).all():
            row, column = np.argwhere(~np.isfinite(block))[0]
            return first + int(row), int(column)
        first += len(block)
    return None


def column_range(X: Any) -> tuple[Array, Array]:
    low = X[0]
    high = low
    for block in blocks(X):
        low = np.minimum(low, block.min(axis=0))
        high = np.maximum(high, block.max(axis=0))
    return low, high


def column_sums(X: Any) -> Array:
    """Add the rows one after another, as NumPy does."""
    parts = blocks(X)
    return reduce(lambda total, block: np.vstack([total, block]).sum(axis=0), parts, next(parts).sum(axis=0))


def column_means(X: Any) -> Array:
    return (column_sums(X) / np.int64(len(X))).astype(X.dtype)


def column_squares(X: Any) -> Array:
    """Add the squares of the rows with einsum, which may fuse the product and the sum."""
    parts = blocks(X)
    first = next(parts)
    total: Array = np.einsum("rf,rf->f", first, first)
    for block in parts:
        total = np.einsum("rf,rf->f", np.vstack([total, block]), np.vstack([np.ones_like(total), block]))
    return total
