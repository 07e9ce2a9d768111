"""Find the coordinates of ``problem.precondition`` from the rows of all agents.

docs/data.md#what-leaves-a-rank lists what this sends. The result has the same bits on any number of ranks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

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
    coordinates = _coordinates(e, dict(zip(own.tolist(), np.split(X, ptr[1:-1]), strict=True)), ranks)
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


def _coordinates(e: Experiment, rows: Mapping[int, Array], ranks: Ranks) -> Coordinates:
    """Return the coordinates for the pooled samples, given those of each local agent. COLLECTIVE."""
    features = next(iter(rows.values())).shape[1]
    moments = {agent: {"rows": len(X)} | agreement.moments(lazy.in_blocks(X), "standard") for agent, X in rows.items()}
    agents, sizes = zip(*ranks.gather(lambda: {agent: (agent, len(X)) for agent, X in rows.items()}), strict=True)
    mean, size = agreement.scaling(InBatches(ranks.gather, moments, agents, features), "standard")
    assert mean is not None and size is not None
    shares = (sum(_products(X, mean, size)) / sum(sizes) for X in rows.values())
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


def _products(X: Array, mean: Array, size: Array) -> Iterator[Array]:
    """Yield UᵀU for blocks U of the standardized rows, or its diagonal if they have many features."""
    for block in lazy.blocks(lazy.in_blocks(X)):
        standardized = (block - mean) / size
        if X.shape[1] > MOST_ROTATED:
            yield np.square(standardized).sum(axis=0)
        else:
            yield standardized.T @ standardized


def _second_moments(correlation: Array, size: Array, offset: Array) -> Array:
    """Undo the standardization of a matrix or its diagonal. The correlation of a column with itself is 0 if it is constant."""
    if correlation.ndim == 1:
        return np.rint(correlation) * size**2 + offset**2
    deviation = np.rint(np.diag(correlation)) * size
    return correlation * np.outer(deviation, deviation) + np.outer(offset, offset)
