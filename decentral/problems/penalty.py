"""How the penalty of a linear model differs between its features.

A model with p features has one row of p weights for each output. With ``data.intercept = "free"``, no penalty applies
to the weights of the last feature. With ``problem.precondition``, each feature has its own l2.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from decentral.problems.nonsmooth import Nonsmooth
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
    return gradient.astype(x.dtype, copy=False)


def convexity_of_ridge(problem: Any) -> float:
    """Return the strong convexity that the penalty guarantees. It adds no curvature along a free intercept."""
    if problem.l2_by_feature is not None:
        return float(problem.l2_by_feature.min())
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
