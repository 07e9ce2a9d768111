"""The form in which the kernels read sparse samples: a CSR matrix of float64 with sorted indices and no duplicates."""

import sys
from typing import Any

import numpy as np

Sparse = Any
"""A `scipy.sparse.csr_array`. SciPy is imported only for sparse data."""
BLOCK = 1 << 17
"""About this many stored entries are copied at once."""


def is_sparse(X: object) -> bool:
    """Whether X is one of SciPy's sparse arrays or matrices."""
    return not isinstance(X, np.ndarray) and "scipy.sparse" in sys.modules and sys.modules["scipy.sparse"].issparse(X)


def canonical(X: Any) -> Sparse:
    """Any matrix as sparse samples. X is not changed, and may share its memory with the result."""
    from scipy.sparse import csr_array

    if not is_sparse(X):
        X = np.asarray(X)
    elif X.dtype == np.bool_:
        X = X.tocsr(copy=True)
        X.sum_duplicates()  # True and True is True.
    if X.dtype != np.float64:
        X = X.astype(np.float64)  # before duplicates are added, which may overflow
    X = csr_array(X)
    if not X.has_canonical_format:
        X = X.copy()
        X.sum_duplicates()
    kind = np.int32 if max(X.nnz, *X.shape) < 2**31 else np.int64
    X.indices, X.indptr = X.indices.astype(kind, copy=False), X.indptr.astype(kind, copy=False)
    return X


def squared_norms(X: Any) -> Any:
    """Return the squared norm of each row of a dense or a CSR matrix."""
    if not is_sparse(X):
        return np.einsum("sd,sd->s", X, X)
    rows = X.shape[0]
    height = max(1, BLOCK * rows // max(X.nnz, 1))
    blocks = (X[first : first + height] for first in range(0, max(rows, 1), height))
    return np.concatenate([np.ravel(block.power(2).sum(axis=1)) for block in blocks])


def view(X: Sparse, first: int, end: int) -> Sparse:
    """Return X[first:end] in the memory of X. SciPy's constructor would copy a small view of a large array."""
    rows = type(X)((end - first, X.shape[1]))
    entries = slice(X.indptr[first], X.indptr[end])
    rows.data = X.data[entries]
    rows.indices = X.indices[entries]
    rows.indptr = X.indptr[first : end + 1] - X.indptr[first]
    return rows


def arrays(X: Any) -> list[Any]:
    """Return the arrays that hold a dense or sparse matrix, its values first."""
    return [X.data, X.indices, X.indptr] if is_sparse(X) else [X]
