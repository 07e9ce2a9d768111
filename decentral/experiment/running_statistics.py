"""The running statistics of BatchNorm that belong to the snapshots of `Metrics`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.estimators.base import Memory
from decentral.estimators.training import mode_of
from decentral.problems.base import Problem
from decentral.state import Agents, Array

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


class RunningStatistics:
    """Collects the statistics of each snapshot. For a problem that has none, it does nothing."""

    def __init__(self, problem: Problem, hood: Neighborhood):
        mode = mode_of(problem)
        self.mode = mode if mode and mode.norms else None
        self.hood = hood
        self._pending: list[Agents | None] = []
        self._flushed: Array | None = None

    def take(self, state: Any) -> None:
        if self.mode:
            self._pending.append(statistics_of(state, self.hood))

    def flush(self, mean: Array, x: Array) -> tuple[Array, Array]:
        """Append their statistics to the mean models (K, d) and to the local models (K, n, d). COLLECTIVE."""
        if self.mode is None:
            return mean, x
        everybody = np.zeros((len(x), self.hood.graph.n_agents, len(self.mode.start)))
        for snapshot, own in zip(everybody, self._pending, strict=True):
            snapshot[self.hood.agents] = self.mode.start if own is None else own
        self._pending = []
        self._flushed = self.hood.sum(everybody).astype(self.hood.dtype)  # an all-gather, as other ranks add zeros
        pooled = [self.mode.pooled(snapshot) for snapshot in self._flushed]
        return np.hstack((mean, pooled)), np.concatenate((x, self._flushed[:, self.hood.agents]), axis=2)

    def snapshot(self, index: int) -> Array | None:
        """The statistics of all agents behind row `index` of the last flush, shape (N, s)."""
        return None if self._flushed is None else self._flushed[index]
