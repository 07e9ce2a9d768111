"""The test set of a `Task`: the weighted means of its metrics, and its scores of the predictions."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import logs
from decentral.errors import ProblemError
from decentral.metrics.held_out import at_all_sites
from decentral.networks.task import users_code
from decentral.networks.task_problem import TaskProblem
from decentral.networks.task_shares import Request
from decentral.networks.tensors import tensor_of
from decentral.problems.kind import BRIEF_SAMPLES
from decentral.registry.seeding import seeded
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood
    from decentral.neighborhood.ranks import Ranks

log = logs.Logger(__name__)
PADDING = -100
"""Predictions whose lengths differ between batches are filled up with this value, as in Transformers."""


@dataclass
class Tally:
    """What some test batches show of one model.

    Attributes:
        sums: The weighted sum of each metric.
        weights: For each metric, the total weight of the batches in which it is a number.
        undefined: For each metric, the number of the other batches.
        predictions: The results of `predict`, by the index of each batch's first sample.
    """

    sums: Array
    weights: Array
    undefined: Array
    predictions: dict[int, list[Array]] = field(default_factory=dict)


class TaskEvaluator:
    """An `Evaluator`. Its batches are fixed, so a loss that is no plain mean has the same value on any number of ranks."""

    def __init__(self, problem: TaskProblem, hood: Neighborhood, ranks: Ranks):
        self.problem = problem
        self.hood = hood
        self.ranks = ranks
        self.names = problem.test_names
        self.moves_models = problem.task.has_site_tests
        self._warned: set[str] = set()

    def of_common(self, models: Array) -> Array:
        own_batches = slice(self.hood.rank, None, self.hood.ranks)
        if self.moves_models:
            own_batches = slice(None)
        values = []
        for model in models:
            tally = self._tally(model, own_batches, predicts=True)
            total = Tally(*self.hood.sum(np.array([tally.sums, tally.weights, tally.undefined])))
            values.append([*self._means(total), *self._common_scores(tally.predictions)])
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
            if i > 0 and np.array_equal(model, flat[i - 1]):  # as after a common start
                values[i] = values[i - 1]
                continue
            tally = self._tally(model, slice(None, None, stride), predicts=not briefly)
            batches = [tally.predictions[first] for first in sorted(tally.predictions)]
            values[i] = [*self._means(tally), *self._scores(batches)]
        return values.reshape(*models.shape[:2], -1)

    def _requests(self, part: slice) -> Iterator[Request]:
        size = self.problem.eval_batch
        for source, dataset in self.problem.test_sets.items():
            for first in range(0, len(dataset), size)[part]:
                yield Request(source, list(range(first, min(first + size, len(dataset)))), 2 * first)

    def _tally(self, model: Array, part: slice, predicts: bool) -> Tally:
        """Evaluate a model on a part of the batches of each test set."""
        problem = self.problem
        names = problem.metric_names
        tally = Tally(*np.zeros((3, len(names))))
        with problem.holding(model):
            for request, batch in problem.reader.read(self._requests(part)):
                samples = len(request.indices)
                if predicts and problem.task.scores:
                    tally.predictions[request.indices[0]] = problem.model.predict(batch, request.seed + 1, samples)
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
            log.warning(f"test_{name} {text}")

    def _common_scores(self, own: dict[int, list[Array]]) -> list[float]:
        """Return the scores of the predictions of all ranks. Rank 0 computes them, so that all agree. COLLECTIVE."""
        if not self.problem.task.scores:
            return []
        named = {first: {str(i): array for i, array in enumerate(arrays)} for first, arrays in own.items()}
        batches = [list(batch.values()) for batch in self.ranks.gather(lambda: named)]
        return list(self.ranks.share(lambda: {"scores": self._scores(batches)})["scores"])

    def _scores(self, batches: list[list[Array]]) -> list[float]:
        """Return the scores of the predictions of these batches, or NaN if there are none."""
        from decentral.networks.task_model import as_number  # imports PyTorch

        scores = self.problem.task.scores or {}
        if not batches:
            return [math.nan] * len(scores)
        if len({tuple(array.ndim for array in batch) for batch in batches}) > 1:
            raise ProblemError("predict must return as many tensors, with as many dimensions, for each batch")
        results = [_joined(parts) for parts in zip(*batches, strict=True)]
        values = []
        for name, score in scores.items():
            try:
                with seeded(0), users_code(f'the score "{name}"'):
                    value: Any = score(*(tensor_of(result.copy()) for result in results))
            except ProblemError:
                if all(np.isfinite(result).all() for result in results):
                    raise
                value = math.nan  # scikit-learn refuses NaN.
            values.append(as_number(value, f'the score "{name}" is not one number'))
            if math.isnan(values[-1]):
                self._warn_once(name, "is NaN, so its cell of the trace stays empty")
        return values


def _joined(parts: tuple[Array, ...]) -> Array:
    """Concatenate the rows of arrays, which are first padded to the same shape."""
    shape = np.max([part.shape for part in parts], axis=0)
    if all(part.shape[1:] == tuple(shape[1:]) for part in parts):
        return np.concatenate(parts)
    if parts[0].dtype.kind not in "if":
        raise ProblemError(f"predict returned rows of {parts[0].dtype} with different lengths: pad them to one length")
    padded = []
    for part in parts:
        missing = shape - part.shape
        missing[0] = 0
        padded.append(np.pad(part, [(0, count) for count in missing], constant_values=PADDING))
    return np.concatenate(padded)
