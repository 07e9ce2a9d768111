"""The objective of a linear or softmax model on the samples of all ranks, with an all-reduce for each pass over them.

The ranks send gradients, Hessian-vector products and the Hessian's diagonal. A rank's whole Hessian would reveal the
sample of a rare category. A model is a matrix (outputs, features).
"""

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from decentral import kernels
from decentral.kernels.csr import is_sparse
from decentral.neighborhood.ranks import Ranks
from decentral.problems import leader, sides
from decentral.problems.coordinates import FLAT, LEAST_BLOCK, Coordinates, assumed_curvature
from decentral.problems.expansion import Expansion
from decentral.problems.sides import on_host, on_side_of
from decentral.problems.sparse_coordinates import AnyCoordinates, SparseCoordinates
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

BLOCK = 1 << 17
"""Dense samples are read in blocks of this many entries, which stay in the cache."""
SATURATED = 100.0
"""Beyond these log-odds, a sample adds no curvature that matters."""


class Block(NamedTuple):
    """Some samples, with targets as the problem has them. `weights` is None if all count alike."""

    X: Any
    y: Array
    weights: Array | None

    def weighted(self, values: Array) -> Array:
        if self.weights is None:
            return values
        return values * self.weights[:, None]


class Sums:
    """The passes over the samples. The public methods are COLLECTIVE, and all but `gradient` refer to its last model.

    The samples may be on a device. Models and results are on the host.

    Args:
        problem: It has the loss, as its method `expansion`.
        adds_intercept: Whether the last feature is a column of ones that the samples lack.
    """

    def __init__(self, problem: Any, samples: Block, adds_intercept: bool, ranks: Ranks):
        self.problem = problem
        self.adds_intercept = adds_intercept
        self.ranks = ranks
        self.columns = samples.X.shape[1]
        self.blocks = _blocks(samples)
        self._targets = samples.y
        self._arrays = kernels.namespace(samples.y)
        own_weight = len(samples.y) if samples.weights is None else on_host(samples.weights.sum())
        self.total_weight, squares = ranks.sum(np.array([own_weight, _target_squares(samples)], np.float64))
        self.is_curved = problem.targets != "numbers"
        self.unit = 1.0
        """A score that is smaller than this is compared with it."""
        if not self.is_curved and squares:
            self.unit = math.sqrt(squares / self.total_weight)
        self._model = np.zeros(0)
        self._expansions: list[Expansion] = []

    def gradient(self, model: Array) -> Array:
        """Return the gradient of the mean loss."""
        model = self._model = on_side_of(model, self._targets)
        self._expansions = []
        total = np.zeros_like(model)
        for block in self.blocks:
            expansion = self.problem.expansion(self._scores(model, block), block.y)
            self._add(total, block.weighted(expansion.slopes), block.X)
            self._expansions.append(expansion)
        return self._mean(total)

    def hessian_times(self, direction: Array) -> Array:
        direction = on_side_of(direction, self._targets)
        total = np.zeros_like(direction)
        for block, expansion in zip(self.blocks, self._expansions, strict=True):
            self._add(total, block.weighted(expansion.change(self._scores(direction, block))), block.X)
        return self._mean(total)

    def moments(self, model: Array) -> Array:
        """Return the means of c · feature and c · feature², shape (2, outputs + 1, features).

        c is the curvature of a sample in each output, and 1 in the last row.
        """
        total = self._arrays.zeros((2, len(model) + 1, model.shape[1]), np.float64)
        for block, expansion in zip(self.blocks, self._expansions, strict=True):
            factors = np.column_stack([expansion.curvatures(), self._arrays.ones(len(block.y))])
            self._add_moments(total, factors, block)
        return self._mean(total)

    def column_moments(self) -> Array:
        """Return the means of the columns and of their squares, shape (2, columns). They need no model."""
        total = self._arrays.zeros((2, 1, self.columns), np.float64)
        for block in self.blocks:
            self._add_moments(total, self._arrays.ones((len(block.y), 1)), block)
        return self._mean(total)[:, 0]

    def _add_moments(self, total: Array, factors: Array, block: Block) -> None:
        weighted = block.weighted(factors)
        X = block.X.astype(np.float64, copy=False)
        self._add(total[0], weighted, X)
        self._add(total[1], weighted, X.power(2) if is_sparse(X) else np.square(X))

    def reach(self, step: Array) -> Array:
        """Return the largest relative change of a score by a step, and the largest change of unsaturated log-odds."""
        of_ranks = np.zeros((self.ranks.size, 2))
        own = of_ranks[self.ranks.rank]
        step = on_side_of(step, self._targets)
        for block in self.blocks:
            changes = self._magnitudes(step, block)
            scores = self._magnitudes(self._model, block)
            own[0] = np.maximum(own[0], _largest(changes / np.maximum(scores, self.unit)))
            if self.is_curved:
                own[1] = np.maximum(own[1], _largest(changes * (scores < SATURATED)))
        largest: Array = self.ranks.sum(of_ranks).max(axis=0)
        return largest

    def _magnitudes(self, model: Array, block: Block) -> Array:
        """Return the absolute scores of the samples that count. Those of classes are relative to the true class."""
        scores = self._scores(model, block)
        if len(model) > 1:
            scores -= np.take_along_axis(scores, block.y[:, None], axis=1)
        if block.weights is not None and not sides.is_on_device(scores):  # A device has no weight of zero.
            scores = scores[block.weights > 0]
        return np.abs(scores, out=scores)

    def _scores(self, model: Array, block: Block) -> Array:
        scores = sides.by_columns(block.X @ model[:, : self.columns].T)
        if self.adds_intercept:
            scores += model[:, -1]
        return scores

    def _add(self, total: Array, factors: Array, X: Any) -> None:
        total[:, : self.columns] += (X.T @ factors).T
        if self.adds_intercept:
            total[:, -1] += factors.sum(axis=0)

    def _mean(self, own: Array) -> Array:
        mean: Array = self.ranks.sum(on_host(own)) / self.total_weight
        return mean


