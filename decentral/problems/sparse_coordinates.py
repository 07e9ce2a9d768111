"""The coordinates of ``problem.precondition`` for sparse samples, which stay sparse in them.

A few heavy columns, such as incomes and the intercept, get the `Coordinates` of dense data, and come last. All other
columns are light. They are multiplied by one factor, so they keep one common l2, and a step can update them lazily.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from decentral.kernels import csr
from decentral.problems.coordinates import MOST_ROTATED, Coordinates
from decentral.state import Array

USUAL_HEAVY = 64
"""Every step has to update each heavy column. More than these are heavy only if that at least halves the work."""
TOLERATED = 1.5
"""Fewer columns count as heavy if that makes the light ones at most this many times as steep."""


@dataclass(frozen=True, eq=False)
class SparseCoordinates:
    """The change of coordinates for p sparse features. It has the methods of `Coordinates`.

    Attributes:
        features: p.
        heavy: The numbers of the heavy columns, ascending.
        block: Their coordinates.
        factor: The factor on the light columns.
        light_l2: Their l2 in the new coordinates.
    """

    features: int
    heavy: Array
    block: Coordinates
    factor: float
    light_l2: float

    is_rotated = False

    @cached_property
    def light(self) -> Array:
        return np.delete(np.arange(self.features), self.heavy)

    @cached_property
    def l2(self) -> Array:
        return np.append(np.full(len(self.light), self.light_l2), self.block.l2)

    @property
    def scales(self) -> Array:
        return np.append(np.full(len(self.light), self.factor), self.block.scales)

    @property
    def directions(self) -> int:
        return len(self.light) + self.block.directions

    def arrays(self) -> Mapping[str, Array]:
        """Return the arrays from which `restored` rebuilds the coordinates."""
        own = {"features": self.features, "heavy": self.heavy, "factor": self.factor, "light_l2": self.light_l2}
        return {name: np.asarray(value) for name, value in own.items()} | dict(self.block.arrays())

    def samples(self, X: Any) -> Any:
        """Return dense or sparse samples (S, p) in the new coordinates, in float64 and in the same form."""
        light = X[:, self.light].astype(np.float64) * self.factor
        if not csr.is_sparse(X):
            return np.hstack([light, self.block.samples(X[:, self.heavy])])
        from scipy.sparse import hstack

        heavy = self.block.samples(X[:, self.heavy].toarray())
        return csr.canonical(hstack([light, csr.canonical(heavy)], format="csr"))

    def to_original(self, models: Array) -> Array:
        light, heavy = self._parts(models)
        return self._in_original_order(light * self.factor, self.block.to_original(heavy), models)

    def original_gradients(self, gradients: Array) -> Array:
        light, heavy = self._parts(gradients)
        return self._in_original_order(light / self.factor, self.block.original_gradients(heavy), gradients)

    def from_original(self, models: Array) -> Array:
        weights = models.reshape(-1, self.features).astype(np.float64)
        parts = [weights[:, self.light] / self.factor, self.block.from_original(weights[:, self.heavy])]
        return np.hstack(parts).reshape(models.shape)

    def _parts(self, models: Array) -> list[Array]:
        """Return the light and the heavy coordinates of each output of the models."""
        return np.hsplit(models.reshape(-1, self.features), [len(self.light)])

    def _in_original_order(self, light: Array, heavy: Array, like: Array) -> Array:
        weights = np.empty((len(light), self.features), like.dtype)
        weights[:, self.light] = light
        weights[:, self.heavy] = heavy
        return weights.reshape(like.shape)


AnyCoordinates = Coordinates | SparseCoordinates


def restored(arrays: Mapping[str, Array]) -> AnyCoordinates:
    """Return the coordinates whose `arrays` these are."""
    block = Coordinates(arrays["center"], arrays["basis"], arrays["inverse"], arrays["l2"])
    if "heavy" not in arrays:
        return block
    return SparseCoordinates(
        int(arrays["features"]), arrays["heavy"], block, float(arrays["factor"]), float(arrays["light_l2"])
    )


def heaviest(mean: Array, mean_square: Array, curvature: float, l2: float) -> tuple[Array, float]:
    """Return the heavy columns, ascending, and the factor on the others. `curvature` bounds that of the loss.

    The factor gives the light columns a curvature of about 1. If they are uncorrelated, the largest eigenvalue of their
    second moments is at most their largest mean square plus the squared norm of their means.
    """
    order = np.argsort(-mean_square, kind="stable")
    largest = np.append(mean_square[order], 0.0)
    common = np.append(np.cumsum(np.square(mean[order])[::-1])[::-1], 0.0)
    steepness = curvature * (largest + common) + l2  # of the light ones, by the count of heavy ones
    most = _most_heavy(steepness, int(np.count_nonzero(mean_square)))
    count = max(1, int(np.argmax(steepness <= TOLERATED * steepness[most])))
    if steepness[count] == 0:  # The light columns have only zeros.
        return np.sort(order[:count]), 1.0
    return np.sort(order[:count]), float(steepness[count] ** -0.5)


def _most_heavy(steepness: Array, used_columns: int) -> int:
    """The work grows with the count of heavy columns and the root of the steepness. The typical column stays light."""
    counts = np.arange(USUAL_HEAVY, min(MOST_ROTATED, used_columns // 2) + 1)
    work = counts * np.sqrt(steepness[counts])
    if len(counts) and work.min() < work[0] / 2:
        return int(counts[work.argmin()])
    return min(USUAL_HEAVY, len(steepness) - 1)
