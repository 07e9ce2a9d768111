"""Lower bounds on the squared gradient norm and on the optimality gap, which need neither samples nor messages.

Near the optimum, F is almost quadratic, with the Hessian H. Let g be the gradient at an anchor a, and let U have
orthonormal rows. Then

    ‖∇F(x)‖ ≥ ‖U ∇F(x)‖ ≈ ‖U g + U H (x − a)‖                                            (1)

The rows of U come from gradients that were computed earlier. A few usually suffice, because the noise of the models shows
mainly in the directions of large curvature, and the rest of the gradient changes slowly.

The gap is at least what a Newton step along the rows of U would gain, and a convex F lies above its tangent:

    F(x) − F* ≳ ‖(2 U H Uᵀ)^(−1/2) U ∇F(x)‖²                                              (2)
    F(x) − F* ≥ F(a) − F* + g·(x − a)                                                     (3)

(2) is the better bound if noise moves the models, and (3) if they drift.
"""

import math
from collections.abc import Callable
from copy import copy

import numpy as np

from decentral.problems.sides import is_on_device, on_side_of
from decentral.state import Array

DIRECTIONS, MOST_ENTRIES = (16, 128), 1 << 20
"""The limit on the directions lies in this range, and within it gives U at most so many entries."""
NEW_SHARE = 0.02
"""A gradient adds a direction if this share of its squared norm lies outside the present ones."""
MISFIT = 0.1
"""The directions are dropped if (1) has erred by this share of a gradient's norm, because H has changed."""
GAP_MARGIN = 2.5
"""(2) is divided by this, because a change of H in a flat direction hardly shows in the gradient."""


class GradientBound:
    """The bound (1). It is the same on all ranks, and zero until it has learned a gradient.

    Args:
        gradient_at: Returns ∇F at a point (d,) that all ranks have. COLLECTIVE.
        dtype: The type of the samples, whose precision sets the step of a finite difference.
        stored: A result of `stored`.
        slack: The share of ‖g‖ by which (1) is lowered, to allow for its error.
    """

    def __init__(
        self, gradient_at: Callable[[Array], Array], d: int, dtype: str, stored: Array | None = None, slack: float = 0.0
    ):
        self._gradient_at = gradient_at
        self._slack = slack
        self._most_directions = int(np.clip(MOST_ENTRIES // d, *DIRECTIONS))
        self._relative_step = float(np.finfo(dtype).eps) ** 0.5
        if stored is None:
            stored = np.zeros((2, d))
        self._anchor = stored[0]
        self._gradient = stored[1]
        self._directions, self._products = np.split(stored[2:], 2)  # U and U H
        self._on_device: GradientBound | None = None

    def on_side_of(self, points: Array) -> GradientBound:
        """Return the bound with its arrays on the side of these points. It is valid until the next `learn`."""
        if not is_on_device(points):
            return self
        if self._on_device is None:
            self._on_device = copy(self)
            for name, value in vars(self).items():
                if isinstance(value, np.ndarray):
                    setattr(self._on_device, name, on_side_of(value, points))
        return self._on_device

    def stored(self) -> Array:
        return np.vstack((self._anchor, self._gradient, self._directions, self._products))

    def projections(self, points: Array) -> Array:
        """Return the estimates (..., m) of U ∇F at points (..., d). Those of a mean of points are the mean of theirs."""
        changes: Array = (points - self._anchor) @ self._products.T
        return changes + self._directions @ self._gradient

    def values(self, projections: Array) -> Array:
        """Return the bounds (...) at the points that have these `projections`."""
        norms = np.sqrt(squared_norms(projections)) - self._slack * np.linalg.norm(self._gradient)
        return np.square(np.maximum(norms, 0.0))

    def learn(self, point: Array, gradient: Array, value: float) -> None:
        """Make a point the anchor, at which the bounded metric has this value. COLLECTIVE.

        If its gradient has a new direction, this takes a pass over the data.
        """
        if not np.isfinite(gradient).all():
            return
        self._on_device = None
        predicted = self._products @ (point - self._anchor)
        misfit = np.linalg.norm(predicted - self._directions @ (gradient - self._gradient))
        if misfit > MISFIT * np.linalg.norm(gradient):
            self._directions = self._directions[:0]
            self._products = self._products[:0]
        self._anchor = point
        self._gradient = gradient

        rest = gradient - (self._directions @ gradient) @ self._directions
        if rest @ rest <= NEW_SHARE * (gradient @ gradient) or len(self._directions) >= self._most_directions:
            return
        direction = rest / np.linalg.norm(rest)
        step = self._relative_step * (1 + np.linalg.norm(point))
        product = (self._gradient_at(point + step * direction) - gradient) / step
        self._directions = np.vstack((self._directions, direction))
        self._products = np.vstack((self._products, product))


class GapBound(GradientBound):
    """The larger of the bounds (2) and (3). After a checkpoint, it too is zero until it has learned a gradient."""

    _gap = -math.inf
    _root: Array | None = None

    def projections(self, points: Array) -> Array:
        """The last entry is g·(x − a)."""
        slopes = (points - self._anchor) @ self._gradient
        return np.concatenate((super().projections(points), slopes[..., None]), axis=-1)

    def values(self, projections: Array) -> Array:
        if self._root is None:
            return np.zeros_like(projections[..., 0])
        by_newton = squared_norms(projections[..., :-1] @ self._root) / GAP_MARGIN
        bounds: Array = np.fmax(by_newton, self._gap + projections[..., -1])
        return bounds

    def learn(self, point: Array, gradient: Array, value: float) -> None:
        if not np.isfinite(gradient).all():
            return
        super().learn(point, gradient, value)
        self._gap = value
        hessian = self._products @ self._directions.T
        curvatures, axes = np.linalg.eigh((hessian + hessian.T) / 2)
        # The asymmetry shows the error of the curvatures. Raising them only lowers the bound.
        error = np.linalg.norm(hessian - hessian.T) + self._relative_step * curvatures.max(initial=0.0)
        self._root = axes / np.sqrt(2 * (np.abs(curvatures) + error))


def squared_norms(vectors: Array) -> Array:
    """Return the squared norms along the last axis. NaN becomes infinity, which a maximum over ranks cannot drop."""
    norms: Array = np.nan_to_num(np.square(vectors).sum(axis=-1), nan=np.inf)
    return norms
