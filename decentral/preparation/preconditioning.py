"""Find the coordinates of ``problem.precondition`` from the rows of all agents.

ARCHITECTURE.md#what-a-site-sends lists what this sends. The result has the same bits on any number of ranks.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from decentral import logs, problems
from decentral.data import agreement, lazy, partition, sparse
from decentral.data.rank_samples import is_per_rank
from decentral.data.site_summaries import InBatches
from decentral.errors import DataError
from decentral.experiment import Experiment
from decentral.experiment.assembly import Data
from decentral.experiment.own_data import has_free_intercept
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import rare_rows
from decentral.preparation.reading import Reading
from decentral.problems.coordinates import LEAST_BLOCK, MOST_ROTATED, Coordinates, assumed_curvature, magnified
from decentral.problems.sparse_coordinates import AnyCoordinates, SparseCoordinates, heaviest
from decentral.releases import Former
from decentral.state import Array

log = logs.Logger(__name__)
WIDE = 512
"""With fewer columns, the rotation takes little time in any case."""
GRID = 2.0**-51
"""Multiples of this add up without rounding, and so in any order, while their sum is below 2."""


class Rows(NamedTuple):
    """The samples of an agent, and their weights if they have any. No product that it sends is over fewer than `fewest_rows`."""

    X: Any
    weights: Array | None
    fewest_rows: int = 1

    @property
    def total_weight(self) -> float:
        if self.weights is None:
            return int(self.X.shape[0])
        return float(self.weights.sum())

    def blocks(self, least_rows: int = 1) -> Iterator[tuple[Array, Array]]:
        """Yield blocks of dense rows, each with the roots of its weights, shape (rows, 1)."""
        first = 0
        for block in lazy.blocks(lazy.in_blocks(self.X), least_rows):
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

    def sparse_sums(self) -> agreement.Summary:
        """Return the weighted sums of the columns of sparse samples, and those of their squares."""
        weights = self.weights
        if weights is None:
            weights = np.ones(self.X.shape[0])
        return {"rows": self.total_weight, "sums": weights @ self.X, "squares": weights @ self.X.power(2)}

    def dense_columns(self, columns: Array) -> Rows:
        """Return some columns of sparse samples as dense rows, of which only a block is made at a time."""
        chosen = self.X[:, columns]
        X = lazy.Rows(chosen.shape[0], lambda index: chosen[index].toarray(), lazy.Origin.TEMPORARY)
        return self._replace(X=X)


def applied(e: Experiment, data: Data, own: Array, ranks: Ranks, reading: Reading) -> Data:
    """Return the data with their `coordinates`. COLLECTIVE.

    Args:
        own: The ids of this rank's agents.
        reading: It has the coordinates of the state that the run continues from. Another processor would find others.
    """
    earlier = reading.coordinates
    if earlier is not None and not reading.is_continued and earlier.features == data.dataset.X.shape[1]:
        return replace(data, coordinates=earlier)  # This process has computed them from the same samples.
    if reading.is_continued and reading.coordinates is None:
        log.warning(
            "problem.precondition has no effect on this run, because version "
            f"{Former.DENSE_PRECONDITIONING.release} began it on sparse samples: --force starts a preconditioned one"
        )
        return data
    assert data.l2 is not None
    if _has_few_common_rows(e, data):
        present = Coordinates(**ranks.share(lambda: _of_few_rows(e, data).arrays()))
        return replace(data, coordinates=earlier if earlier is not None and _fits(earlier, present) else present)
    rows = _rows(e, data, own, ranks)
    # Stored coordinates may lack the directions that only the second pass finds.
    if earlier is not None and _fits(earlier, coordinates_of(e, data.l2, rows, ranks, look_twice=False)):
        return replace(data, coordinates=earlier)
    return replace(data, coordinates=coordinates_of(e, data.l2, rows, ranks))


def coordinates_of(
    e: Experiment,
    l2: float,
    rows: Mapping[int, Rows],
    ranks: Ranks,
    look_twice: bool = True,
    most_rotated: int | None = None,
) -> AnyCoordinates:
    """Return the coordinates for the pooled samples, given the dense or sparse ones of each local agent. COLLECTIVE.

    `most_rotated` lowers `MOST_ROTATED` for dense samples.
    """
    if sparse.is_sparse(next(iter(rows.values())).X):
        return _sparse_coordinates(e, l2, rows, ranks, look_twice)
    return _coordinates(e, l2, rows, ranks, look_twice, most_rotated)


def _has_few_common_rows(e: Experiment, data: Data) -> bool:
    """Whether rank 0 has all rows, and these give a rotation for far less than their second moments do."""
    X = data.dataset.X
    if data.shares is not None or sparse.is_sparse(X) or problems.has_nonsmooth_term(e.problem) or not data.l2:
        return False
    return bool(max(WIDE, 2 * data.rows) < X.shape[1] - _has_intercept(e) <= MOST_ROTATED)


def _of_few_rows(e: Experiment, data: Data) -> Coordinates:
    """Return the coordinates of `_has_few_common_rows`, in this process alone."""
    assert data.l2 is not None
    agents = np.unique(data.owner)
    X = partition(data.dataset, data.owner, agents)[0]
    weights = data.weights_of(agents)
    if weights is None:
        weights = np.ones(len(X))
    shares = weights / weights.sum()
    _require_finite(np.square(X))
    curvature = _largest_curvature(e)
    roots = np.sqrt(curvature * shares)[:, None]
    if not has_free_intercept(e):
        return Coordinates.of_few_rows(np.zeros(X.shape[1]), roots * X, data.l2, None)
    center = np.append(shares @ X[:, :-1], 0.0)
    return Coordinates.of_few_rows(center, roots * (X - center)[:, :-1], data.l2, curvature)


def _rows(e: Experiment, data: Data, own: Array, ranks: Ranks) -> dict[int, Rows]:
    """Return the samples of this rank's agents. The files of sites are treated alike on any number of ranks. COLLECTIVE."""
    fewest_rows = 1
    if data.shares is not None and (ranks.size > 1 or not is_per_rank(e.data)):
        fewest_rows = e.data_keys.fewest_rows
    X, _, ptr = ranks.together(lambda: partition(data.dataset, data.owner, own))
    weights = data.weights_of(own)
    rows = {}
    for agent, first, end in zip(own.tolist(), ptr[:-1], ptr[1:], strict=True):
        rows[agent] = Rows(sparse.taken(X, slice(first, end)), None, fewest_rows)
        if weights is not None:
            rows[agent] = rows[agent]._replace(weights=weights[first:end])
    return rows


