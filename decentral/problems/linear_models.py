"""Generalized linear models: the loss of a sample is a function of one product, φ_h(x) = φ(a_h·x, b_h).

least-squares          φ(t, b) = (t − b)²/2
logistic               φ(t, b) = log(1 + exp(−b t)),  b = ±1
nonconvex-logistic     the same with r(x) = λ Σ_k x_k²/(1 + x_k²) in place of r(x) = (λ/2)‖x‖²
"""

from dataclasses import dataclass, field
from functools import cache, cached_property
from numbers import Real
from typing import Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.errors import ConfigError, ProblemError, listed
from decentral.kernels.csr import squared_norms
from decentral.kernels.devices import Device
from decentral.problems import sides, tiles
from decentral.problems.base import (
    Problem,
    eigenvalues,
    in_parallel,
    largest_eigenvalue,
    rows_of,
    samples_of,
    shares_of,
    sizes_of,
    softmax,
    weighted,
)
from decentral.problems.device_samples import DeviceSamples, device_samples_of
from decentral.problems.expansion import Expansion
from decentral.problems.linear_samples import LinearSamples, Loss, is_built_in
from decentral.problems.penalty import convexity_of_ridge, penalized, ridge_gradient
from decentral.problems.sides import column_sums, row_dots
from decentral.state import Agents, Array, Samples

PART = 1 << 18
"""Metrics and Hessians are computed in chunks of X with this many entries, which fit in the cache."""
ROWS = 1024
"""The minimum number of samples per chunk, so that writing a chunk's gradient or Hessian does not dominate."""
FEW = 0.25
"""If no sample has more than this fraction of nonzero features, the kernels read only the nonzero entries."""