def _largest(magnitudes: Array) -> float:
    return float(on_host(magnitudes.max())) if magnitudes.size else 0.0


def _blocks(samples: Block) -> list[Block]:
    if is_sparse(samples.X):
        return [samples]
    height = max(LEAST_BLOCK, BLOCK // samples.X.shape[1])
    if sides.is_on_device(samples.X):
        height = max(1, sides.DEVICE_BLOCK // samples.X.shape[1])
    blocks = []
    for first in range(0, len(samples.y), height):
        rows = slice(first, first + height)
        weights = None if samples.weights is None else samples.weights[rows]
        blocks.append(Block(samples.X[rows], samples.y[rows], weights))
    return blocks


def _target_squares(samples: Block) -> float:
    return float(on_host(samples.weighted(np.square(samples.y[:, None])).sum()))


class LinearObjective:
    """The mean loss plus the penalty, for samples that are given in the new `coordinates`, as those of a run are.

    Attributes:
        l2: The l2 of the coefficients in the original coordinates.
        penalty: The l2 of each feature of the samples.
    """

    def __init__(self, sums: Sums, coordinates: AnyCoordinates, l2: float, has_free_intercept: bool):
        self.sums = sums
        self.coordinates = coordinates
        self.l2 = l2
        self.has_free_intercept = has_free_intercept
        self.penalty = coordinates.l2

    def new_gradient(self, gradient: Array) -> Array:
        """Convert a gradient to the new coordinates."""
        return gradient

    def from_new(self, step: Array) -> Array:
        """Convert a step from the new coordinates. This is the transpose of `new_gradient`."""
        return step

    def coefficients(self, model: Array) -> Array:
        """Return the penalized weights, in the original coordinates."""
        return self.coordinates.to_original(model)[:, : self.coordinates.features - self.has_free_intercept]


class InOriginalCoordinates(LinearObjective):
    """The objective for samples and models as the user has them. The `coordinates` only precondition Newton's steps."""

    def __init__(self, sums: Sums, coordinates: AnyCoordinates, l2: float, has_free_intercept: bool):
        super().__init__(sums, coordinates, l2, has_free_intercept)
        self.penalty = _penalty(coordinates.features, l2, has_free_intercept)

    def new_gradient(self, gradient: Array) -> Array:
        return _new_gradient(self.coordinates, gradient)

    def from_new(self, step: Array) -> Array:
        return self.coordinates.to_original(step)

    def coefficients(self, model: Array) -> Array:
        return model[:, : self.coordinates.features - self.has_free_intercept]


def _penalty(features: int, l2: float, has_free_intercept: bool) -> Array:
    penalty = np.zeros(features)
    penalty[: features - has_free_intercept] = l2
    return penalty


def _new_gradient(coordinates: AnyCoordinates, gradient: Array) -> Array:
    """Convert a gradient (outputs, features) to the new coordinates. This is the transpose of `to_original`."""
    if isinstance(coordinates, SparseCoordinates):
        light = coordinates.factor * gradient[:, coordinates.light]
        return np.hstack([light, _new_gradient(coordinates.block, gradient[:, coordinates.heavy])])
    centered: Array = gradient - np.outer(gradient[:, -1], coordinates.center)
    if coordinates.is_rotated:
        return centered @ coordinates.basis
    return centered * coordinates.basis


def of_problem(
    problem: Any, coordinates: AnyCoordinates | None, l2: float, has_free_intercept: bool, hood: Neighborhood
) -> LinearObjective:
    """Return the objective of a run's problem, with the `coordinates` of the run. COLLECTIVE."""
    weights = problem.sample_weights
    if getattr(problem, "mean_size", None) is None:  # All agents count alike.
        shares = problem.give(np.repeat(1.0 / problem.sizes, problem.sizes))
        weights = shares if weights is None else shares * weights
    sums = Sums(problem, Block(problem.X, problem.y, weights), adds_intercept=False, ranks=leader.ranks_of(hood))
    if coordinates is not None:
        return LinearObjective(sums, coordinates, l2, has_free_intercept)
    return InOriginalCoordinates(sums, _standardizing(sums, l2, has_free_intercept), l2, has_free_intercept)


def _standardizing(sums: Sums, l2: float, has_free_intercept: bool) -> Coordinates:
    """Return coordinates that center and scale. A run that is not preconditioned must send no second moments. COLLECTIVE."""
    mean, mean_square = sums.column_moments()
    center = np.zeros(sums.columns)
    if has_free_intercept:
        center[:-1] = mean[:-1]
    variance = np.maximum(mean_square - center**2, FLAT * mean_square)  # The difference has no more digits.
    hessian = assumed_curvature(sums.problem) * variance
    return Coordinates.of(center, hessian, _penalty(sums.columns, l2, has_free_intercept))
