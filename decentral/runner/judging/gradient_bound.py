"""A lower bound on the squared gradient norm, which needs neither samples nor messages.

Near the optimum, F is almost quadratic, with the Hessian H. Let g be the gradient at an anchor a, and let U have
orthonormal rows. Then

    ‖∇F(x)‖ ≥ ‖U ∇F(x)‖ ≈ ‖U g + U H (x − a)‖                                            (1)

The rows of U come from gradients that were computed earlier. A few suffice, because the noise of the models shows mainly in
the directions of large curvature, and the rest of the gradient changes slowly.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from decentral.state import Array

MOST_DIRECTIONS = 16
NEW_SHARE = 0.02
"""A gradient adds a direction if this share of its squared norm lies outside the present ones."""
MISFIT = 0.1
"""The directions are dropped if (1) has erred by this share of a gradient's norm, because H has changed."""


class GradientBound:
    """The bound (1). It is the same on all ranks, and zero until it has learned a gradient.

    Args:
        gradient_at: Returns ∇F at a point (d,) that all ranks have. COLLECTIVE.
        dtype: The type of the samples, whose precision sets the step of a finite difference.
        stored: A result of `stored`.
    """

    def __init__(self, gradient_at: Callable[[Array], Array], d: int, dtype: str, stored: Array | None = None):
        self._gradient_at = gradient_at
        self._relative_step = float(np.finfo(dtype).eps) ** 0.5
        if stored is None:
            stored = np.zeros((2, d))
        self._anchor = stored[0]
        self._gradient = stored[1]
        self._directions, self._products = np.split(stored[2:], 2)  # U and U H

    def stored(self) -> Array:
        return np.vstack((self._anchor, self._gradient, self._directions, self._products))

    def projections(self, points: Array) -> Array:
        """Return the estimates (..., m) of U ∇F at points (..., d)."""
        changes: Array = (points - self._anchor) @ self._products.T
        return changes + self._directions @ self._gradient

    def learn(self, point: Array, gradient: Array) -> None:
        """Make a point the anchor. If its gradient has a new direction, this takes a pass over the data. COLLECTIVE."""
        if not np.isfinite(gradient).all():
            return
        misfit = np.linalg.norm(self.projections(point) - self._directions @ gradient)
        if misfit > MISFIT * np.linalg.norm(gradient):
            self._directions = self._directions[:0]
            self._products = self._products[:0]
        self._anchor = point
        self._gradient = gradient

        rest = gradient - (self._directions @ gradient) @ self._directions
        if rest @ rest <= NEW_SHARE * (gradient @ gradient) or len(self._directions) == MOST_DIRECTIONS:
            return
        direction = rest / np.linalg.norm(rest)
        step = self._relative_step * (1 + np.linalg.norm(point))
        product = (self._gradient_at(point + step * direction) - gradient) / step
        self._directions = np.vstack((self._directions, direction))
        self._products = np.vstack((self._products, product))
