"""Call the functions of a task on a few samples, so that their faults show before the first round."""

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import logs
from decentral.errors import ProblemError, unknown
from decentral.networks.task_problem import TaskProblem
from decentral.networks.task_shares import Request

if TYPE_CHECKING:
    from decentral.neighborhood.ranks import Ranks

log = logs.Logger(__name__)
SAMPLES = 8
"""At most this many test samples, which are spread over the test set."""
MICRO_BATCHES = 4
"""The number of micro-batches that are compared with their halves."""
TOLERANCE = 0.02
"""The relative difference up to which two ways to compute a mean agree, also in bfloat16."""
NOISE_BATCHES = 4
"""The number of batches whose gradients are compared between training and evaluation."""
NOISE_TOLERANCE = 1e-4
"""The relative difference up to which these gradients agree."""


def try_task(problem: TaskProblem) -> None:
    """Set the problem's `metric_names` and `shifts_labels`. Raises ProblemError."""
    model = problem.model
    request = _first_request(problem)
    [(_, batch)] = problem.reader.read([request])
    with problem.holding(problem.start):
        is_test = request.source < 0
        if is_test:
            values = model.measure(batch, request.seed + 1)
        else:
            values = {"loss": model.loss(batch, request.seed + 1)}
        model.find_shift(batch)
        weight = model.weight(batch, len(request.indices))
        if is_test:
            problem.metric_names = tuple(values)
            _check_means(problem, request, values, weight)


def check_names(problem: TaskProblem) -> None:
    """Raise ProblemError unless the names of metrics and scores differ, and `maximize` has only these."""
    for name in problem.score_names:
        if {name, problem.recorded_name(name)} & {*problem.metric_names}:
            raise ProblemError(f'Task: "{name}" is the name of a score and of the loss or a metric: rename one')
    known = (*problem.metric_names, *problem.score_names)
    for name in problem.task.maximize:
        if name not in known:
            raise ProblemError(f"Task: maximize has the {unknown('metric', name, known)}")


def find_masks(problem: TaskProblem, ranks: Ranks) -> None:
    """Give the problem's model the masks that hold for all agents. COLLECTIVE."""
    from decentral.networks import task_masks  # imports PyTorch

    model = problem.model

    def probe() -> dict[str, int]:
        model.masks = task_masks.declared(model.module, model.parameters)
        if model.masks:  # A padding row has a gradient if the output layer shares the embedding.
            for i in range(problem.n):
                _take_gradient(problem, i)
        return {mask.name: mask.fingerprint for mask in model.masks if not mask.is_broken}

    found = ranks.all_gather(ranks.together(probe))
    model.masks = [mask for mask in model.masks if all(own.get(mask.name) == mask.fingerprint for own in found)]


def _take_gradient(problem: TaskProblem, i: int) -> None:
    """Compute a gradient of local agent i on two samples, as BatchNorm needs them. A single sample is repeated."""
    model = problem.model
    [request] = problem.loss_requests(i, 2, 2)
    request = replace(request, indices=[request.indices[0], request.indices[-1]], micro_batches=(2,))
    [(_, batch)] = problem.reader.read([request])
    with model.modes.switched(training=True), model.holding(model.start, model.buffers.start_row, training=True):
        model.gradients(problem.terms([batch], request))


