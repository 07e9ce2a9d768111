"""Tell a network that guesses: its loss stays the same if each training sample gets the target of another.

A network whose units have died or saturated has one output for all inputs. Its loss still falls, to that of the best constant.
"""

import math
from collections.abc import Mapping
from copy import copy
from functools import partial
from typing import Any

import numpy as np

from decentral.errors import ProblemError
from decentral.networks.array_problem import TorchModule
from decentral.networks.task_problem import TaskProblem
from decentral.networks.tensors import import_torch
from decentral.problems.on_device import OnDevice
from decentral.problems.sides import on_host, on_side_of, rows_at
from decentral.state import Array

SAMPLES = 128
"""The most samples of an agent that are evaluated."""
ARRAY_BATCH = 32
CLEAR_CHANGE = 0.01
"""The loss of a batch stays the same if it changes by less than this share."""

Losses = tuple[float, float]
"""The loss of a batch with its own targets, and with swapped ones."""


def count_batches(problem: Any, model: Array) -> list[int]:
    """Return how many batches of the local agents could be tested, and in how many of them the loss stays the same.

    Batches are counted, because a few samples that still reach a living unit would dominate a mean of the losses.
    """
    pairs: list[Losses] = []
    if isinstance(problem, TaskProblem):
        with problem.holding(model):
            for i in range(problem.n):
                pairs += _losses_of_task(problem, i)
    elif isinstance(problem, TorchModule | OnDevice):
        for own in problem.slices():
            pairs += _losses_of_arrays(problem, own, model)
    changes = [abs(swapped / own - 1) for own, swapped in pairs if own and math.isfinite(swapped - own)]
    return [len(changes), sum(change < CLEAR_CHANGE for change in changes)]


def _losses_of_arrays(problem: Any, own: slice, model: Array) -> list[Losses]:
    rows = own.start + np.random.default_rng(0).permutation(own.stop - own.start)[:SAMPLES]
    point = on_side_of(model[None], problem.X)
    pairs = []
    for batch in np.array_split(rows, math.ceil(len(rows) / ARRAY_BATCH)):
        X, y = rows_at(problem.X, batch), on_host(rows_at(problem.y, batch))
        if (y != y[0]).any():
            loss = on_host(problem.judge(point, X, y))[0, 0]
            swapped = on_host(problem.judge(point, X, np.roll(y, 1, axis=0)))[0, 0]
            pairs.append((float(loss), float(swapped)))
    return pairs


def _losses_of_task(problem: TaskProblem, i: int) -> list[Losses]:
    pairs = []
    reads_targets = False
    for request, batch in problem.reader.read(problem.loss_requests(i, SAMPLES, problem.eval_batch)):
        key = _key_of_targets(batch, len(request.indices))
        if key is None:
            return []
        all_equal = batch[key][:1].expand_as(batch[key]).contiguous()
        if all_equal.equal(batch[key]):
            continue
        loss_of = partial(problem.model.loss, seed=request.seed + 1)
        try:
            own = loss_of(batch)
            pairs.append((own, loss_of(_replaced(batch, key, batch[key].roll(1, 0)))))
            if not reads_targets:  # The loss of an autoencoder ignores them.
                reads_targets = not math.isclose(loss_of(_replaced(batch, key, all_equal)), own)
        except ProblemError:  # The entry belongs to its input, as the length of a sequence does.
            return []
    return pairs if reads_targets else []


def _key_of_targets(batch: Any, samples: int) -> int | str | None:
    """Return the place of the targets in a pair (inputs, targets) or a mapping with "labels", and otherwise None."""
    key: int | str
    if isinstance(batch, Mapping) and "labels" in batch:
        key = "labels"
    elif type(batch) in (list, tuple) and len(batch) == 2:
        key = 1
    else:
        return None
    targets = batch[key]  # type: ignore[index]
    if isinstance(targets, import_torch().Tensor) and targets.shape[:1] == (samples,):
        return key
    return None


def _replaced(batch: Any, key: int | str, targets: Any) -> Any:
    if key == 1:
        return type(batch)([batch[0], targets])
    changed = copy(batch)
    changed[key] = targets
    return changed
