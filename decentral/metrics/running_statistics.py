"""The running statistics, or other buffers of a network, that belong to the snapshots of `Metrics`."""

from collections.abc import Callable, Iterable
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError
from decentral.estimators.base import Memory
from decentral.estimators.training import mode_of
from decentral.problems.base import Problem
from decentral.state import Agents, Array, add_spread, aligned_empty
from decentral.storage.models import Models, latest_models
from decentral.storage.records import read_run_record, read_settings

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood


def statistics_of(state: Any, hood: Neighborhood) -> Agents | None:
    """Return a copy on the CPU of the running statistics in a method's state, shape (n, s), or None if it has none."""
    if isinstance(state, Memory):
        return None if state.statistics is None else hood.take(state.statistics).copy()
    for name in getattr(state, "__dataclass_fields__", ()):
        if (found := statistics_of(getattr(state, name), hood)) is not None:
            return found
    return None


@np.errstate(invalid="ignore")
def pooled(
    mode: Any, rows: Iterable[Array], total: Callable[[Array], Array] = np.asarray, samples: Iterable[int] = repeat(1)
) -> Array:
    """Return the statistics (s,) of the mean model. Agents that still have the initial ones are left out.

    `total` sums an array over the ranks, if each has only its own `rows`. `samples` has the weight of each row.
    """
    origin = np.where(np.isfinite(mode.start), mode.start, 0).astype(np.float64)
    moments = np.zeros((2, len(origin)))
    count = 0
    for row, weight in zip(rows, samples, strict=False):
        if (row != mode.start).any():
            change = row - origin
            moments[0] += weight * change
            moments[1] += weight * np.square(change)
            count += weight
    sums = total(np.append(moments, count))
    if not sums[-1]:
        return mode.start
    mean, mean_square = sums[:-1].reshape(2, -1) / sums[-1]
    statistics: Array = origin + mean
    add_spread(statistics, np.maximum(mean_square - mean**2, 0), mode.running_columns)
    return statistics


def own_samples(problem: Problem) -> Iterable[int]:
    """Return the `samples` of the local agents for `pooled`, as data.weighting has them."""
    if getattr(problem, "mean_size", None) is None:
        return repeat(1)
    return list(problem.sizes.tolist())


def stored_statistics(folder: Path, models: Models, mode: Any) -> Array:
    """Return the statistics (s,) of the mean of a run's stored models, weighted as its data.weighting says."""
    rows = models.rows("statistics")
    if not models.agents or read_settings(folder).get("data.weighting") != "samples":
        return pooled(mode, rows)
    if len(models.samples) != len(models.agents):
        raise ConfigError(f"{folder / 'run.json'} lacks the samples of some agents: run again with --force")
    return pooled(mode, rows, samples=models.samples)


def final_statistics(path: Path, problem: Problem) -> Array:
    """Return the statistics (1, s) of the mean model of a final.npz, from one agent at a time. s may be 0."""
    mode = mode_of(problem)
    if mode is None:
        return np.zeros((1, 0))
    models = latest_models(path.parent, read_run_record(path.parent))
    return stored_statistics(path.parent, models, mode)[None]


class RunningStatistics:
    """Collects the statistics of each snapshot. For a problem that has none, `size` is 0 and it does nothing."""

    def __init__(self, problem: Problem, hood: Neighborhood):
        self.mode: Any = mode_of(problem)
        self.size = len(self.mode.start) if self.mode else 0
        self.hood = hood
        self.samples = own_samples(problem)
        self._pending: list[Agents] = []
        self._flushed: list[Agents] = []

    def take(self, state: Any) -> None:
        if self.size:
            own = statistics_of(state, self.hood)
            self._pending.append(np.tile(self.mode.start, (self.hood.n, 1)) if own is None else own)

    def flush(self) -> None:
        """Let the other methods refer to the K snapshots that were taken since the last call."""
        self._flushed = self._pending
        self._pending = []

    def pooled(self) -> Array:
        """Return the statistics (K, s) of the mean models. COLLECTIVE."""
        return np.array([pooled(self.mode, rows, self.hood.sum, self.samples) for rows in self._flushed])

    def appended(self, x: Array) -> Array:
        """Return the local models (K, n, d), each followed by its statistics."""
        if not self.size:
            return x
        models = aligned_empty((*x.shape[:2], x.shape[2] + self.size), x.dtype)
        return np.concatenate((x, self._flushed), axis=2, out=models)

    def snapshot(self, index: int) -> Array | None:
        """Return the statistics of the local agents behind row `index`, shape (n, s)."""
        return self._flushed[index] if self._flushed else None