def _first_request(problem: TaskProblem) -> Request:
    for source, dataset in problem.test_sets.items():
        if count := min(SAMPLES, problem.eval_batch, len(dataset)):
            return Request(source, [len(dataset) * i // count for i in range(count)], 0)
    return problem.loss_requests(0, problem.keys.loss_samples, problem.eval_batch)[0]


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


def noise_in_training(problem: TaskProblem) -> str:
    """Return why the steps train another function than the one that a gradient metric evaluates, or ""."""
    if norms := problem.training_mode.norms:
        return f'layer "{norms[0]}" uses batch statistics in training, and running statistics in the metric'
    model = problem.model
    for request in problem.loss_requests(0, NOISE_BATCHES * SAMPLES, min(SAMPLES, problem.eval_batch)):
        other = replace(request, seed=request.seed + 1)
        batch, again = (batch for _, batch in problem.reader.read([request, other]))
        with problem.holding(problem.start):
            evaluated = model.gradients(problem.terms([batch], replace(request, micro_batches=(SAMPLES,))))
        in_training = model.holding(model.start, model.buffers.start_row, training=True)
        with model.modes.switched(training=True), in_training:
            trained = model.gradients(problem.terms([again], replace(other, micro_batches=(SAMPLES,))))
        if _relative_error(evaluated, trained) > NOISE_TOLERANCE:
            return (
                "the loss is random in training, as with dropout or augmentation, and the metric has no mean over that"
            )
    return ""


def micro_batch_warning(problem: TaskProblem, batch: int) -> str:
    """Return a warning if the gradient of a batch of this size is not that of its micro-batches, or "".

    A whole batch may not fit into memory, so this compares a micro-batch, of two samples at least, with its halves.
    """
    most = problem.keys.micro_batch
    share = max(problem.shares, key=lambda share: share.size)
    if not 0 < most < min(batch, share.size):
        return ""
    given = f"problem.micro_batch = {most} changes the gradient"
    if norms := problem.training_mode.norms:
        return f'{given}: layer "{norms[0]}" takes its statistics over each micro-batch'
    size = max(most, 2)
    rng = np.random.default_rng(0)
    for _ in range(MICRO_BATCHES):
        indices = share.indices(rng.choice(share.size, size, replace=False)).tolist()
        try:
            error = _error_of_halves(problem, Request(share.agent, indices, 0, (size,)))
        except ProblemError:  # The samples are too few for the loss, or too many for the GPU.
            return ""
        if error > TOLERANCE:
            return (
                f"{given}: that of {size} samples differs by {error:.0%} from the weighted mean over two parts of them. "
                "If the loss is a mean over items, count them in Task(weight=...). If it is a sum, or compares samples "
                "with each other, leave out micro_batch"
            )
    return ""


def _error_of_halves(problem: TaskProblem, whole: Request) -> float:
    """Return the relative error of a batch's gradient if it is split. It is 0 if the loss or `collate_fn` is random."""
    size = len(whole.indices)
    halves = replace(whole, micro_batches=(size // 2, size - size // 2))
    model = problem.model
    requests = [whole, replace(whole, collate_seed=1), halves]
    batch, again, parts = (batch for _, batch in problem.reader.read(requests))
    # Activation checkpointing may act only in training mode, so no gradient is taken outside it.
    in_training = model.holding(model.start, model.buffers.start_row, training=True)
    with model.modes.switched(training=True), in_training, _without_dropout(model.module):
        if model.loss(batch, 1) == model.loss(again, 2):
            exact = model.gradients(problem.terms([batch], whole))
            return _relative_error(exact, model.gradients(problem.terms(parts, halves)))
    with problem.holding(problem.start):  # Other noise remains in training mode, so compare only the losses.
        loss = model.loss(batch, 1)
        if loss != model.loss(again, 2) or not loss:
            return 0.0
        return abs(sum(term.factor * model.loss(term.batch, 1) for term in problem.terms(parts, halves)) / loss - 1)


@contextmanager
def _without_dropout(module: Any) -> Iterator[None]:
    """Set the rates of dropout to 0: `p` of a dropout layer, and attributes such as `attention_dropout`."""
    with ExitStack() as afterwards:
        for layer in module.modules():
            for name, rate in list(vars(layer).items()):
                is_rate = "drop" in name or (name == "p" and "Dropout" in type(layer).__name__)
                if is_rate and isinstance(rate, float):
                    afterwards.callback(setattr, layer, name, rate)
                    setattr(layer, name, 0.0)
        yield


def _relative_error(exact: list[Any], split: list[Any]) -> float:
    error = math.hypot(*(float((one - other).norm()) for one, other in zip(exact, split, strict=True)))
    return error / (math.hypot(*(float(one.norm()) for one in exact)) or math.inf)
