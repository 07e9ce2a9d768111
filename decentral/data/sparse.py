"""Samples as a sparse matrix.

Sparse samples are a `scipy.sparse.csr_array` of float64 with sorted indices and no duplicates; see `canonical`. SciPy is imported
only for sparse data. Large matrices are processed in blocks of rows, and the results are in temporary files.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from decentral.data import lazy, limits, scratch, spool
from decentral.errors import DataError
from decentral.kernels.csr import Sparse as Sparse
from decentral.kernels.csr import arrays as arrays
from decentral.kernels.csr import canonical as canonical
from decentral.kernels.csr import is_sparse as is_sparse
from decentral.kernels.csr import view as view
from decentral.state import Array

ENTRY = 12
"""Bytes of a stored entry: its value and its column."""
MAX_DENSE_CELLS = 1 << 25
"""Samples with at most this many cells (rows × features) suit a dense array."""
FULL = 0.25
"""Samples in which at least this fraction of the cells is stored suit a dense array."""


def suits_dense(cells: int, entries: int) -> bool:
    """Return whether a matrix with these numbers of cells and stored entries is better kept dense."""
    return cells <= MAX_DENSE_CELLS or entries >= FULL * cells


def of_frame(X: Any) -> Any:
    """Convert a large and mostly sparse pandas frame to sparse samples. Return anything else unchanged.

    Columns that are dense, or whose fill value is not 0, are stored in full.
    """
    if not (hasattr(X, "to_csv") and X.ndim == 2 and X.size > MAX_DENSE_CELLS):
        return X
    kinds = [*X.dtypes]
    stored = [np.isscalar(fill := getattr(kind, "fill_value", None)) and bool(fill == 0) for kind in kinds]
    if (
        not any(stored)
        or any(kind.kind not in "iufb" for kind in kinds)
        or suits_dense(X.size, len(X) * stored.count(False))
    ):
        return X
    from scipy.sparse import csc_array

    rows, values = [], []
    for (_, column), is_stored in zip(X.items(), stored, strict=True):
        rows.append(column.array.sp_index.to_int_index().indices if is_stored else np.arange(len(X)))
        values.append(column.array.sp_values if is_stored else column.to_numpy(np.float64, na_value=np.nan))
    ptr = np.cumsum([0, *map(len, rows)])
    if suits_dense(X.size, ptr[-1]):
        return X
    return canonical(csc_array((np.concatenate(values, dtype=np.float64), np.concatenate(rows), ptr), shape=X.shape))


def checked(X: Any, name: object) -> Sparse:
    """Return `canonical(X)`. Raise DataError, starting with `name`, if X is too wide or has a non-finite entry."""
    require_width(X.shape[1], name)
    has_right_types = X.format == "csr" and X.dtype == np.float64 and X.indices.dtype == np.int32
    if X.format == "csr" and not (has_right_types and X.has_canonical_format):
        X = applied(X, canonical)
    X = canonical(X)
    if not np.isfinite([X.data.min(initial=0), X.data.max(initial=0)]).all():
        entry = int(np.argmin(np.isfinite(X.data)))
        row = np.searchsorted(X.indptr, entry, "right") - 1
        raise DataError(
            f"{name}: X[{row}, {X.indices[entry]}] is {X.data[entry]}; all features must be finite: fill it, or leave out the row"
        )
    return X


def require_width(features: float, name: object) -> None:
    """Raise DataError if even four model vectors with this many features do not fit in memory."""
    what = f"{name}: with {features:,.0f} features, the smallest run"
    limits.require(4 * 8.0 * features, what, "Number the features consecutively")


def dense(X: Sparse, what: str, advice: str = "") -> Array:
    """X as a NumPy array. Raises DataError, which begins with `what`, if that does not fit."""
    rows, features = X.shape
    limits.require(float(rows) * features * X.dtype.itemsize, f"{what}: a dense {rows:,} x {features:,} array", advice)
    return dense_of_arrays(X.data, X.indices, X.indptr, features)


def dense_of_arrays(values: Array, columns: Array, ptr: Array, features: int) -> Array:
    """Return the dense matrix of the arrays of CSR. SciPy's `toarray` would lose the sign of -0.0."""
    found = scratch.zeros((len(ptr) - 1, features), values.dtype)
    lengths = np.diff(ptr)
    for rows in _row_ranges(ptr):
        entries = slice(ptr[rows.start], ptr[rows.stop])
        found[np.repeat(np.arange(rows.start, rows.stop), lengths[rows]), columns[entries]] = values[entries]
    return found


def _row_ranges(ptr: Array) -> list[slice]:
    """Cut the rows with these offsets into ranges of about `lazy.BLOCK` entries. There is at least one."""
    count = len(ptr) - 1
    step = max(1, lazy.BLOCK)
    cuts = np.unique(np.searchsorted(ptr, np.arange(step, ptr[-1], step)))
    return [slice(first, end) for first, end in pairwise([0, *cuts[cuts < count].tolist(), count])]


def blocks(X: Any) -> Iterator[Sparse]:
    """Yield consecutive blocks of the rows of a dense or a CSR matrix, as sparse matrices."""
    if not is_sparse(X):
        return map(canonical, lazy.blocks(lazy.in_blocks(X)))
    return (X[rows] for rows in _row_ranges(X.indptr))


