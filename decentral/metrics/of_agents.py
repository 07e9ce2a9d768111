"""The metrics of the agents' own models, for which the mean model is not needed."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import numpy as np

from decentral.kinds.base import Evaluator
from decentral.metrics.mean_model import distances_from
from decentral.metrics.names import tests_agents, tests_mean
from decentral.metrics.objective import Objective
from decentral.metrics.running_statistics import RunningStatistics
from decentral.problems.sides import is_on_device, on_side_of
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood


class AgentMetric(Protocol):
    @property
    def sends_models(self) -> bool:
        """Whether the ranks exchange more than scalars for it."""

    def columns(self, x: Array, statistics: RunningStatistics) -> dict[str, Array]:
        """Return the columns (K,) for the models (K, n, d) of this rank's agents. COLLECTIVE."""


@dataclass(frozen=True)
class DistanceToOptimum:
    hood: Neighborhood
    x_star: Array
    sends_models = False

    def columns(self, x: Array, statistics: RunningStatistics) -> dict[str, Array]:
        distances = distances_from(x, np.tile(self.x_star, (len(x), 1)))
        return {"distance_sq": self.hood.sum(distances) / self.hood.graph.n_agents}


@dataclass(frozen=True)
class LossOnOwnSamples:
    objective: Objective
    sends_models = False

    def columns(self, x: Array, statistics: RunningStatistics) -> dict[str, Array]:
        losses = self.objective.own_losses(with_statistics(x, statistics))
        return _mean_and_worst("loss", losses, self.objective.hood, is_maximized=False)


@dataclass(frozen=True)
class ScoresOnTestSet:
    hood: Neighborhood
    evaluator: Evaluator
    maximized: Collection[str]

    @property
    def sends_models(self) -> bool:
        return self.evaluator.moves_models

    def columns(self, x: Array, statistics: RunningStatistics) -> dict[str, Array]:
        scores = self.evaluator.of_each(with_statistics(x, statistics))
        columns: dict[str, Array] = {}
        for index, score in enumerate(self.evaluator.names):
            name = f"test_{score}"
            columns |= _mean_and_worst(name, scores[:, :, index], self.hood, is_maximized=name in self.maximized)
        return columns


def with_statistics(x: Array, statistics: RunningStatistics) -> Array:
    """Return `RunningStatistics.appended` on the side of the snapshots x."""
    if not statistics.size or not is_on_device(x):
        return statistics.appended(x)
    rows = np.array([statistics.snapshot(index) for index in range(len(x))], x.dtype)
    return np.concatenate((x, on_side_of(rows, x)), axis=2)


def _mean_and_worst(name: str, values: Array, hood: Neighborhood, is_maximized: bool) -> dict[str, Array]:
    """Return the two columns (K,) over all agents, from the values (K, n) of this rank's agents. COLLECTIVE."""
    mean = hood.sum(values.sum(axis=1)) / hood.graph.n_agents
    sign = 1
    if is_maximized:
        sign = -1
    worst = sign * hood.max((sign * values).max(axis=1))
    worst[np.isnan(mean)] = np.nan  # A maximum over ranks may drop NaN.
    return {f"{name}_agents": mean, f"{name}_worst": worst}


def select(
    names: Collection[str],
    objective: Objective,
    evaluator: Evaluator | None,
    maximized: Collection[str],
    is_isolated: bool,
) -> list[AgentMetric]:
    """Return the metrics that compute these columns. The scores of isolated agents also stand for those of their mean."""
    metrics: list[AgentMetric] = []
    if objective.x_star is not None:
        metrics.append(DistanceToOptimum(objective.hood, objective.x_star))
    if "loss_agents" in names or "loss_worst" in names:
        metrics.append(LossOnOwnSamples(objective))
    replaces_mean = is_isolated and any(map(tests_mean, names))
    if evaluator is not None and (replaces_mean or any(map(tests_agents, names))):
        metrics.append(ScoresOnTestSet(objective.hood, evaluator, maximized))
    return metrics
