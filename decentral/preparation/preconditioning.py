"""Find the coordinates of ``problem.precondition`` from the rows of all agents.

docs/data.md#what-leaves-a-rank lists what this sends. The result has the same bits on any number of ranks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from decentral import logs, problems
from decentral.data import agreement, lazy, partition, sparse
from decentral.data.site_summaries import InBatches
from decentral.errors import DataError
from decentral.experiment import Experiment
from decentral.experiment.assembly import Data, has_free_intercept
from decentral.neighborhood.ranks import Ranks
from decentral.problems.coordinates import MOST_ROTATED, Coordinates
from decentral.state import Array

log = logs.Logger(__name__)
GRID = 2.0**-51
"""Multiples of this add up without rounding, and so in any order, while their sum is below 2."""


class Rows(NamedTuple):
    """The samples of an agent, and their weights if they have any."""

    X: Any
    weights: Array | None

    @property
    def total_weight(self) -> float:
        if self.weights is None:
            return int(self.X.shape[0])
        return float(self.weights.sum())

    def blocks(self) -> Iterator[tuple[Array, Array]]:
        """Yield blocks of dense rows, each with the roots of its weights, shape (rows, 1)."""
        first = 0
        for block in lazy.blocks(lazy.in_blocks(self.X)):
            roots = np.ones((len(block), 1))
            if self.weights is not None:
                roots = np.sqrt(self.weights[first : first + len(block), None])
            yield block, roots
            first += len(block)

    def moments(self) -> agreement.Summary:
        """Return what `agreement.scaling` needs."""
        moments = {"rows": self.total_weight} | agreement.moments(lazy.in_blocks(self.X), "standard")
        if self.weights is None or not self.total_weight:
            return moments | {"squares": moments["squares"] * bool(self.total_weight)}
        origin = moments["mean"]
        shift = sum((roots**2 * (block - origin)).sum(axis=0) for block, roots in self.blocks()) / self.total_weight
        squares = sum(np.square(roots * (block - origin - shift)).sum(axis=0) for block, roots in self.blocks())
        return moments | {"mean": origin + shift, "squares": squares}


def applied(e: Experiment, data: Data, own: Array, ranks: Ranks, earlier: Coordinates | None) -> Data:
    """Return the data with their `coordinates`, if the configuration asks for any. COLLECTIVE.

    Args:
        own: The ids of this rank's agents.
        earlier: The coordinates of the state that the run continues from. Another processor would find others.
    """
    if not problems.is_preconditioned(e.problem):
        return data
    if sparse.is_sparse(data.dataset.X):
        log.warning("problem.precondition has no effect on sparse samples: data.sparse = false makes them dense")
        return data
    X, _, ptr = ranks.together(lambda: partition(data.dataset, data.owner, own))
    weights = data.weights_of(own)
    rows = {}
    for agent, first, end in zip(own.tolist(), ptr[:-1], ptr[1:], strict=True):
        rows[agent] = Rows(X[first:end], None)
        if weights is not None:
            rows[agent] = Rows(X[first:end], weights[first:end])
    coordinates = _coordinates(e, rows, ranks)
    if earlier is not None and _fits(earlier, coordinates):
        coordinates = earlier
    return replace(data, coordinates=coordinates)


def announce(e: Experiment, data: Data | None) -> None:
    """Tell the user what the metrics of a preconditioned run refer to."""
    if data is None or data.coordinates is None:
        return
    changes = "scaled"
    if has_free_intercept(e):
        changes = "centered and scaled"
    if data.coordinates.is_rotated:
        changes = f"decorrelated, {changes}"
    log.info(
        f"problem.precondition: the method sees the features {changes}. Gradient norms and distances, also in a target, "
        "are measured in these coordinates. The loss, the gap and the final models do not depend on them"
    )


def _fits(earlier: Coordinates, present: Coordinates) -> bool:
    """Whether the earlier coordinates span all models of the present data, which may have been changed."""
    return len(earlier.center) == len(present.center) and earlier.directions >= present.directions


def _coordinates(e: Experiment, rows: Mapping[int, Rows], ranks: Ranks) -> Coordinates:
    """Return the coordinates for the pooled samples, given those of each local agent. COLLECTIVE."""
    features = next(iter(rows.values())).X.shape[1]
    moments = {agent: own.moments() for agent, own in rows.items()}
    agents, sizes = zip(
        *ranks.gather(lambda: {agent: (agent, own.total_weight) for agent, own in rows.items()}), strict=True
    )
    mean, size = agreement.scaling(InBatches(ranks.gather, moments, agents, features), "standard")
    assert mean is not None and size is not None
    shares = (sum(_products(own, mean, size)) / sum(sizes) for own in rows.values())
    correlation = ranks.sum(np.asarray(sum(np.rint(share / GRID) * GRID for share in shares)))

    center = np.zeros(features)
    penalty = np.full(features, float(e.problem["l2"]))
    if has_free_intercept(e):
        center[:-1] = mean[:-1]
        penalty[-1] = 0.0
    hessian = problems.load(e.problem["name"]).largest_curvature * _second_moments(correlation, size, mean - center)
    if not np.isfinite(hessian).all():
        raise DataError("the squares of a feature overflow: divide its column by a large number")
    return Coordinates(**ranks.share(lambda: Coordinates.of(center, hessian, penalty).arrays()))


def _products(rows: Rows, mean: Array, size: Array) -> Iterator[Array]:
    """Yield UᵀU for blocks U of the standardized rows, or its diagonal if they have many features."""
    for block, roots in rows.blocks():
        standardized = roots * (block - mean) / size
        if block.shape[1] > MOST_ROTATED:
            yield np.square(standardized).sum(axis=0)
        else:
            yield standardized.T @ standardized


def _second_moments(correlation: Array, size: Array, offset: Array) -> Array:
    """Undo the standardization of a matrix or its diagonal. The correlation of a column with itself is 0 if it is constant."""
    if correlation.ndim == 1:
        return np.rint(correlation) * size**2 + offset**2
    deviation = np.rint(np.diag(correlation)) * size
    return correlation * np.outer(deviation, deviation) + np.outer(offset, offset)
