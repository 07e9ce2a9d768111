"""Softmax regression: φ_h(W) = −log softmax(W a_h)[class h], x = W flattened row by row (classes, features)."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial, reduce
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.errors import ProblemError
from decentral.kernels.csr import squared_norms
from decentral.problems import sides, tiles
from decentral.problems.base import (
    Problem,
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
from decentral.problems.sides import by_columns, column_sums, row_dots
from decentral.state import Agents, Array, Samples

if TYPE_CHECKING:
    from decentral.kernels.devices import Device

WIDE = 8192
"""Above this many features, the smoothness is computed from the smaller of the two Gram matrices."""
PART = 1 << 20
"""Metrics and Hessians read this many entries of X at a time, because they copy what they read."""
LOGITS = 1 << 23
"""On the CPU, they hold at most this many logits at a time."""


def _by_agent(rows: Array, agents: slice) -> Array:
    """Reshape the rows (S, k) of agents with equally many samples to (agents, samples, k)."""
    return rows.reshape(agents.stop - agents.start, -1, rows.shape[1])


def _to_probabilities(t: Array) -> None:
    t -= t.max(axis=-1, keepdims=True)
    np.exp(t, out=t)
    t /= t.sum(axis=-1, keepdims=True)


def _errors_of(t: Array, labels: Array) -> Array:
    """Overwrite the logits t (..., classes) with softmax(t) − one-hot(labels), and return them."""
    if sides.is_on_device(t):
        _to_probabilities(t)
        t -= labels[..., None] == kernels.namespace(t).arange(t.shape[-1])
        return t
    if kernels.c is not None:
        kernels.c.softmax_errors(t.reshape(-1, t.shape[-1]), labels.astype(t.dtype, copy=False).reshape(-1))
        return t
    _to_probabilities(t)
    places = labels.astype(np.int64)[..., None]
    np.put_along_axis(t, places, np.take_along_axis(t, places, -1) - 1, -1)
    return t


def _losses_of(t: Array, y: Array) -> Array:
    """Return the losses (S, K) of the logits t (S, K, classes), whose largest entries are shifted to zero in place."""
    t -= t.max(axis=-1, keepdims=True)
    of_class = t[kernels.namespace(t).arange(len(t)), :, y]
    losses: Array = np.log(np.exp(t).sum(axis=-1)) - of_class
    return losses


@dataclass(eq=False)
class Softmax(Problem):
    """Softmax regression for two or more classes.

    With p features, d = classes · p. The coefficients of all samples have the shape (S, classes).

    Args:
        X: The features of the S samples, stored consecutively by agent, shape (S, p).
        y: Their classes, from 0 to `classes` − 1, shape (S,).
        ptr: Offsets, shape (n + 1,). The samples of local agent i are `ptr[i]:ptr[i + 1]`.
        classes: The number of classes.
        l2: The coefficient of the L2 regularizer.
        has_free_intercept: Whether the regularizer leaves out the weights of the last feature.
        l2_by_feature: A separate λ for each feature. `l2` must then be the largest of them.
        sample_weights: A factor on each sample's loss, shape (S,) and with the type of X.
    """

    X: Array
    y: Samples
    ptr: Array
    classes: int = 0
    l2: float = 0.1
    has_free_intercept: bool = field(default=False, kw_only=True)
    l2_by_feature: Array | None = field(default=None, kw_only=True)
    sample_weights: Array | None = field(default=None, kw_only=True)
    name: ClassVar[str] = "softmax"
    label: ClassVar[str] = "softmax regression"
    targets: ClassVar[str] = "classes"
    convex: ClassVar[bool] = True
    largest_curvature: ClassVar[float] = 0.5
    """A bound on the norm of the Hessian of log-sum-exp."""
    arrays: ClassVar[tuple[str, ...]] = ("X",)
    n: int = field(init=False)
    d: int = field(init=False)
    sizes: Array = field(init=False)

    def __post_init__(self) -> None:
        self.X, self.y = np.ascontiguousarray(self.X), self.y.astype(np.int64)
        if len(self.y) and not 0 <= self.y.min() <= self.y.max() < self.classes:
            raise ProblemError(
                f"softmax needs classes 0 to {self.classes - 1}, the data has {self.y.min()} to {self.y.max()}"
            )
        self.n, self.d = len(self.ptr) - 1, self.classes * self.X.shape[1]
        self.sizes = sizes_of(self.ptr, self.l2)
        self._labels = self.y.astype(self.X.dtype)  # as the kernels read them
        self._tiles: Any = None  # only on a GPU
        self._device_samples: DeviceSamples | None = None
        ends = [0, *(np.flatnonzero(np.diff(self.sizes)) + 1).tolist(), self.n]
        starts = np.append(0, np.cumsum(self.sizes))[ends].tolist()
        # Consecutive agents with equally many samples share one batched product. Each entry is (agents, samples).
        self._runs = [
            (slice(*a), slice(*s)) for a, s in zip(itertools.pairwise(ends), itertools.pairwise(starts), strict=True)
        ]

    @classmethod
    def size(cls, table: dict[str, Any], features: int, classes: int) -> tuple[int, int]:
        return features * classes, 0

    @cached_property
    def linear_samples(self) -> LinearSamples | None:
        """The samples for the compiled local steps, or None if these do not have the loss."""
        if not is_built_in(self):
            return None
        return LinearSamples.of(self.X, self._labels, self.ptr, Loss.SOFTMAX)

    def sample_smoothness(self) -> Samples:
        """Return the smoothness constant of each sample's loss, without the regularizer."""
        return weighted(self, self.largest_curvature * squared_norms(self.X))

    def to_device(self, device: Device) -> Softmax:
        moved: Softmax = super().to_device(device)
        moved.sample_smoothness = self.sample_smoothness  # type: ignore[method-assign]  # on the CPU
        if self.l2_by_feature is not None:
            moved.l2_by_feature = device.give(self.l2_by_feature.astype(self.X.dtype))
        moved._labels = device.give(self._labels)
        moved._tiles = tiles.Tiles(moved.X, self.sizes)
        if is_built_in(self):
            moved.y = device.give(self.y)
            moved._device_samples = DeviceSamples(moved._labels, self.ptr, Loss.SOFTMAX, self._is_ridge)
            del moved.constants
        return moved

    @property
    def _is_ridge(self) -> bool:
        """Whether the regularizer is that of the kernels, which have one l2."""
        return self.l2_by_feature is None

    @property
    def _compiled(self) -> bool:
        return kernels.c is not None and self.device is None and 1 < self.classes <= kernels.MOST_CLASSES

    def _matrix(self, x: Array) -> Array:
        return x.reshape(*x.shape[:-1], self.classes, self.X.shape[1])

    def _error(self, t: Array, at: Any = slice(None)) -> Array:
        """Overwrite the logits t (..., classes) of the samples `at` with softmax(t) − one-hot(y), and return them."""
        return _errors_of(t, self._labels[at])

    def expansion(self, t: Array, y: Array) -> Expansion:
        """Return the derivatives of the loss at the logits t (S, classes), which it may overwrite, for the classes y (S,)."""
        arrays = kernels.namespace(t)
        labels = y * len(y) + arrays.arange(len(y))  # the places in a transposed array
        slopes = by_columns(_errors_of(arrays.ascontiguousarray(t), y))  # Sums over the classes are then fast.
        slopes.T.put(labels, 0)  # 1 − p has no digits left if p is near 1, but the sum of the other classes has.
        others = slopes.sum(axis=1)
        probabilities = slopes.copy(order="F")
        probabilities.T.put(labels, np.maximum(1 - others, 0))
        slopes.T.put(labels, -others)

        def curvatures() -> Array:
            diagonal: Array = probabilities * (1 - probabilities)
            diagonal.T.put(labels, probabilities.T.take(labels) * others)
            return diagonal

        def change(step: Array) -> Array:
            step = by_columns(step)
            step -= step.T.take(labels)[:, None]
            step -= row_dots(probabilities, step)[:, None]
            step *= probabilities
            return step

        return Expansion(slopes, curvatures, change)

    def coefficients(self, x: Agents, index: Array | None = None) -> Array:
        errors = self._errors(x, index)
        if self.sample_weights is None:
            return errors
        return weighted(self, errors, rows_of(self, index))

    def _errors(self, x: Agents, index: Array | None) -> Array:
        if self._compiled:
            t = np.empty((*(self.y if index is None else index).shape, self.classes), x.dtype)
            kernels.c.glm_coefficients(
                self.X, self.ptr, index, np.ascontiguousarray(x), self._labels, self.classes, t.reshape(-1)
            )
            return t
        W = self._matrix(x)
        if index is not None:
            rows = samples_of(self.ptr, index)
            return self._error(np.matmul(self.X[rows], W.transpose(0, 2, 1)), rows)
        if self.device is not None:
            return self._error(self._tiles.products(W))
        t = self.empty((len(self.X), self.classes), x.dtype)
        for own, part in self._runs:
            np.matmul(_by_agent(self.X[part], own), W[own].transpose(0, 2, 1), out=_by_agent(t[part], own))
        return self._error(t)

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
        if not self._compiled or self.sample_weights is not None:
            return super().estimate(x, index, table, mean, renew)
        g = np.empty((self.n, self.d), self.X.dtype)
        flat_table = None if table is None else table.reshape(-1)
        penalty = (self.l2 if self._is_ridge else 0.0, self.has_free_intercept)
        arguments = (np.ascontiguousarray(x), self._labels, self.classes, *penalty, flat_table, mean, renew)
        kernels.c.glm_estimate(self.X, self.ptr, index, *arguments, g)
        if not self._is_ridge:
            g += self.regularizer(x)
        return g

    def combine(self, coefficients: Array, index: Array | None = None) -> Agents:
        if self._compiled and coefficients.size:
            out = np.empty((self.n, self.d), self.X.dtype)
            kernels.c.glm_combine(self.X, self.ptr, index, coefficients.reshape(-1), out)
            return out
        if index is not None:
            rows = samples_of(self.ptr, index)
            return np.matmul(coefficients.transpose(0, 2, 1), self.X[rows]).reshape(self.n, self.d)
        if self.device is not None:
            return self._tiles.combined(coefficients)  # type: ignore[no-any-return]
        out = self.empty((self.n, self.d), self.X.dtype)
        for own, part in self._runs:
            np.matmul(
                _by_agent(coefficients[part], own).transpose(0, 2, 1),
                _by_agent(self.X[part], own),
                out=self._matrix(out[own]),
            )
        return out

    def regularizer(self, x: Agents) -> Agents | float:
        return ridge_gradient(self, x) if self.l2 else 0.0

    def _weights(self) -> Samples:
        """Return the weight of each sample in its agent's loss."""
        return shares_of(self, np.float64)

    def _groups(self, points: Array) -> list[Array]:
        """Return the points in groups (K, classes, p) that share a pass: each alone on the CPU, and all on a device."""
        matrices = self._matrix(points)
        return list(matrices[:, None]) if self.device is None else [matrices]

    def _blocks(self, rows: int, points: int = 1) -> list[slice]:
        """Divide the rows into blocks whose logits at so many points are held at once."""
        if self.device is None:
            return sides.blocks(rows, LOGITS // self.classes)
        return sides.blocks(rows, sides.DEVICE_BLOCK // max(self.X.shape[1], points * self.classes))

    def _parts(self, X: Array) -> list[slice]:
        return sides.blocks(len(X), PART // X.shape[1] if self.device is None else len(X))

    def _logits(self, W: Array, rows: slice) -> Array:
        """Return X[rows] Wᵀ."""
        X = self.X[rows]
        parts = [X[part] @ W.T for part in self._parts(X)]
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def _weighted_sums(self, weights: Array, rows: slice) -> Array:
        """Return weightsᵀ X[rows]."""
        X = self.X[rows]
        return reduce(np.add, (weights[part].T @ X[part] for part in self._parts(X)))

    def _logits_by_block(self, group: Array) -> Iterator[tuple[slice, Array]]:
        """Yield each block of rows with its logits (rows, K, classes) at a group of points."""
        for rows in self._blocks(len(self.y), len(group)):
            t = self._logits(group.reshape(-1, self.X.shape[1]), rows)
            yield rows, t.reshape(-1, len(group), self.classes)

    def _penalty(self, points: Array, agents: int) -> tuple[Array, Array]:
        """Return the regularizer of so many agents (K,), and its gradients (K, d)."""
        if self.l2_by_feature is not None:
            slopes = agents * ridge_gradient(self, points)
            return 0.5 * row_dots(points, slopes), slopes
        ridge = agents * self.l2
        points = penalized(self, points)
        return 0.5 * ridge * row_dots(points, points), ridge * points

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        weights = self._weights()

        def of_group(group: Array) -> tuple[Array, Array]:
            losses: Any = 0.0
            gradients: Any = 0.0
            for rows, t in self._logits_by_block(group):
                losses += weights[rows] @ _losses_of(t, self.y[rows])
                errors = weights[rows, None, None] * self._error(t, (rows, None))
                gradients += self._weighted_sums(errors.reshape(len(t), -1), rows)
            return losses, gradients.reshape(len(group), self.d)

        losses, gradients = zip(*in_parallel(self, of_group, self._groups(points)), strict=True)
        penalties, slopes = self._penalty(points, self.n)
        return penalties + np.concatenate(losses), slopes + np.concatenate(gradients)

    def _own_losses(self, x: Agents) -> Array:
        """Return f_i(x_i) of each agent on a device, shape (n,)."""
        losses = _losses_of(self._tiles.products(self._matrix(x))[:, None], self.y)[:, 0]
        return self._tiles.sums(self._weights() * losses) + self._penalty(x, 1)[0]  # type: ignore[no-any-return]

    def error_rate(self, points: Array) -> Array:
        weights = self._weights()

        def of_group(group: Array) -> Any:
            blocks = self._logits_by_block(group)
            return sum(weights[rows] @ (t.argmax(axis=-1) != self.y[rows, None]) for rows, t in blocks)

        return np.concatenate([of_group(group) for group in self._groups(points)])

    def judge(self, points: Array, X: Array, y: Array) -> Array:
        def of_group(group: Array) -> Array:
            totals: Array = kernels.namespace(points).zeros((len(group), 2), np.float64)
            for rows in self._blocks(len(y), len(group)):
                t = (X[rows] @ group.reshape(-1, X.shape[1]).T).reshape(-1, len(group), self.classes)
                totals[:, 0] += column_sums(_losses_of(t, y[rows]))
                totals[:, 1] += column_sums(t.argmax(axis=-1) != y[rows, None])
            return totals

        return np.concatenate([of_group(group) for group in self._groups(points)])

    def outputs(self, x: Agents, X: Array) -> Array:
        return np.matmul(X, self._matrix(x).transpose(0, 2, 1))

    def distill(self, x: Agents, X: Array, teacher: Array, temperature: float) -> Agents:
        residual = softmax(self.outputs(x, X), temperature) - teacher
        return np.matmul(temperature / X.shape[1] * residual.transpose(0, 2, 1), X).reshape(self.n, self.d)

    def hessian(self, point: Array) -> Array:
        p = self.X.shape[1]
        weights = self._weights()
        arrays = kernels.namespace(point)
        H = arrays.zeros((self.classes, p, self.classes, p), np.float64)

        def add_block(X: Array, shares: Array, prob: Array, pair: tuple[int, int]) -> None:
            a, b = pair
            w = shares * prob[:, a] * ((a == b) - prob[:, b])
            H[a, :, b, :] += sum(X[part].T @ (w[part, None] * X[part]) for part in self._parts(X))
            if a != b:
                H[b, :, a, :] = H[a, :, b, :].copy()

        pairs = [(a, b) for a in range(self.classes) for b in range(a + 1)]
        for rows in self._blocks(len(self.y)):
            prob = self._error(self._logits(self._matrix(point), rows), rows)
            prob[arrays.arange(len(prob)), self.y[rows]] += 1
            list(in_parallel(self, partial(add_block, self.X[rows], weights[rows], prob), pairs))
        hessian: Array = H.reshape(self.d, self.d) + self.n * ridge_gradient(self, self.give(np.eye(self.d)))
        return hessian

    def _largest_eigenvalues(self) -> Array:
        if self.device is not None:
            return tiles.largest_eigenvalues(self.X, self.slices())
        parts = (self.X[own] for own in self.slices())
        if (weights := self.sample_weights) is not None:
            parts = (np.sqrt(weights[own, None]) * self.X[own] for own in self.slices())
        grams = ((X @ X.T if X.shape[1] > max(len(X), WIDE) else X.T @ X) / len(X) for X in parts)
        return np.array([largest_eigenvalue(g) for g in grams])

    def constants(self) -> tuple[Array, Array, Array]:
        smooth = self.largest_curvature * self._largest_eigenvalues() + self.l2
        per_sample = self.sample_smoothness()
        convex = np.full(self.n, convexity_of_ridge(self))
        return smooth, convex, np.maximum.reduceat(per_sample, sides.on_host(self.ptr)[:-1]) + self.l2
