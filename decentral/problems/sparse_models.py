"""The linear models and softmax regression on sparse samples. `problems.build` takes them in place of the dense classes."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

import numpy as np

from decentral.errors import ConfigError
from decentral.kernels.csr import canonical, is_sparse, view
from decentral.problems.base import rows_of, sizes_of, weighted
from decentral.problems.linear_models import LeastSquares, LinearModel, Logistic, NonconvexLogistic
from decentral.problems.penalty import convexity_of_ridge, ridge_gradient
from decentral.problems.softmax import Softmax
from decentral.problems.sparse_rows import SparseRows
from decentral.state import Agents, Array

if TYPE_CHECKING:
    from decentral.kernels.devices import Device

NARROW = 2000
"""Up to this many features, the smallest eigenvalue of a least-squares loss is computed. Otherwise μ is that of `l2`."""


class SparseGradients:
    """The gradients of a problem whose samples enter only through their products with the model."""

    X: Any
    ptr: Array
    sizes: Array
    n: int
    d: int
    rows: SparseRows
    regularizer: Callable[[Agents], Agents | float]

    def _coefficients_from(self, products: Array, at: Any) -> Array:
        """Return the coefficients of the samples `at`, given their products (..., C) with the C model outputs."""
        raise NotImplementedError

    def _models(self, x: Agents) -> Array:
        """Return x as a view of shape (n, C, p), for C outputs and p features."""
        return x.reshape(len(x), self.d // self.X.shape[1], self.X.shape[1])

    def coefficients(self, x: Agents, index: Array | None = None) -> Array:
        at = rows_of(self, index)
        return weighted(self, self._coefficients_from(self.rows.take(index).products(self._models(x)), at), at)

    def combine(self, coefficients: Array, index: Array | None = None) -> Agents:
        out = np.zeros((self.n, self.d), self.X.dtype)
        self.rows.take(index).add(coefficients.reshape(-1, self.d // self.X.shape[1]), self._models(out))
        return out

    def estimate(
        self,
        x: Agents,
        index: Array | None = None,
        table: Array | None = None,
        mean: Agents | None = None,
        renew: bool = False,
    ) -> Agents:
        samples, at, dtype = self.rows.take(index), rows_of(self, index), self.X.dtype
        new = weighted(self, self._coefficients_from(samples.products(self._models(x)), at), at)
        change = (new if table is None else new - table[at]).reshape(-1, self.d // self.X.shape[1])
        sizes = np.repeat(self.sizes, self.sizes if index is None else index.shape[1]).astype(dtype)[:, None]
        g = self.regularizer(x)  # the rest is added to it in place
        if not isinstance(g, np.ndarray) or g.dtype != dtype or not g.flags.c_contiguous or np.may_share_memory(g, x):
            g = np.zeros(x.shape, dtype) + np.asarray(g, dtype)
        if mean is not None:
            g += mean
        samples.add(change / (sizes if index is None else index.shape[1]), self._models(g))
        if renew:
            assert table is not None and mean is not None
            table[at] = new
            samples.add(change / sizes, self._models(mean))
        return g

    def to_device(self, device: Device) -> NoReturn:
        raise ConfigError('sparse data cannot be used on a GPU: set device = "cpu", or data.sparse = false')

    def _block(self, rows: slice) -> Any:
        first, end, _ = rows.indices(self.X.shape[0])
        return self.X if end - first == self.X.shape[0] else view(self.X, first, end)

    def _logits(self, W: Array, rows: slice = slice(None)) -> Array:
        return np.asarray(self._block(rows) @ W.T)

    def _weighted_sums(self, weights: Array, rows: slice) -> Array:
        return np.asarray(weights.T @ self._block(rows))

    def _weights(self) -> Array:
        return weighted(self, np.repeat(1.0 / self.sizes, self.sizes))


class SparseLinearModel(SparseGradients, LinearModel):  # type: ignore[misc]
    """A `LinearModel` whose X is a `scipy.sparse.csr_array`. Dense samples are converted."""

    accepts_sparse: ClassVar[bool] = True

    def __post_init__(self) -> None:
        self._check_largest_curvature()
        if not is_sparse(self.X):
            self.X = canonical(self.X).astype(self.X.dtype)
        self.y = np.ascontiguousarray(self.y, dtype=self.X.dtype)
        self.n, self.d = len(self.ptr) - 1, self.X.shape[1]
        self.sizes, self.rows = sizes_of(self.ptr, self.l2), SparseRows(self.X, self.ptr, self.sample_weights)
        self._logistic = type(self).derivative is Logistic.derivative

    def _coefficients_from(self, products: Array, at: Any) -> Array:
        return self.derivative(products[..., 0], self.y[at])

    def some(self, who: Array) -> Any:
        return super(LinearModel, self).some(who)

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        weights = self._weights()
        losses, gradients = self.n * self.penalty(points), np.zeros_like(points)
        gradients += self.n * self.regularizer(points)
        for k, point in enumerate(points):
            loss, slope = self.both(self.X @ point, self.y)
            losses[k] += (weights * loss).sum()
            gradients[k] += self.X.T @ (weights * slope)
        return losses, gradients

    def hessian_operator(self, point: Array) -> Callable[[Array], Array]:
        """Return the function v ↦ Σ_i ∇²f_i(point) v, with the l2 regularizer."""
        weights = self._weights() * self.curvature(self.X @ point, self.y)
        return lambda v: self.X.T @ (weights * (self.X @ v)) + self.n * ridge_gradient(self, v)

    def hessian(self, point: Array) -> Array:
        weights = self._weights() * self.curvature(self.X @ point, self.y)
        squares: Array = (self.X.T @ self.X.multiply(weights[:, None])).toarray()
        return squares + self.n * self.penalty_hessian(point)

    def outputs(self, x: Agents, X: Any) -> Array:
        return np.asarray(X @ x.T).T[:, :, None]

    def constants(self) -> tuple[Array, Array, Array]:
        smooth, single = self.rows.largest_eigenvalues(), self.rows.largest_squares()
        curvature = self.largest_curvature
        return curvature * smooth + self.l2, np.full(self.n, convexity_of_ridge(self)), curvature * single + self.l2


class SparseLogistic(Logistic, SparseLinearModel):
    def outputs(self, x: Agents, X: Any) -> Array:
        if not is_sparse(X):
            return super().outputs(x, X)
        t = SparseLinearModel.outputs(self, x, X)
        return np.concatenate((-0.5 * t, 0.5 * t), axis=-1)


class SparseNonconvexLogistic(NonconvexLogistic, SparseLogistic):
    pass


class SparseLeastSquares(LeastSquares, SparseLinearModel):
    def constants(self) -> tuple[Array, Array, Array]:
        smooth, convex, single = SparseLinearModel.constants(self)
        for i, (block, transpose) in enumerate(self.rows.weighted_blocks()):
            if self.d <= min(block.shape[0], NARROW):
                convex[i] += max(self._least_curvature((transpose @ block).toarray(), block.shape[0]), 0.0)
        return smooth, convex, single


class SparseSoftmax(SparseGradients, Softmax):  # type: ignore[misc]
    """`Softmax` whose X is a `scipy.sparse.csr_array`."""

    accepts_sparse: ClassVar[bool] = True

    def __post_init__(self) -> None:
        X = self.X
        self.X = np.empty((0, X.shape[1]), X.dtype)  # The dense class needs only the width and the dtype.
        super().__post_init__()
        self.X, self.rows = X, SparseRows(X, self.ptr, self.sample_weights)

    def _coefficients_from(self, products: Array, at: Any) -> Array:
        return self._error(products, at)

    def outputs(self, x: Agents, X: Any) -> Array:
        return np.stack([X @ W.T for W in self._matrix(x)]) if is_sparse(X) else super().outputs(x, X)

    def hessian_operator(self, point: Array) -> Callable[[Array], Array]:
        """Return the function v ↦ Σ_i ∇²f_i(point) v."""
        probabilities = self._error(np.ascontiguousarray(self.X @ self._matrix(point).T))
        probabilities[np.arange(len(self.y)), self.y] += 1
        shares = self._weights()[:, None] * probabilities

        def times(v: Array) -> Array:
            t = self.X @ self._matrix(v).T
            t -= (probabilities * t).sum(axis=1, keepdims=True)
            return np.asarray(self.X.T @ (shares * t)).T.ravel() + self.n * ridge_gradient(self, v)

        return times

    def hessian(self, point: Array) -> Array:
        return np.array([*map(self.hessian_operator(point), np.eye(self.d))])

    def constants(self) -> tuple[Array, Array, Array]:
        smooth, single = self.rows.largest_eigenvalues(), self.rows.largest_squares()
        return 0.5 * smooth + self.l2, np.full(self.n, convexity_of_ridge(self)), 0.5 * single + self.l2


KINDS = {
    Logistic: SparseLogistic,
    NonconvexLogistic: SparseNonconvexLogistic,
    LeastSquares: SparseLeastSquares,
    Softmax: SparseSoftmax,
}
"""The class for sparse samples of each built-in problem."""