def joined(parts: Iterable[Sparse]) -> Sparse:
    """Stack one or more blocks of rows, of which only one is in memory at a time."""
    from scipy.sparse import csr_array

    values = spool.Vector()
    columns = spool.Vector()
    lengths = [np.zeros(1, np.int64)]
    for part in parts:
        values.append(part.data)
        columns.append(part.indices)
        lengths.append(np.diff(part.indptr))
    ptr = np.cumsum(np.concatenate(lengths))
    shape = (len(ptr) - 1, part.shape[1])
    kind = np.int32 if max(values.length, *shape) < 2**31 else np.int64
    return csr_array((values.array(part.dtype), columns.array(kind), ptr.astype(kind)), shape=shape)


def applied(X: Sparse, function: Callable[[Sparse], Sparse]) -> Sparse:
    """Return function(X). The function must treat each row by itself."""
    return joined(map(function, blocks(X)))


def taken(X: Any, key: Array | slice) -> Any:
    """Like `lazy.taken`, for dense or sparse samples."""
    if not is_sparse(X):
        return lazy.taken(X, key)
    index = np.arange(X.shape[0])[key]
    if len(index) and (np.diff(index) == 1).all():
        return view(X, index[0], index[-1] + 1)
    ptr = np.append(0, np.cumsum(np.diff(X.indptr)[index]))
    return joined(X[index[rows]] for rows in _row_ranges(ptr))


def nbytes(X: Any) -> int:
    """Return the number of bytes that a dense or sparse matrix occupies."""
    return int(X.data.nbytes + X.indices.nbytes + X.indptr.nbytes if is_sparse(X) else X.nbytes)


def is_mapped(X: Any) -> bool:
    """Return whether the entries of a dense or sparse matrix are in a file that is mapped read-only."""
    mapped = scratch.map_of(arrays(X)[0])
    return mapped is not None and mapped.mode == "r"


def equal(a: Any, b: Any) -> bool:
    """Whether two arrays are equal, and both dense or both sparse. Rows on disk are not compared."""
    if isinstance(a, lazy.Rows) or isinstance(b, lazy.Rows):
        return False
    if not (is_sparse(a) and is_sparse(b)):
        return not (is_sparse(a) or is_sparse(b)) and np.array_equal(a, b)
    return a.shape == b.shape and all(
        np.array_equal(getattr(a, name), getattr(b, name)) for name in ("indptr", "indices", "data")
    )


def stacked(parts: Sequence[Any]) -> Any:
    """The rows of all parts; sparse if any of them is."""
    if not any(map(is_sparse, parts)):
        return lazy.stacked(parts)
    if len(parts) == 1:
        return parts[0]
    return joined(canonical(block) for part in parts for block in blocks(part))


def with_ones(X: Sparse) -> Sparse:
    """X with a last column of ones."""
    from scipy.sparse import hstack

    return applied(X, lambda rows: canonical(hstack([rows, canonical(np.ones((rows.shape[0], 1)))], format="csr")))


def divided(X: Sparse, divisors: Array) -> Sparse:
    """Divide the stored entries of X elementwise by `divisors`."""
    return type(X)((X.data / divisors, X.indices, X.indptr), shape=X.shape)


def divided_by_column(X: Sparse, divisors: Array) -> Sparse:
    return applied(X, lambda rows: divided(rows, divisors[rows.indices]))


def largest_by_column(X: Sparse) -> Array:
    """Return the largest magnitude in each column."""
    largest = np.zeros(X.shape[1])
    for rows in blocks(X):
        np.maximum.at(largest, rows.indices, np.abs(rows.data))
    return largest


def _normalized(X: Sparse) -> Sparse:
    norms = np.sqrt(type(X)((X.data**2, X.indices, X.indptr), shape=X.shape).sum(axis=1))
    return divided(X, np.repeat(np.where(norms > 0, norms, 1.0), np.diff(X.indptr)))


def scaled(X: Sparse, scale: str, count: int) -> tuple[Sparse, Array | None, Array | None]:
    """Scale X with the statistics of its first `count` rows. Return it with `Dataset.shift` and `Dataset.size`."""
    if scale == "none":
        return X, None, None
    if scale == "unit":
        return applied(X, _normalized), None, None
    if scale != "maxabs":
        raise DataError(
            f'data.scale = "{scale}" centers the columns, so they cannot stay sparse: give "maxabs" or "unit"'
        )
    size = largest_by_column(view(X, 0, count))
    size[size == 0] = 1.0
    return divided_by_column(X, size), np.zeros(1), size


def flattened(parts: dict[str, Any]) -> dict[str, Any]:
    """Replace each sparse matrix in `parts` by plain arrays that can be sent to other ranks. Its values keep its key."""
    found = dict(parts)
    for name, X in parts.items():
        if is_sparse(X):
            found |= {name: X.data, f"indices {name}": X.indices, f"indptr {name}": X.indptr}
            found[f"shape {name}"] = [int(length) for length in X.shape]
    return found


def restored(parts: dict[str, Any]) -> dict[str, Any]:
    """The inverse of `flattened`."""
    found = dict(parts)
    for name in (name for name in parts if f"indptr {name}" in parts):
        from scipy.sparse import csr_array

        arrays = parts[name], found.pop(f"indices {name}"), found.pop(f"indptr {name}")
        found[name] = csr_array(arrays, shape=tuple(found.pop(f"shape {name}")))
    return found
