"""The coordinates in which ``problem.precondition`` solves a linear or softmax model. They are our addition to the methods.

With the center m and the basis T, a sample a and the weights w of an output become

    z = Tᵀ(a − m),    w = T v,    and the intercept also takes up −m·w                             (1)

so every prediction stays the same. H = c E[(a − m)(a − m)ᵀ] + P bounds the Hessian, where c bounds the curvature of the
loss and P is the Hessian of the penalty. T is chosen such that

    Tᵀ H T = I,    Tᵀ P T is diagonal                                                              (2)

The objective is therefore unchanged if each coordinate gets its own l2, the diagonal of TᵀPT. Only a free intercept
allows m ≠ 0. With many features, T is diagonal, and only the diagonal of TᵀHT is 1. So it is with `l1` or `box`, which
then still apply to each coordinate alone.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import numpy as np

from decentral.problems.sides import on_side_of
from decentral.state import Array

MOST_ROTATED = 2048
"""More columns, besides the intercept, are only centered and scaled. A rotation costs their square for each sample."""
LEAST_BLOCK = 256
"""A product with a matrix of that size is slow on fewer rows."""
FLAT = 1e-12
"""An eigenvalue of the standardized H below this drowns in rounding errors. Its direction must be measured again."""
COLLINEAR = 1e-20
"""If the standardized samples then vary less than this along it, the columns are collinear."""


@dataclass(frozen=True, eq=False)
class Coordinates:
    """The change (1) for p features.

    A direction in which the columns are collinear gets a zero column of T. The model then has no part along it.

    Attributes:
        center: m, shape (p,). Its last entry is 0.
        basis: T, shape (p, p), or its diagonal, shape (p,).
        inverse: The inverse of T on the directions that T keeps, in the same shape.
        l2: The l2 of each new coordinate, shape (p,).
    """

    center: Array
    basis: Array
    inverse: Array
    l2: Array

    @classmethod
    def of(cls, center: Array, hessian: Array, penalty: Array, measured: Array | None = None) -> Coordinates:
        """Return the coordinates for m, for the Hessian bound of the loss (p, p) or its diagonal, and the diagonal of P.

        `measured` is that bound for the samples in the basis `magnified`. Without it, no flat direction is kept.
        """
        if hessian.ndim == 1:
            size = np.sqrt(hessian + penalty)
            basis = np.divide(1.0, size, out=np.zeros_like(size), where=size > 0)
            return cls(center, basis, size, np.where(size > 0, penalty * basis**2, 1.0))
        basis, inverse = _whitening(hessian, penalty, measured)
        l2, rotation = np.linalg.eigh(basis.T * penalty @ basis)
        flat = len(center) - len(l2)
        basis = basis @ rotation
        inverse = rotation.T @ inverse
        del rotation
        return cls(
            center=center,
            basis=np.pad(basis, ((0, 0), (0, flat))),
            inverse=np.pad(inverse, ((0, flat), (0, 0))),
            l2=np.append(l2.clip(min=0.0), np.ones(flat)),  # The penalty keeps an unused coordinate at zero.
        )

    @classmethod
    def of_few_rows(cls, center: Array, rows: Array, l2: float, of_intercept: float | None) -> Coordinates:
        """Return the coordinates for l2 > 0, if the Hessian bound of the loss is `rows`ᵀ`rows` in the penalized columns.

        With n rows, that takes about n p² operations, and `of` takes p³. `of_intercept` is the curvature of a free intercept.
        """
        spanned, singular_values, _ = np.linalg.svd(rows.T, full_matrices=False)
        curvatures = np.full(len(spanned), l2)
        curvatures[: len(singular_values)] += singular_values**2
        penalties = l2 / curvatures
        if of_intercept is not None:
            spanned = np.pad(spanned, ((0, 1), (0, 0)))  # The last axis is then that of the intercept.
            curvatures = np.append(curvatures, of_intercept)
            penalties = np.append(penalties, 0.0)
        axes = _completed(spanned)
        lengths = np.sqrt(curvatures)[:, None]
        inverse = axes * lengths
        axes /= lengths
        return cls(center, axes.T, inverse, penalties)

    @property
    def features(self) -> int:
        return len(self.center)

    @property
    def is_rotated(self) -> bool:
        return self.basis.ndim == 2

    @property
    def scales(self) -> Array:
        """The diagonal of a T that rotates nothing."""
        assert not self.is_rotated
        return self.basis

    @property
    def directions(self) -> int:
        """The number of directions that T keeps."""
        return int(np.atleast_2d(self.basis).any(axis=0).sum())

    def arrays(self) -> Mapping[str, Array]:
        """Return the fields by name, to store or send them."""
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Coordinates):
            return NotImplemented
        return all(map(np.array_equal, self.arrays().values(), other.arrays().values()))

    def samples(self, X: Array) -> Array:
        """Return the samples (S, p) in the new coordinates, in float64."""
        return _times(X - self.center, self.basis)

    def to_original(self, models: Array) -> Array:
        """Return the weights w of models (K, d) that are given in the new coordinates. The type stays."""
        weights = _times(models.reshape(-1, len(self.center)), self.basis.T)
        weights[:, -1] -= weights @ self.center
        return weights.reshape(models.shape).astype(models.dtype, copy=False)

    def original_gradients(self, gradients: Array) -> Array:
        """Convert gradients (K, d) to those in the weights w of the centered samples."""
        return _times(gradients.reshape(-1, self.features), self.inverse).reshape(gradients.shape)

    def from_original(self, models: Array) -> Array:
        """Return models (K, d) with the weights w in the new coordinates, in float64."""
        weights = models.reshape(-1, len(self.center)).astype(np.float64)
        weights[:, -1] += weights @ self.center
        return _times(weights, self.inverse.T).reshape(models.shape)


class DeviceCoordinates(Coordinates):
    """Coordinates whose `samples` are rotated on a device.

    The CPU finds them, because other rounding errors could turn their axes, and so change the rounds of a run.
    """

    def __init__(self, coordinates: Coordinates, device: Any):
        super().__init__(**coordinates.arrays())
        self._moved = Coordinates(**{name: device.give(array) for name, array in coordinates.arrays().items()})

    def samples(self, X: Array) -> Array:
        return on_side_of(self._moved.samples(on_side_of(X, self._moved.basis)), X)


def _completed(columns: Array) -> Array:
    """Return an orthogonal matrix (p, p) whose first rows are these orthonormal columns (p, n).

    The others are those of the reflection that takes the first n unit vectors into their span. LAPACK takes ten times as long.
    """
    count = columns.shape[1]
    left, cosines, right = np.linalg.svd(columns[:count])
    normals = columns @ right.T
    normals[:count] += left
    normals /= np.sqrt(1 + cosines)
    matrix: Array = -normals @ normals.T
    matrix[np.diag_indices_from(matrix)] += 1.0
    matrix[:count] = columns.T
    return matrix


def assumed_curvature(loss: Any) -> float:
    """Return c for a linear problem or its class. A loss without a bound on its curvature gets 1."""
    if loss.largest_curvature > 0:
        return float(loss.largest_curvature)
    return 1.0


def _times(rows: Array, matrix: Array) -> Array:
    """Multiply by a matrix, or by the diagonal matrix with these entries."""
    if matrix.ndim == 1:
        return rows * matrix
    return rows @ matrix


def magnified(hessian: Array, penalty: Array) -> tuple[Array, Array, Array]:
    """Return a basis (p, p) that whitens H except in its flat directions, its inverse, and a mask of those directions.

    H is the sum of `hessian` and the diagonal `penalty`. It is standardized first. Otherwise
    a column in millions would leave no correct digit in the small eigenvalues.
    """
    size = np.sqrt(np.diag(hessian) + penalty)
    size[size == 0] = 1.0
    values, vectors = np.linalg.eigh((hessian + np.diag(penalty)) / np.outer(size, size))
    lengths = np.sqrt(values.clip(min=FLAT))
    return vectors / lengths / size[:, None], (vectors * lengths * size[:, None]).T, values < FLAT


def _whitening(hessian: Array, penalty: Array, measured: Array | None) -> tuple[Array, Array]:
    """Return W (p, r) with WᵀHW = I, where r is the rank of H, and its left inverse (r, p)."""
    basis, inverse, is_flat = magnified(hessian, penalty)
    if measured is not None:
        variances, axes = np.linalg.eigh(measured[np.ix_(is_flat, is_flat)])
        turn = np.eye(len(basis))
        turn[np.ix_(is_flat, is_flat)] = axes
        basis, inverse, measured = basis @ turn, turn.T @ inverse, turn.T @ measured @ turn
        is_flat[is_flat] = variances * FLAT < COLLINEAR
    whitening, inverse = basis[:, ~is_flat], inverse[~is_flat]
    if measured is not None:
        remaining = measured[np.ix_(~is_flat, ~is_flat)] + whitening.T * penalty @ whitening
        second, second_inverse, _ = magnified(remaining, np.zeros(len(remaining)))
        whitening, inverse = whitening @ second, second_inverse @ inverse
    if is_flat.any():  # Among the weights with equal predictions, the penalty prefers those with no part along these.
        flat = basis[:, is_flat]
        whitening -= flat @ np.linalg.lstsq(flat, whitening, rcond=None)[0]
    return whitening, inverse
