"""Call the functions of a task on a few samples, so that their faults show before the first round."""

from __future__ import annotations

import math

import numpy as np

from decentral import logs
from decentral.errors import ProblemError, unknown
from decentral.networks.task_problem import TaskProblem
from decentral.networks.task_shares import Request

log = logs.Logger(__name__)
SAMPLES = 8
"""At most this many test samples, which are spread over the test set."""
TOLERANCE = 0.02
"""The relative difference up to which two ways to compute a mean agree, also in bfloat16."""


def try_task(problem: TaskProblem) -> None:
    """Set the problem's `metric_names` and `shifts_labels`. Raises ProblemError."""
    model = problem.model
    request = _first_request(problem)
    [(_, batch)] = problem.reader.read([request])
    with problem.holding(problem.start):
        values = model.measure(batch, request.seed + 1)
        model.find_shift(batch)
        weight = model.weight(batch, len(request.indices))
        if problem.task.scores:
            model.predict(batch, request.seed + 1, len(request.indices))
        if problem.test_sets:
            problem.metric_names = tuple(values)
            _check_means(problem, request, values, weight)
    for name in problem.task.scores or ():
        if name in values:
            raise ProblemError(f'Task: "{name}" is the name of a score and of the loss or a metric: rename one')
    for name in problem.task.maximize:
        if name not in problem.test_names:
            raise ProblemError(f"Task: maximize has the {unknown('metric', name, problem.test_names)}")


def _first_request(problem: TaskProblem) -> Request:
    if not problem.test_sets:
        return problem.loss_requests(0)[0]
    source, dataset = next(iter(problem.test_sets.items()))
    count = min(SAMPLES, problem.eval_batch, len(dataset))
    return Request(source, [len(dataset) * i // count for i in range(count)], 0)


def _check_means(problem: TaskProblem, whole: Request, values: dict[str, float], weight: float) -> None:
    """Warn of a metric whose value on a batch is not the weighted mean of its values on two parts of it."""
    middle = len(whole.indices) // 2
    if not middle or not weight:
        return
    model = problem.model
    requests = [
        Request(whole.source, whole.indices, 2),  # It differs if the batch or the metric is random.
        Request(whole.source, whole.indices[:middle], 0),
        Request(whole.source, whole.indices[middle:], 0),
    ]
    results = []
    weights = []
    for request, batch in problem.reader.read(requests):
        weights.append(model.weight(batch, len(request.indices)))
        try:
            results.append(model.measure(batch, request.seed + 1))
        except ProblemError:  # Some metrics need more samples.
            return
    again, *halves = results
    if again != values or not all(weights):
        return
    for name, value in values.items():
        mean = float(np.average([half.get(name, math.nan) for half in halves], weights=weights[1:]))
        if math.isfinite(mean) and not math.isclose(mean, value, rel_tol=TOLERANCE, abs_tol=1e-6):
            log.warning(
                f"test_{name} depends on problem.eval_batch: it is {value:.4g} on {len(whole.indices)} samples, but "
                f"{mean:.4g} on average over two parts of them. If it is a mean over tokens or other items, count them "
                "in Task(weight=...). If it is no mean, such as F1, use Task(scores=...)"
            )
