"""The test set of a `Task`: the weighted means of its metrics, and its scores of the predictions."""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from decentral import logs
from decentral.errors import ProblemError
from decentral.kinds.base import BRIEF_SAMPLES
from decentral.metrics.held_out import at_all_sites
from decentral.metrics.sums import Sums
from decentral.networks import task_scores
from decentral.networks.task_problem import TaskProblem
from decentral.networks.task_shares import TEST
from decentral.problems.sides import on_host
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood
    from decentral.neighborhood.ranks import Ranks

log = logs.Logger(__name__)
ARRAY_HEADER = 256
"""An allowance for the bytes that describe a gathered array."""


@dataclass
class Tally:
    """What some test batches show of one model.

    Attributes:
        sums: The weighted sum of each metric.
        weights: For each metric, the total weight of the batches in which it is a number.
        undefined: For each metric, the number of the other batches.
        predictions: The results of `predict`.
    """

    sums: Array
    weights: Array
    undefined: Array
    predictions: task_scores.Predictions = field(default_factory=dict)


class TaskEvaluator:
    """An `Evaluator`. Its batches are fixed, so a loss that is no plain mean has the same value on any number of ranks."""

    def __init__(self, problem: TaskProblem, hood: Neighborhood, ranks: Ranks):
        self.problem = problem
        self.hood = hood
        self.ranks = ranks
        self.names = problem.test_names
        self.moves_models = problem.task.has_site_tests
        self._warned: set[str] = set()
        self.sums = Sums(hood.sum)  # `Metrics` adds its own.

    def prediction_bytes(self) -> float:
        """Estimate from one batch the bytes of the predictions that the ranks gather for the scores. COLLECTIVE."""
        problem = self.problem
        if not problem.task.scores or self.moves_models:
            return 0.0
        size = 0.0
        with problem.holding(problem.start):
            for request, batch in problem.reader.read(problem.test_requests(slice(1))):
                samples = len(request.indices)
                results = problem.model.predict(batch, request.seed + 1, samples)
                size = sum(array.nbytes + ARRAY_HEADER for array in results) * len(problem.task.test) / samples
        return float(self.hood.max(np.array([size]))[0])

    def of_common(self, models: Array) -> Array:
        own_batches = task_scores.own_batches(self.problem, self.ranks)
        values = []
        for model in models:
            tally = self._tally(model, own_batches, predicts=True)
            total = Tally(*self.sums.now(np.array([tally.sums, tally.weights, tally.undefined])))
            scores = {}
            if self.problem.task.scores:
                scores = task_scores.of_all_ranks(self.problem, tally.predictions, self.ranks)
            values.append([*self._means(total), *self._in_columns(scores)])
        return np.array(values)

    def of_each(self, models: Array, briefly: bool = False) -> Array:
        if self.moves_models:
            return at_all_sites(self, models, self.hood)
        stride = 1
        if briefly:
            stride = max(1, len(self.problem.task.test) // BRIEF_SAMPLES)
        flat = models.reshape(-1, models.shape[-1])
        values = np.empty((len(flat), len(self.names)))
        for i, model in enumerate(flat):
            if i > 0 and on_host((model == flat[i - 1]).all()):  # as after a common start
                values[i] = values[i - 1]
                continue
            tally = self._tally(model, slice(None, None, stride), predicts=not briefly)
            scores = [math.nan] * len(self.problem.score_names)
            if tally.predictions:
                batches = list(tally.predictions[TEST].values())
                scores = self._in_columns(task_scores.of_batches(self.problem, batches))
            values[i] = [*self._means(tally), *scores]
        return values.reshape(*models.shape[:2], -1)

    def _tally(self, model: Array, part: slice, predicts: bool) -> Tally:
        """Evaluate a model on a part of the batches of each test set."""
        problem = self.problem
        names = problem.metric_names
        tally = Tally(*np.zeros((3, len(names))))
        with problem.holding(model):
            for request, batch in problem.reader.read(problem.test_requests(part)):
                samples = len(request.indices)
                if predicts and problem.task.scores:
                    results = problem.model.predict(batch, request.seed + 1, samples)
                    tally.predictions.setdefault(request.source, {})[request.indices[0]] = results
                weight = problem.model.weight(batch, samples)
                if not weight:
                    continue
                measured = problem.model.measure(batch, request.seed + 1)
                if measured.keys() != set(names):
                    raise ProblemError(
                        f"metrics returned {list(measured)} after {list(names)}: return the same names for each batch"
                    )
                values = np.array([measured[name] for name in names])
                is_number = ~np.isnan(values)
                tally.sums[is_number] += weight * values[is_number]
                tally.weights[is_number] += weight
                tally.undefined[~is_number] += 1
        return tally

    def _means(self, tally: Tally) -> Array:
        if not tally.weights.any() and not tally.undefined.any():
            self._warn_once(
                "loss",
                "has no value, because every test batch has the weight 0: check that the labels are not all -100",
            )
        for name, count in zip(self.problem.metric_names, tally.undefined, strict=True):
            if count:
                self._warn_once(
                    name,
                    f"is NaN in {count:.0f} of the test batches, which its mean leaves out. If they have nothing to "
                    "average, give Task(weight=...). For a ratio such as precision, give Task(scores=...)",
                )
        with np.errstate(invalid="ignore"):
            return tally.sums / tally.weights

    def _warn_once(self, name: str, text: str) -> None:
        if name not in self._warned:
            self._warned.add(name)
            log.warning(f"test_{self.problem.recorded_name(name)} {text}")

    def _in_columns(self, scores: dict[str, float]) -> list[float]:
        """Return the value for each of the problem's `score_names`."""
        names = self.problem.score_names
        for name in scores:
            if name not in names and not math.isnan(scores[name]):
                self._warn_once(name, "is not recorded, because the scores of the initial model did not have it")
        values = [scores.get(name, math.nan) for name in names]
        for name, value in zip(names, values, strict=True):
            if math.isnan(value):
                self._warn_once(name, "is NaN, so its cell of the trace stays empty")
        return values
