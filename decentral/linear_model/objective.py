"""The objective of a fit on the rows of all ranks, with an all-reduce for each pass over the rows.

It works in the coordinates of a preconditioned run, and converts the vectors instead of the rows.
The ranks send gradients and Hessian-vector products. A rank's Hessian would reveal the row of a rare category.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from decentral.data import agreement, lazy, scratch, sparse
from decentral.data.dataset import with_ones
from decentral.experiment.from_python import configure
from decentral.linear_model.losses import Loss
from decentral.linear_model.rows import Rows
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import preconditioning
from decentral.problems.reference import MAX_PRODUCTS, conjugate_gradients
from decentral.problems.sparse_coordinates import AnyCoordinates, SparseCoordinates
from decentral.state import Array

ROUNDING = 1e-14
"""A gradient norm that is this small beside the model, or the root of the loss, is a rounding error."""
RESIDUAL = 1e-4
"""The share of the gradient that the Newton step of `error` may leave unexplained, if the table is whitened."""


class Objective:
    """The mean loss of all ranks plus the penalty, for `keys` of `configure`. Its methods are COLLECTIVE.

    A point x is in the new coordinates. A model is a matrix (outputs, features) in the original ones.
    """

    def __init__(self, rows: Rows, keys: dict[str, Any], total_weight: float, ranks: Ranks):
        self.has_intercept = bool(keys["data"]["intercept"])
        self.l2 = float(keys["problem"]["l2"])
        self.loss = Loss(rows, keys["problem"]["name"], self.has_intercept)
        with scratch.in_memory():
            self.coordinates = _coordinates(rows, keys, ranks)
        self.total_weight = total_weight
        self.ranks = ranks

    def model(self, x: Array) -> Array:
        return self.coordinates.to_original(x.reshape(-1, self.coordinates.features))

    def value(self, x: Array) -> tuple[float, Array]:
        """Return the objective and its gradient."""
        loss, gradient = self.loss.at(self.model(x))
        both = self._mean(np.append(_new_gradient(self.coordinates, gradient), loss))
        of_penalty = self._of_penalty(x)
        return both[-1] + x @ of_penalty / 2, both[:-1] + of_penalty

    def hessian_times(self, v: Array) -> Array:
        """Multiply by the Hessian at the point of the last `value`."""
        product = _new_gradient(self.coordinates, self.loss.hessian_times(self.model(v)))
        total: Array = self._mean(product.ravel()) + self._of_penalty(v)
        return total

    def error(self, x: Array, gradient_norm: float, enough: float) -> float:
        """Return the relative error of the coefficients at x, or a bound on it that is at most `enough`.

        A small gradient proves little where the coordinates do not whiten the Hessian. The penalty gives the bound
        ‖∇F(w)‖ / l2 for free. If that is too weak, the length of a Newton step estimates the error.
        """
        size = self._norm_of_coefficients(x)
        least_l2 = np.sort(self.coordinates.l2)[int(self.has_intercept)]
        sufficient = enough * size * math.sqrt(self.l2 * least_l2)
        if self._agreed(gradient_norm <= sufficient):
            return enough
        value, gradient = self.value(x)
        norm = float(np.linalg.norm(gradient))
        noise = ROUNDING * max(float(np.linalg.norm(x)), math.sqrt(value))
        if self._agreed(norm <= noise):
            return 0.0
        level = max(sufficient, noise) / 2
        if self.coordinates.is_rotated or not self.l2:
            level = max(level, RESIDUAL * norm)
        step, _ = conjugate_gradients(self.hessian_times, gradient, self._agreed(level), MAX_PRODUCTS)
        distance = self._norm_of_coefficients(step)
        return self._agreed(distance / max(size, distance, np.finfo(float).tiny))

    def _agreed(self, value: float) -> float:
        """Processors may round differently, and all ranks must take the same branch."""
        return float(self.ranks.share(lambda: float(value)))

    def _norm_of_coefficients(self, x: Array) -> float:
        return float(np.linalg.norm(self.model(x)[:, : self.loss.columns]))

    def _mean(self, own: Array) -> Array:
        return self.ranks.sum(own) / self.total_weight

    def _of_penalty(self, x: Array) -> Array:
        gradient: Array = self.coordinates.l2 * x.reshape(-1, self.coordinates.features)
        return gradient.ravel()


class QuickRows(preconditioning.Rows):
    """Rows whose moments take one pass. Unlike those of a configured run, their bits depend on the blocks."""

    def moments(self) -> agreement.Summary:
        origin = self.X[0 if self.weights is None else int(self.weights.argmax())]
        sums = np.zeros(len(origin))
        squares = np.zeros(len(origin))
        for block, roots in self.blocks():
            deviations = block - origin  # They are exactly 0 in a constant column.
            weights = np.square(roots[:, 0])
            sums += weights @ deviations
            squares += weights @ np.square(deviations, out=deviations)
        shift = sums / (self.total_weight or 1)
        return {"rows": self.total_weight, "mean": origin + shift, "squares": (squares - sums * shift).clip(min=0)}


def _coordinates(rows: Rows, keys: dict[str, Any], ranks: Ranks) -> AnyCoordinates:
    """Return the coordinates of a run on these rows. They depend on neither its graph nor its method. COLLECTIVE."""
    data = keys["data"] | {"X": rows.X, "y": rows.y, "per_rank": True}
    experiment = configure(data=data, problem=keys["problem"], graph="path:2", algorithm="nids")
    X = rows.X
    if data["intercept"] and sparse.is_sparse(X):
        X = sparse.with_ones(X)
    elif data["intercept"]:
        X = with_ones(lazy.of_array(X))
    own = QuickRows(X, rows.weights, data["fewest_rows"])
    with np.errstate(over="ignore", invalid="ignore"):
        return preconditioning.coordinates_of(experiment, {ranks.rank: own}, ranks)


def _new_gradient(coordinates: AnyCoordinates, gradient: Array) -> Array:
    """Convert a gradient (outputs, features) to the new coordinates. This is the transpose of `to_original`."""
    if isinstance(coordinates, SparseCoordinates):
        light = coordinates.factor * gradient[:, coordinates.light]
        return np.hstack([light, _new_gradient(coordinates.block, gradient[:, coordinates.heavy])])
    centered: Array = gradient - np.outer(gradient[:, -1], coordinates.center)
    if coordinates.is_rotated:
        return centered @ coordinates.basis
    return centered * coordinates.basis
