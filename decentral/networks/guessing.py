"""Tell a network that guesses: its loss stays the same if each training sample gets the target of another.

A network whose units have died or saturated has one output for all inputs. Its loss still falls, to that of the best constant.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from copy import copy
from typing import Any

import numpy as np

from decentral.errors import ProblemError
from decentral.networks.array_problem import TorchModule
from decentral.networks.task_problem import TaskProblem
from decentral.networks.tensors import import_torch
from decentral.state import Array

SAMPLES = 128
"""The most samples of an agent that are evaluated."""
UNKNOWN = -1.0
"""The change of a loss whose targets are all equal, or cannot be found."""
CLEAR_CHANGE = 0.01
"""A network guesses if the loss of no agent changes by this share."""


def loss_change(problem: Any, model: Array) -> float:
    """Return the largest relative change of a local agent's loss, up to the first that is clear, or `UNKNOWN`."""
    largest = UNKNOWN
    for i in range(problem.n):
        if isinstance(problem, TaskProblem):
            largest = max(largest, _change_of_task(problem, i, model))
        elif isinstance(problem, TorchModule):
            largest = max(largest, _change_of_arrays(problem, i, model))
        if largest >= CLEAR_CHANGE:
            break
    return largest


def _relative_change(own: float, mismatched: float) -> float:
    if not own or not math.isfinite(mismatched - own):
        return UNKNOWN
    return abs(mismatched / own - 1)


def _change_of_arrays(problem: TorchModule, i: int, model: Array) -> float:
    rows = problem.ptr[i] + np.random.default_rng(0).permutation(problem.sizes[i])[:SAMPLES]
    X, y = problem.X[rows], problem.y[rows]
    if (y == y[0]).all():
        return UNKNOWN
    own = problem.judge(model[None], X, y)[0, 0]
    mismatched = problem.judge(model[None], X, np.roll(y, 1, axis=0))[0, 0]
    return _relative_change(float(own), float(mismatched))


def _change_of_task(problem: TaskProblem, i: int, model: Array) -> float:
    own = mismatched = 0.0
    reads_targets = False
    with problem.holding(model):
        for request, batch in problem.reader.read(problem.loss_requests(i, SAMPLES, problem.eval_batch)):
            samples = len(request.indices)
            key = _key_of_targets(batch, samples)
            if key is None:
                return UNKNOWN
            seed = request.seed + 1
            loss = problem.model.loss(batch, seed)
            rolled = batch[key].roll(1, 0)
            if math.isnan(loss) or rolled.equal(batch[key]):
                continue
            try:
                mismatched += samples * problem.model.loss(_replaced(batch, key, rolled), seed)
                if not reads_targets:  # The loss of an autoencoder ignores them.
                    all_equal = batch[key][:1].expand_as(rolled).contiguous()
                    reads_targets = not math.isclose(problem.model.loss(_replaced(batch, key, all_equal), seed), loss)
            except ProblemError:  # The entry belongs to its input, as the length of a sequence does.
                return UNKNOWN
            own += samples * loss
    if not reads_targets:
        return UNKNOWN
    return _relative_change(own, mismatched)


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
