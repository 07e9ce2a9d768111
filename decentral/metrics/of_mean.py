"""The metrics of the mean model x̄. Those that come from one pass over the samples share a class."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from decentral.kinds.base import Evaluator
from decentral.metrics.mean_model import distances_from
from decentral.metrics.names import tests_mean
from decentral.metrics.objective import Objective
from decentral.metrics.sums import Sums
from decentral.problems.sides import on_host
from decentral.state import Array


@dataclass(frozen=True)
class Models:
    """The models of K rows of the trace.

    Attributes:
        mean: The mean models (K, d + s), with their s running statistics. All ranks have them.
        agents: The models (K, n, d) of this rank's agents.
        consensus: That of `Mean`, which is known if the mean is an estimate.
    """

    mean: Array
    agents: Array
    consensus: float | None = None

    @property
    def mean_parameters(self) -> Array:
        return self.mean[:, : self.agents.shape[2]]


class MeanMetric(Protocol):
    def columns(self, models: Models, sums: Sums) -> dict[str, Array]:
        """Return the columns (K,). Their values are valid after `sums.finish`. COLLECTIVE."""


@dataclass(frozen=True)
class LossAndGradient:
    objective: Objective

    def columns(self, models: Models, sums: Sums) -> dict[str, Array]:
        loss, grad_norm_sq = self.objective.at(models.mean)
        return {"loss": loss, "grad_norm_sq": grad_norm_sq}


@dataclass(frozen=True)
class Loss:
    objective: Objective

    def columns(self, models: Models, sums: Sums) -> dict[str, Array]:
        hood = self.objective.hood
        smooth = on_host(self.objective.losses.loss_sums(models.mean))
        nonsmooth = hood.n * self.objective.nonsmooth(models.mean_parameters)
        return {"loss": sums.later(smooth + nonsmooth, divisor=hood.graph.n_agents)}


@dataclass(frozen=True)
class Consensus:
    n_agents: int

    def columns(self, models: Models, sums: Sums) -> dict[str, Array]:
        if models.consensus is not None:
            return {"consensus": np.array([models.consensus])}
        distances = distances_from(models.agents, models.mean_parameters)
        return {"consensus": sums.later(distances, divisor=self.n_agents)}


@dataclass(frozen=True)
class ErrorRate:
    objective: Objective

    def columns(self, models: Models, sums: Sums) -> dict[str, Array]:
        errors = on_host(self.objective.losses.error_rate(models.mean))
        return {"error_rate": sums.later(errors, divisor=self.objective.hood.graph.n_agents)}


@dataclass(frozen=True)
class ScoresOnTestSet:
    evaluator: Evaluator

    def columns(self, models: Models, sums: Sums) -> dict[str, Array]:
        scores = self.evaluator.of_common(models.mean)
        columns = {f"test_{name}": values for name, values in zip(self.evaluator.names, scores.T, strict=True)}
        columns.setdefault("test_perplexity", np.exp(columns["test_loss"]))
        return columns


def select(names: Collection[str], objective: Objective, evaluator: Evaluator | None) -> list[MeanMetric]:
    """Return the metrics that compute these columns. The gap follows from the loss."""
    metrics: list[MeanMetric] = []
    if "grad_norm_sq" in names:
        metrics.append(LossAndGradient(objective))
    elif "loss" in names or "gap" in names:
        metrics.append(Loss(objective))
    if "consensus" in names:
        metrics.append(Consensus(objective.hood.graph.n_agents))
    if "error_rate" in names:
        metrics.append(ErrorRate(objective))
    if evaluator is not None and any(map(tests_mean, names)):
        metrics.append(ScoresOnTestSet(evaluator))  # It comes last, so that a task's all-reduce carries the other sums.
    return metrics
