"""Products of sparse samples with the models of their agents.

An agent's results depend on its own samples alone, and are added in their order, so the bits do not depend on the layout.
"""

from collections.abc import Iterator
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np

from decentral.kernels import csr
from decentral.kernels.csr import Sparse
from decentral.problems.base import eigenvalues, samples_of
from decentral.random import Key, Purpose
from decentral.state import Array

DIRECT = 128
"""Up to this order the Gram matrix is formed. Larger ones use the Lanczos method."""
LANCZOS_STEPS, LANCZOS_TOLERANCE = 100, 1e-8


class SparseRows:
    """Samples X (S, p), of which agent r has the rows ptr[r] : ptr[r + 1]. Models are (n, C, p), for C outputs.

    The `sample_weights` enter only the curvatures.
    """

    def __init__(self, X: Sparse, ptr: Array, sample_weights: Array | None = None):
        self.X, self.ptr, self.n = X, ptr, len(ptr) - 1
        self.sample_weights = sample_weights

    @cached_property
    def blocks(self) -> list[tuple[slice, Sparse, Any]]:
        """For each agent, the slice of its rows, their matrix, and its transpose. All share the memory of X."""
        from scipy.sparse import csc_array

        blocks = []
        for a, b in pairwise(self.ptr.tolist()):
            block = csr.view(self.X, a, b)
            transpose = csc_array(block.shape[::-1])  # `block.T` would copy a small view of a large array.
            transpose.data, transpose.indices, transpose.indptr = csr.arrays(block)
            blocks.append((slice(a, b), block, transpose))
        return blocks

    def take(self, index: Array | None) -> SparseRows | Batch:
        """Return the batch `index` (n, B) of each agent, or all samples if it is None."""
        return self if index is None else Batch(self.X, samples_of(self.ptr, index))

    def products(self, models: Array) -> Array:
        """Return the product of each sample with its agent's model, shape (S, C)."""
        out = np.empty((self.X.shape[0], models.shape[1]), models.dtype)
        for model, (rows, block, _) in zip(models, self.blocks, strict=True):
            out[rows] = block @ model.T
        return out

    def add(self, weights: Array, out: Array) -> None:
        """Add each agent's samples, with `weights` (S, C), to its part of `out` (n, C, p)."""
        for total, (rows, _, transpose) in zip(out, self.blocks, strict=True):
            total += (transpose @ weights[rows]).T

    def weighted_blocks(self) -> Iterator[tuple[Sparse, Any]]:
        """Yield each agent's matrix and its transpose, with each row multiplied by the root of its weight."""
        for rows, block, transpose in self.blocks:
            if self.sample_weights is None:
                yield block, transpose
                continue
            roots = np.repeat(np.sqrt(self.sample_weights[rows]), np.diff(block.indptr))
            scaled = type(block)((block.data * roots, block.indices, block.indptr), shape=block.shape)
            yield scaled, scaled.T

    def largest_squares(self) -> Array:
        """Return the largest squared norm of each agent's samples, shape (n,)."""
        largest = [csr.squared_norms(own).max() for own, _ in self.weighted_blocks()]
        return np.array(largest, np.float64)

    def largest_eigenvalues(self) -> Array:
        """Return the largest eigenvalue of Σ_h a_h a_hᵀ / m_i over each agent's m_i samples a_h, shape (n,)."""
        return np.array(
            [_squared_norm(block, transpose) / block.shape[0] for block, transpose in self.weighted_blocks()]
        )


class Batch:
    """The samples `rows` (n, B) of X, as lists of entries, with the products of `SparseRows` for all agents at once."""

    def __init__(self, X: Sparse, rows: Array):
        self.shape, rows = rows.shape, rows.ravel()
        starts = X.indptr[rows]
        lengths = X.indptr[rows + 1] - starts
        self.sample = np.repeat(np.arange(len(rows)), lengths)
        entries = np.arange(len(self.sample)) + (starts - np.cumsum(lengths) + lengths)[self.sample]
        self.agent, self.column, self.value = self.sample // self.shape[1], X.indices[entries], X.data[entries]

    def products(self, models: Array) -> Array:
        """Return the product of each sample with its agent's model, shape (n, B, C)."""
        out = np.empty((self.shape[0] * self.shape[1], models.shape[1]), models.dtype)
        for c in range(models.shape[1]):
            out[:, c] = np.bincount(self.sample, self.value * models[self.agent, c, self.column], len(out))
        return out.reshape(*self.shape, models.shape[1])

    def add(self, weights: Array, out: Array) -> None:
        """Add each agent's samples, with `weights` (n, B, C), to its part of `out` (n, C, p)."""
        _, outputs, width = out.shape
        weights = weights.reshape(-1, outputs)
        for c in range(outputs):
            terms = self.value * weights[self.sample, c]
            if out.flags.c_contiguous:  # one index is several times faster
                np.add.at(out.reshape(-1), (self.agent * outputs + c) * width + self.column, terms)
            else:
                np.add.at(out, (self.agent, c, self.column), terms)


def _squared_norm(A: Sparse, transpose: Any) -> float:
    """‖A‖₂² by the Lanczos method from a fixed start, plus the bound of its error.

    ARPACK may restart from a random vector, whose bits depend on its earlier calls and so on the layout.
    """
    if A.shape[0] > A.shape[1]:
        A, transpose = transpose, A
    order = A.shape[0]
    if order <= DIRECT:
        return float(eigenvalues((A @ transpose).toarray())[-1])
    basis, T = np.empty((LANCZOS_STEPS, order)), np.zeros((LANCZOS_STEPS + 1, LANCZOS_STEPS + 1))
    v = Key(0, Purpose.TEST, 0, np.arange(1)).uniform(order)[0] - 0.25
    v = v / np.sqrt(np.square(v).sum())
    for k in range(LANCZOS_STEPS):
        basis[k] = v
        w = (A @ (transpose @ v.astype(A.dtype))).astype(np.float64)
        T[k, k] = (v * w).sum()
        for _ in range(2):
            w -= np.einsum("k,kd->d", np.einsum("kd,d->k", basis[: k + 1], w), basis[: k + 1])
        length = np.sqrt(np.square(w).sum())
        if not np.isfinite(length):
            return np.inf
        values, vectors = np.linalg.eigh(T[: k + 1, : k + 1])
        error = length * abs(vectors[-1, -1])
        if error <= LANCZOS_TOLERANCE * values[-1]:
            break
        T[k + 1, k], v = length, w / length
    return float(values[-1] + error)