def announce(e: Experiment, data: Data | None) -> None:
    """Tell the user what the metrics of a preconditioned run refer to."""
    if data is None or data.coordinates is None:
        return
    changes = "scaled"
    if has_free_intercept(e):
        changes = "centered and scaled"
    if data.coordinates.is_rotated:
        changes = f"decorrelated, {changes}"
    if isinstance(data.coordinates, SparseCoordinates):
        changes = f"scaled, and the heaviest {len(data.coordinates.heavy)} decorrelated"
    if e.published:
        changes += ", which is our addition to the published method"
    log.info(
        f"problem.precondition: the method sees the features {changes}. Gradient norms and distances, also in a target, "
        "are measured in these coordinates. The loss, the gap and the final models do not depend on them"
    )


def _fits(earlier: AnyCoordinates, present: AnyCoordinates) -> bool:
    """Whether the earlier coordinates span all models of the present data, which may have been changed."""
    return earlier.features == present.features and earlier.directions >= present.directions


def _sparse_coordinates(
    e: Experiment, l2: float, rows: Mapping[int, Rows], ranks: Ranks, look_twice: bool
) -> SparseCoordinates:
    """Like `_coordinates`, for sparse samples. COLLECTIVE."""
    features = next(iter(rows.values())).X.shape[1]
    own_sums = {agent: own.sparse_sums() for agent, own in rows.items()}
    agents = ranks.gather(lambda: {agent: agent for agent in rows})
    totals: dict[str, Any] = {"rows": 0.0, "sums": np.zeros(features), "squares": np.zeros(features)}
    for of_agent in InBatches(ranks.gather, own_sums, agents, features):
        totals = {name: total + of_agent[name] for name, total in totals.items()}
    mean = totals["sums"] / totals["rows"]
    mean_square = totals["squares"] / totals["rows"]
    _require_finite(mean_square)

    columns = features - _has_intercept(e)
    heavy, factor = heaviest(mean[:columns], mean_square[:columns], _largest_curvature(e), l2)
    heavy = np.append(heavy, np.arange(columns, features))
    block = _coordinates(e, l2, {agent: own.dense_columns(heavy) for agent, own in rows.items()}, ranks, look_twice)
    return SparseCoordinates(features, heavy, block, factor, l2 * factor**2)