@dataclass(eq=False)
class LinearModel(Problem):
    """Base class of generalized linear models, in which a sample with features a and target b has the loss φ(a·x, b).

    A subclass implements φ(t, b) as `loss`, and its first and second derivatives in t as `derivative` and `curvature`.
    The class attribute `largest_curvature` is a finite upper bound on the second derivative, or NaN if there is none.

    Args:
        X: The features of the S samples of the n local agents, stored consecutively by agent, shape (S, d). The array
            must not change after the first gradient, because a sparse copy of it may be cached.
        y: The targets, shape (S,).
        ptr: Offsets, shape (n + 1,). The samples of local agent i are `ptr[i]:ptr[i + 1]`.
        l2: The weight λ of the regularizer r(x) = (λ/2)‖x‖².
        has_free_intercept: Whether the regularizer leaves out the weight of the last feature.
        l2_by_feature: A separate λ for each feature. `l2` must then be the largest of them.
        sample_weights: A factor on each sample's loss, shape (S,) and with the type of X.

    Raises:
        ProblemError: If an agent has no samples.
        ConfigError: If `l2` is negative or not finite, or `largest_curvature` is negative or infinite.
    """

    X: Array
    y: Samples
    ptr: Array
    l2: float = 0.1
    has_free_intercept: bool = field(default=False, kw_only=True)
    l2_by_feature: Array | None = field(default=None, kw_only=True)
    sample_weights: Array | None = field(default=None, kw_only=True)
    name: ClassVar[str] = ""
    convex: ClassVar[bool] = True
    arrays: ClassVar[tuple[str, ...]] = ("X", "y")
    n: int = field(init=False)
    d: int = field(init=False)
    sizes: Array = field(init=False)

    def __post_init__(self) -> None:
        self._check_largest_curvature()
        self.X, self.y = np.ascontiguousarray(self.X), np.ascontiguousarray(self.y, dtype=self.X.dtype)
        self.n, self.d = len(self.ptr) - 1, self.X.shape[1]
        self.sizes = sizes_of(self.ptr, self.l2)
        self._tiles: Any = None  # only on a GPU
        self._device_samples: DeviceSamples | None = None
        in_kernels = {Logistic.derivative: True, LeastSquares.derivative: False}
        self._logistic = in_kernels.get(type(self).derivative)  # None if the kernels do not implement φ'.

    def _check_largest_curvature(self) -> None:
        bound = self.largest_curvature
        if not isinstance(bound, Real) or bound < 0 or bound == np.inf:
            raise ConfigError(
                f"{type(self).__name__}.largest_curvature = {bound!r}: give a finite bound, at least 0, on "
                'the second derivative of the loss, or float("nan") if it has none'
            )

    @cached_property
    def _samples(self) -> tuple[Array, Array | None]:
        """The samples as the kernels read them: (X, None), or the nonzero entries and their columns if X is sparse enough.

        Both forms give the same bits.
        """
        most = int(self.d * FEW)
        if self.d < 32 or (width := kernels.c.glm_widest(self.X, most)) > most:
            return self.X, None
        entries, places = np.empty((len(self.X), width), self.X.dtype), np.empty((len(self.X), width), np.uint32)
        kernels.c.glm_entries(self.X, entries, places)
        return entries, places

    @cached_property
    def linear_samples(self) -> LinearSamples | None:
        """The samples for the compiled local steps, or None if these do not have the loss."""
        loss = {"logistic": Loss.LOGISTIC, "least-squares": Loss.SQUARES}.get(self.name)
        if loss is None or not is_built_in(self):
            return None
        samples = LinearSamples.of(self.X, self.y, self.ptr, loss)
        if samples.starts is not None:
            return samples
        entries, places = self._samples
        if places is None:
            return samples
        return samples._replace(values=entries.reshape(-1), columns=places.reshape(-1))

    def sample_smoothness(self) -> Samples:
        """Return the smoothness constant of each sample's loss, without the regularizer."""
        return weighted(self, self.largest_curvature * squared_norms(self.X))

    def to_device(self, device: Device) -> LinearModel:
        moved: LinearModel = super().to_device(device)
        moved._logistic = None
        moved.sample_smoothness = self.sample_smoothness  # type: ignore[method-assign]  # on the CPU
        if self.l2_by_feature is not None:
            moved.l2_by_feature = device.give(self.l2_by_feature.astype(self.X.dtype))
        moved._tiles = tiles.Tiles(moved.X, self.sizes)
        if is_built_in(self) and type(self) is not LeastSquares:  # That also needs the smallest eigenvalues.
            del moved.constants
        if is_built_in(self) and self._logistic is not None:
            loss = Loss.SQUARES
            if self._logistic:
                loss = Loss.LOGISTIC
            moved._device_samples = DeviceSamples(moved.y, self.ptr, loss, self._is_ridge)
        return moved

    @property
    def _is_ridge(self) -> bool:
        """Whether the regularizer is that of the kernels, which have one l2."""
        return type(self).regularizer is LinearModel.regularizer and self.l2_by_feature is None

    def some(self, who: Array) -> LinearModel:
        subset: LinearModel = super().some(who)
        if kernels.c is not None:  # Finding the nonzero entries again would take longer than a gradient.
            entries, places = self._samples
            selected = np.repeat(who, self.sizes)
            subset._samples = (subset.X, None) if places is None else (entries[selected], places[selected])
        return subset

    # φ(t, b), φ'(t, b), φ''(t, b) ≥ 0 and sup φ''
    def loss(self, t: Array, b: Array) -> Array:
        raise NotImplementedError

    def derivative(self, t: Array, b: Array) -> Array:
        raise NotImplementedError

    def both(self, t: Array, b: Array) -> tuple[Array, Array]:
        """Return the loss φ and its derivative φ' as new arrays."""
        return self.loss(t, b), self.derivative(t, b)

    def curvature(self, t: Array, b: Array) -> Array:
        raise NotImplementedError

    largest_curvature: ClassVar[float] = 1.0

    def expansion(self, t: Array, b: Array) -> Expansion:
        """Return the derivatives of the loss at the scores t (S, 1), for the targets b (S,)."""
        curvatures = cache(lambda: self.curvature(t, b[:, None]))
        return Expansion(self.derivative(t, b[:, None]), curvatures, lambda step: curvatures() * step)

    def coefficients(self, x: Agents, index: Array | None = None) -> Array:
        derivatives = self._derivatives(x, index)
        if self.sample_weights is None:
            return derivatives
        return weighted(self, derivatives, rows_of(self, index))

    def _derivatives(self, x: Agents, index: Array | None) -> Array:
        y = self.y if index is None else self.y[samples_of(self.ptr, index)]
        if kernels.c is None or self.device is not None:
            return self.derivative(self._products(x, index), y)
        X, places = self._samples
        t = np.empty(y.shape, x.dtype)
        targets = None if self._logistic is None else self.y  # Without targets, the kernel returns only the products.
        x = np.ascontiguousarray(x)
        kernels.c.glm_coefficients(X, self.ptr, index, x, targets, bool(self._logistic), t.reshape(-1), places)
        return self.derivative(t, y) if targets is None else t

    def estimate(
        self,
        x: Agents,
        index: Array | None = None,
        table: Array | None = None,
        mean: Agents | None = None,
        renew: bool = False,
    ) -> Agents:
        if index is not None and (on_device := device_samples_of(self)):
            return on_device.estimate(self, x, index, table, mean, renew)
        if kernels.c is None or self._logistic is None or self.sample_weights is not None:
            return super().estimate(x, index, table, mean, renew)
        X, places = self._samples
        g = np.empty((self.n, self.d), self.X.dtype)
        ridge = self._is_ridge
        penalty = (self.l2 if ridge else 0.0, self.has_free_intercept)
        arguments = (np.ascontiguousarray(x), self.y, self._logistic, *penalty, table, mean, renew)
        kernels.c.glm_estimate(X, self.ptr, index, *arguments, g, places)
        if not ridge:
            g += self.regularizer(x)
        return g

    def combine(self, coefficients: Array, index: Array | None = None) -> Agents:
        out = self.empty((self.n, self.d), self.X.dtype)
        if kernels.c is not None and self.device is None:
            X, places = self._samples
            kernels.c.glm_combine(X, self.ptr, index, coefficients.reshape(-1), out, places)
        elif index is not None:
            return np.matmul(coefficients[:, None, :], self.X[samples_of(self.ptr, index)])[:, 0]
        elif self.device is not None:
            return self._tiles.combined(coefficients[:, None])  # type: ignore[no-any-return]
        else:
            for row, samples in enumerate(self.slices()):
                out[row] = np.matmul(coefficients[samples], self.X[samples])
        return out

    def _products(self, x: Agents, index: Array | None) -> Array:
        """Return the products a_h·x_i without a kernel, shape (S,) for all samples or (n, B) for a batch."""
        if index is not None:
            return np.matmul(self.X[samples_of(self.ptr, index)], x[:, :, None])[:, :, 0]
        if self.device is not None:
            return self._tiles.products(x[:, None])[:, 0]  # type: ignore[no-any-return]
        out = self.empty((len(self.X),), x.dtype)
        for row, samples in enumerate(self.slices()):
            own, model = self.X[samples], x[row]
            products = np.matmul(own, model)
            out[samples] = products
        return out

    def regularizer(self, x: Agents) -> Agents | float:
        return ridge_gradient(self, x) if self.l2 else 0.0

    def penalty(self, points: Array) -> Array:
        if self.l2_by_feature is not None:
            return 0.5 * row_dots(points, ridge_gradient(self, points))
        points = penalized(self, points)
        return 0.5 * self.l2 * row_dots(points, points)

    def _sample_weights(self) -> Samples:
        return shares_of(self, self.X.dtype)

    def _own_losses(self, x: Agents) -> Array:
        """Return f_i(x_i) of each agent on a device, shape (n,)."""
        losses = self._sample_weights() * self.loss(self._products(x, None), self.y)
        return self._tiles.sums(losses) + self.penalty(x)  # type: ignore[no-any-return]

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        weights, K = self._sample_weights(), len(points)
        compiled = kernels.c is not None and self._logistic and self.device is None
        entries, places = self._samples if compiled else (self.X, None)

        def of_part(part: slice) -> tuple[Array, Array]:
            if places is not None:
                lanes = 32 // points.itemsize
                # Points, gradients and losses, padded to whole SIMD vectors.
                buffer = np.zeros((2 * self.d + 1, -(-K // lanes) * lanes), points.dtype)
                buffer[: self.d, :K] = points.T
                X, b, w = (v[part].astype(points.dtype, copy=False) for v in (entries, self.y, weights))
                kernels.c.glm_evaluate(X, places[part], buffer[: self.d], b, w, buffer[-1], buffer[self.d : -1])
                return buffer[-1, :K], buffer[self.d : -1, :K].T
            X, b, w = self.X[part], self.y[part, None], weights[part, None]
            loss, slope = self.both(X @ points.T, b)
            slope *= w
            if self.device is not None:
                return weights[part] @ loss, slope.T @ X
            loss *= w
            return loss.sum(axis=0), slope.T @ X  # The rounding of w @ loss would depend on the number of points.

        losses = self.n * self.penalty(points)
        gradients = np.zeros_like(points) + self.n * self.regularizer(points)
        for loss, gradient in in_parallel(self, of_part, self._parts(K)):
            losses += loss
            gradients += gradient
        return losses, gradients

    def _parts(self, points: int = 1) -> list[slice]:
        step = max(ROWS, PART // self.d)
        if self.device is not None:
            step = max(1, sides.DEVICE_BLOCK // max(self.d, points))
        return [slice(a, a + step) for a in range(0, len(self.X), step)]

    def _logits(self, points: Array) -> Array:
        """Return X pointsᵀ. Points of another type would otherwise convert all of X at once."""
        return np.concatenate([self.X[part] @ points.T for part in self._parts()])

    def judge(self, points: Array, X: Array, y: Array) -> Array:
        t, b = X @ points.T, y[:, None]
        losses = column_sums(self.loss(t, b))
        wrong = column_sums(misclassified(t, b)) if self.targets == "signs" else np.zeros_like(losses, dtype=np.float64)
        return np.stack((losses, wrong), axis=1)

    def hessian(self, point: Array) -> Array:
        weights = self._sample_weights()

        def of_part(part: slice) -> Array:
            return self._weighted_gram(part, weights[part] * self.curvature(self.X[part] @ point, self.y[part]))

        return sum(in_parallel(self, of_part, self._parts()), self.n * self.penalty_hessian(point))

    def penalty_hessian(self, point: Array) -> Array:
        return ridge_gradient(self, self.give(np.eye(self.d, dtype=self.X.dtype)))

    def outputs(self, x: Agents, X: Array) -> Array:
        return np.matmul(X, x[:, :, None])

    def constants(self) -> tuple[Array, Array, Array]:
        if self.device is None:
            largest = np.array([largest_eigenvalue(self._gram(s)) for s in self.slices()])
        else:
            largest = tiles.largest_eigenvalues(self.X, self.slices())
        smooth = self.largest_curvature * largest + self.l2
        single = np.maximum.reduceat(self.sample_smoothness(), sides.on_host(self.ptr)[:-1]) + self.l2
        return smooth, np.full(self.n, convexity_of_ridge(self)), single

    def _gram(self, samples: slice) -> Array:
        """Return Σ_h w_h a_h a_hᵀ / m over these m samples, or a smaller matrix with the same nonzero eigenvalues."""
        X = self.X[samples]
        weights = weighted(self, np.ones(len(X), X.dtype), samples)
        if len(X) >= self.d:
            return self._weighted_gram(samples, weights) / len(X)
        return X @ X.T * np.sqrt(np.outer(weights, weights)) / len(X)

    def _weighted_gram(self, samples: slice, weights: Samples) -> Array:
        """Return Σ_h w_h a_h a_hᵀ over these samples, shape (d, d). The weights must not be negative."""
        entries, places = self._samples if kernels.c is not None and self.device is None else (self.X, None)
        # A pair of sparse entries costs more than a dense one in BLAS.
        if places is not None and entries.shape[1] <= FEW / 2 * self.d:
            dtype = np.result_type(entries, weights)
            gram = np.empty((self.d, self.d), dtype)
            kernels.c.glm_gram(
                entries[samples].astype(dtype, copy=False), places[samples], weights.astype(dtype, copy=False), gram
            )
            return gram
        A = self.X[samples]
        if self.device is not None or weights.dtype != A.dtype or (weights != 1).any():  # This copies the samples.
            A = np.sqrt(weights)[:, None] * A
        return A.T @ A  # BLAS needs half the work for a symmetric product.


def misclassified(scores: Array, signs: Array) -> Array:
    """Whether each score predicts the wrong sign. A score of 0 predicts the first class, as `predict` does."""
    return (scores > 0) != (signs > 0)


def sigmoid_of_minus(t: Array) -> Array:
    """1/(1 + exp(t)), without overflow warnings; exp(t) = inf gives the right 0."""
    with np.errstate(over="ignore"):
        out = np.exp(t)
    out += 1
    return np.divide(1.0, out, out=out)


class Logistic(LinearModel):
    """l2-regularized logistic regression; y in {−1, +1}."""

    name: ClassVar[str] = "logistic"
    label: ClassVar[str] = "l2-regularized logistic regression"
    targets: ClassVar[str] = "signs"
    classes: ClassVar[int] = 2  # type: ignore[misc]
    largest_curvature: ClassVar[float] = 0.25

    def __post_init__(self) -> None:
        super().__post_init__()
        if not (np.abs(self.y) == 1).all():
            found = listed([f"{v:g}" for v in np.unique(self.y)], 5)
            raise ProblemError(
                f'{self.name} needs labels -1 and +1, the data has {found}: use problem.name = "softmax" for classes'
            )

    def loss(self, t: Array, b: Array) -> Array:
        return np.logaddexp(0.0, -b * t)

    def derivative(self, t: Array, b: Array) -> Array:
        out = sigmoid_of_minus(b * t)
        out *= b
        return np.negative(out, out=out)

    def both(self, t: Array, b: Array) -> tuple[Array, Array]:
        if kernels.c is None or t.dtype != np.float64 or not self._logistic:
            return super().both(t, b)
        t = t * b
        loss = np.empty_like(t)
        kernels.c.logistic(t.reshape(-1), loss.reshape(-1))
        t *= -b
        return loss, t

    def error_rate(self, points: Array) -> Array:
        return self._sample_weights() @ misclassified(self._logits(points), self.y[:, None])

    def curvature(self, t: Array, b: Array) -> Array:
        s = sigmoid_of_minus(b * t)
        return s * (1 - s)

    def outputs(self, x: Agents, X: Array) -> Array:
        t = np.matmul(X, x[:, :, None])  # ∓t/2, whose softmax are the probabilities of −1 and +1
        return np.concatenate((-0.5 * t, 0.5 * t), axis=-1)

    def distill(self, x: Agents, X: Array, teacher: Array, temperature: float) -> Agents:
        residual = softmax(self.outputs(x, X), temperature)[..., 1] - teacher[..., 1]
        return np.matmul(temperature / X.shape[1] * residual[:, None], X)[:, 0]


class NonconvexLogistic(Logistic):
    """Logistic loss with the nonconvex regularizer λ Σ_k x_k²/(1 + x_k²); `l2` is λ."""

    name: ClassVar[str] = "nonconvex-logistic"
    label: ClassVar[str] = "logistic regression, nonconvex regularizer"
    convex: ClassVar[bool] = False

    def regularizer(self, x: Agents) -> Agents | float:
        x = penalized(self, x)
        return self.l2 * 2 * x / (1 + x * x) ** 2

    def penalty(self, points: Array) -> Array:
        points = penalized(self, points)
        return self.l2 * (points**2 / (1 + points**2)).sum(axis=1)

    def penalty_hessian(self, point: Array) -> Array:
        return self.l2 * np.diag(penalized(self, (2 - 6 * point**2) / (1 + point**2) ** 3))

    def constants(self) -> tuple[Array, Array, Array]:
        smooth, _, single = super().constants()  # |r''| ≤ 2λ; the base class added λ
        return smooth + self.l2, np.zeros(self.n), single + self.l2


class LeastSquares(LinearModel):
    """Linear regression, (a·x − b)²/2 + (l2/2)‖x‖²."""

    name: ClassVar[str] = "least-squares"
    label: ClassVar[str] = "linear regression"
    targets: ClassVar[str] = "numbers"

    def loss(self, t: Array, b: Array) -> Array:
        return 0.5 * (t - b) ** 2

    def derivative(self, t: Array, b: Array) -> Array:
        return t - b

    def curvature(self, t: Array, b: Array) -> Array:
        return np.ones_like(t)

    def constants(self) -> tuple[Array, Array, Array]:
        smooth, _, single = super().constants()
        low = [self._least_curvature(self._gram(s)) if s.stop - s.start >= self.d else 0.0 for s in self.slices()]
        return smooth, np.maximum(np.array(low), 0.0) + convexity_of_ridge(self), single

    def _least_curvature(self, gram: Array, samples: int = 1) -> np.floating:
        """Return what the matrix gram/samples (d, d) adds to the strong convexity that `l2` guarantees."""
        if self.has_free_intercept or self.l2_by_feature is not None:
            beyond_guarantee = self.penalty_hessian(np.zeros(self.d))
            beyond_guarantee[np.diag_indices(self.d)] -= convexity_of_ridge(self)
            gram = gram + samples * beyond_guarantee
        least: np.floating = eigenvalues(gram)[0] / samples
        return least
