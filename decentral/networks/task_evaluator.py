"""The test set of a `Task`, whose functions define the metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING

from decentral.networks.task_problem import TaskProblem
from decentral.problems.kind import BRIEF_SAMPLES
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood


class TaskEvaluator:
    """An `Evaluator`. Its batches are fixed, so a loss that is no plain mean has the same value on any number of ranks."""

    moves_models = False

    def __init__(self, problem: TaskProblem, hood: Neighborhood):
        self.problem = problem
        self.hood = hood
        self.names = problem.test_names

    def of_common(self, models: Array) -> Array:
        own_batches = slice(self.hood.rank, None, self.hood.ranks)
        sums = self.hood.sum(self.problem.test_sums(models, own_batches))
        return sums[:, :-1] / sums[:, -1:]

    def of_each(self, models: Array, briefly: bool = False) -> Array:
        stride = 1
        if briefly:
            stride = max(1, len(self.problem.task.test) // BRIEF_SAMPLES)
        sums = self.problem.test_sums(models.reshape(-1, models.shape[-1]), slice(None, None, stride))
        return (sums[:, :-1] / sums[:, -1:]).reshape(*models.shape[:2], -1)
