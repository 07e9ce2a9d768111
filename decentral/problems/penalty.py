"""How the penalty of a linear model differs between its features.

A model with p features has one row of p weights for each output. With ``data.intercept = "free"``, no penalty applies
to the weights of the last feature. With ``problem.precondition``, each feature has its own l2, l1 and box.
"""

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from decentral import kernels
from decentral.problems.nonsmooth import Nonsmooth
from decentral.problems.sides import on_host
from decentral.state import Array


def intercepts_of(problem: Any) -> slice:
    """Return the entries of a linear model that weight its last feature."""
    features = problem.X.shape[1]
    return slice(features - 1, None, features)


def penalized(problem: Any, x: Array) -> Array:
    """Return the models x (..., d) with zeros in place of free intercepts."""
    if not problem.has_free_intercept:
        return x
    x = x.copy()
    x[..., intercepts_of(problem)] = 0
    return x


def ridge_gradient(problem: Any, x: Array) -> Array:
    """Return the gradient of the l2 penalty at the models x (..., d)."""
    if problem.l2_by_feature is None:
        gradient: Array = problem.l2 * penalized(problem, x)
        return gradient
    by_output = x.reshape(*x.shape[:-1], -1, len(problem.l2_by_feature))
    gradient = (problem.l2_by_feature * by_output).reshape(x.shape)
    if gradient.dtype != x.dtype:
        gradient = gradient.astype(x.dtype)
    return gradient


def convexity_of_ridge(problem: Any) -> float:
    """Return the strong convexity that the penalty guarantees. It adds no curvature along a free intercept."""
    if problem.l2_by_feature is not None:
        return float(on_host(problem.l2_by_feature).min())
    if problem.has_free_intercept:
        return 0.0
    return float(problem.l2)


@dataclass(frozen=True, kw_only=True)
class NonsmoothOfWeights(Nonsmooth):
    """A nonsmooth term that is a function of the model without its intercepts.

    Attributes:
        features: The number of features, including the column of ones.
    """

    features: int

    def apply(self, points: Array, step: float) -> Array:
        moved = points.copy()
        weights = self._weights(moved)
        weights[...] = super().apply(self._flat_weights(points), step).reshape(weights.shape)
        return moved

    def value(self, points: Array) -> Array:
        return super().value(self._flat_weights(points))

    def _weights(self, points: Array) -> Array:
        """Return the models (K, d) without their intercepts, as a view of shape (K, outputs, features − 1)."""
        count, d = points.shape
        return points.reshape(count, d // self.features, self.features)[:, :, :-1]

    def _flat_weights(self, points: Array) -> Array:
        weights = self._weights(points)
        count, outputs, width = weights.shape
        return weights.reshape(count, outputs * width)


@dataclass(frozen=True, kw_only=True, eq=False)
class ScaledNonsmooth(Nonsmooth):
    """`l1` and `box` as functions of the coordinates v of a preconditioned run, in which a weight is w = s v.

    Attributes:
        scales: s for each entry of a model, shape (d,). It is 0 for a free intercept, which the term leaves out.
    """

    scales: Array
    _arrays: dict[tuple[type, Any], list[Array]] = field(default_factory=dict, repr=False)

    def apply(self, points: Array, step: float) -> Array:
        scales, lower, upper = self._arrays_like(points)
        if self.l1:
            thresholds = step * self.l1 * scales
            points = points - np.minimum(np.maximum(points, -thresholds), thresholds)
        if self.box:
            points = np.minimum(np.maximum(points, lower), upper)
        return points

    def value(self, points: Array) -> Array:
        return super().value(points * self._arrays_like(points)[0])

    def _arrays_like(self, points: Array) -> list[Array]:
        """Return the scales, and the lower and upper bounds of v, with the type and on the device of `points`."""
        kind = type(points), points.dtype
        if kind not in self._arrays:
            lower, upper = self.box or (-np.inf, np.inf)
            bounds = self._bounds(lower, np.inf, points.dtype), self._bounds(upper, -np.inf, points.dtype)
            arrays = [np.asarray(array, points.dtype) for array in (self.scales, *bounds)]
            if not isinstance(points, np.ndarray):
                device, _ = kernels.of(points)
                arrays = [device.give(array) for array in arrays]
            self._arrays[kind] = arrays
        return self._arrays[kind]

    def _bounds(self, bound: float, inward: float, dtype: Any) -> Array:
        """Return a bound on each v. It is rounded inward, so that s v stays in the box."""
        is_bounded = self.scales > 0
        bounds = np.full(len(self.scales), -inward, dtype)
        bounds[is_bounded] = bound / self.scales[is_bounded]
        if 0 < abs(bound) < np.inf:
            bounds[is_bounded] = np.nextafter(bounds[is_bounded], inward)
        return bounds


def in_coordinates(term: Nonsmooth, scales: Array, d: int, has_free_intercept: bool) -> ScaledNonsmooth:
    """Return the term for models with d entries, in coordinates that multiply each feature by its entry of `scales`."""
    if has_free_intercept:
        scales = np.append(scales[:-1], 0.0)
    return ScaledNonsmooth(**term.given(), scales=np.tile(scales, d // len(scales)))