def _coordinates(
    e: Experiment,
    l2: float,
    rows: Mapping[int, Rows],
    ranks: Ranks,
    look_twice: bool = True,
    most_rotated: int | None = None,
) -> Coordinates:
    """Return the coordinates for the pooled samples, given those of each local agent. COLLECTIVE.

    With `look_twice`, a second pass measures the directions in which the columns are nearly collinear.
    """
    features = next(iter(rows.values())).X.shape[1]
    moments = {agent: own.moments() for agent, own in rows.items()}
    agents, sizes = zip(
        *ranks.gather(lambda: {agent: (agent, own.total_weight) for agent, own in rows.items()}), strict=True
    )
    mean, size = agreement.scaling(InBatches(ranks.gather, moments, agents, features), "standard")
    assert mean is not None and size is not None

    def pooled_products(axes: int, basis: Array | None = None) -> Array:
        total = np.zeros((features,) * axes)
        for own in rows.values():
            total += np.rint(_products(own, mean, size, axes, basis) / sum(sizes) / GRID) * GRID
        return ranks.sum(total)

    is_nonsmooth = problems.has_nonsmooth_term(e.problem)
    is_narrow = features - _has_intercept(e) <= min(MOST_ROTATED, most_rotated or MOST_ROTATED)
    correlation = pooled_products(2 if is_narrow and not is_nonsmooth else 1)

    center = np.zeros(features)
    penalty = np.full(features, float(l2))
    if has_free_intercept(e):
        center[:-1] = mean[:-1]
        penalty[-1] = 0.0
    hessian = _largest_curvature(e) * _second_moments(correlation, size, mean - center)
    _require_finite(hessian)
    if is_nonsmooth:  # A constant column keeps its weight, which a box may force away from 0.
        hessian[hessian + penalty == 0] = 1.0
    first = Coordinates(**ranks.share(lambda: Coordinates.of(center, hessian, penalty).arrays()))
    if not look_twice or not first.is_rotated or first.directions == features:
        return first

    basis = ranks.share(lambda: magnified(hessian, penalty)[0]) * np.sqrt(_largest_curvature(e))
    deviation = _varies(np.diag(correlation)) * size
    offset = (mean - center) @ basis
    measured = pooled_products(2, deviation[:, None] * basis) + np.outer(offset, offset)
    return Coordinates(**ranks.share(lambda: Coordinates.of(center, hessian, penalty, measured).arrays()))


def _has_intercept(e: Experiment) -> bool:
    return e.data_keys.writes_intercept


def _largest_curvature(e: Experiment) -> float:
    return assumed_curvature(e.kind.problem_class)


def _require_finite(moments: Array) -> None:
    if not np.isfinite(moments).all():
        raise DataError("the squares of a feature overflow: divide its column by a large number")


def _products(rows: Rows, mean: Array, size: Array, axes: int, basis: Array | None = None) -> Array:
    """Return UᵀU for the standardized rows U, times `basis` if given, or with one axis its diagonal."""
    total = np.zeros((len(mean),) * axes)
    if axes == 1:
        for block, roots in rows.blocks():
            total += np.square(roots * (block - mean) / size).sum(axis=0)
        return total
    group = None
    if rows.fewest_rows > 1:
        group = rare_rows.group_of(rows.blocks, rows.fewest_rows)
    if group is not None:
        total += np.diag(group.squares / size**2)
        unusual = group.unusual / size
        if basis is not None:
            total = basis.T @ total @ basis
            unusual = unusual @ basis
        total += unusual.T @ unusual
    first = 0
    for block, roots in rows.blocks(LEAST_BLOCK):
        if group is not None:
            block = group.averaged(block, first)
            first += len(block)
        standardized = roots * (block - mean) / size
        if basis is not None:
            standardized = standardized @ basis
        total += standardized.T @ standardized
    return total


def _varies(correlations: Array) -> Array:
    """The correlation of a column with itself is 0 if it is constant, and else 1, or at least 1/2 after `rare_rows`."""
    return correlations > 0.25


def _second_moments(correlation: Array, size: Array, offset: Array) -> Array:
    """Undo the standardization of a matrix or its diagonal."""
    if correlation.ndim == 1:
        return _varies(correlation) * size**2 + offset**2
    deviation = _varies(np.diag(correlation)) * size
    return correlation * np.outer(deviation, deviation) + np.outer(offset, offset)
