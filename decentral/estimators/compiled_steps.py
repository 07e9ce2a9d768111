"""The call of the kernel that makes the local steps of a linear model."""

from typing import Any

import numpy as np

from decentral import kernels
from decentral.estimators.base import Memory
from decentral.estimators.saga import SAGA
from decentral.estimators.sampling import by_smoothness, tickets_of
from decentral.estimators.sgd import SGD
from decentral.estimators.svrg import SVRG, LooplessSVRG
from decentral.kernels.gpu.steps import fits
from decentral.problems.device_samples import device_samples_of
from decentral.random import Key, Purpose
from decentral.state import Agents, Array
from decentral.transport.liveness import local_work

ENTRIES_PER_CALL = 1 << 27
"""An agent's steps are divided into calls of this much work, because Python handles signals only between calls."""
BATCH = int(Purpose.BATCH)
"""Arithmetic on an enumeration is slow."""
COMPILED_LOSSES = ("least-squares", "logistic", "softmax")
SPARSE_ROW = 256
"""The entries that a sparse sample counts for that. Their true mean would depend on the agents of the rank."""


def has_kernel(problem: Any, estimator: Any) -> bool:
    """Whether compiled code can make the steps of this estimator on this problem. All ranks and devices get the same answer."""
    if kernels.c is None or getattr(problem, "nonsmooth_term", None) is not None:
        return False
    if type(estimator) not in (SGD, SAGA, SVRG, LooplessSVRG) or not getattr(estimator, "replacement", True):
        return False
    if problem.device is not None:
        return device_samples_of(problem) is not None and problem.name in COMPILED_LOSSES
    return getattr(problem, "linear_samples", None) is not None


def compiled_steps_of(problem: Any, estimator: Any, agents: Array, seed: int) -> CompiledSteps | None:
    """Return the kernel's steps, or None if there is no kernel, or the step is too large for that of a GPU."""
    if not has_kernel(problem, estimator):
        return None
    if problem.device is not None and not fits(estimator.batch, problem.d):
        return None
    return CompiledSteps(problem, estimator, agents, seed)


class CompiledSteps:
    """The steps of an estimator on a problem that `has_kernel`, with the arguments that are the same in all rounds.

    Attributes:
        fewest_steps: The number of steps from which the kernel is faster than a loop over the oracle.
    """

    def __init__(self, problem: Any, estimator: Any, agents: Array, seed: int):
        self._problem = problem
        self._agents = agents
        self._seed = seed
        self._batch = estimator.batch
        self._renews_table = isinstance(estimator, SAGA)
        self._ids = problem.give(agents)
        self._sampling: tuple[Array, ...] = ()
        if by_smoothness(estimator):
            tickets = tickets_of(problem)
            self._sampling = tuple(map(problem.give, (tickets.samples, tickets.ptr, tickets.weights)))
        self._l2_by_feature = problem.l2_by_feature
        if on_device := device_samples_of(problem):
            self._rows = on_device.linear_samples(problem)
            if self._l2_by_feature is not None:
                self._l2_by_feature = self._l2_by_feature.astype(np.float64)
        else:
            self._rows = problem.linear_samples
        is_sparse = self._rows.starts is not None
        entries = problem.d
        if is_sparse:
            entries = SPARSE_ROW * problem.d // self._rows.features
        self._steps_per_call = max(1, ENTRIES_PER_CALL // (estimator.batch * max(entries, SPARSE_ROW)))
        self._batches = np.minimum(problem.sizes, estimator.batch)
        self._divide(range(0))
        # On the CPU, a single estimate on a uniform batch of dense rows is one compiled call already.
        self.fewest_steps = 0 if is_sparse or self._sampling or on_device else 2

    def _divide(self, steps: range) -> None:
        """Divide the steps of a round into calls, each with its seed, its tag and its number of steps."""
        self._steps = steps
        self._samples: Array = len(steps) * self._batches
        self._calls = []
        for first in steps[:: self._steps_per_call]:
            seed, _, tag = Key(self._seed, BATCH, 0, self._agents, first).constants
            self._calls.append((seed, tag, min(self._steps_per_call, steps.stop - first)))

    def take(
        self,
        memory: Memory | None,
        x: Agents,
        k: int,
        steps: range,
        step_sizes: Array,
        correction: Agents | None,
        weight: float,
    ) -> Array:
        """Make these steps of round k, and return the samples that each agent has drawn.

        `step_sizes` has the shape (n,), and `take_steps` explains the other arguments.
        """
        problem = self._problem
        table = mean = None
        if memory is not None and memory.table is not None:
            table, mean = memory.table.reshape(-1), memory.mean
        renews = self._renews_table and table is not None
        if correction is not None and not correction.flags.c_contiguous:
            correction = correction.copy()
        provider = kernels.steps
        if problem.device is not None:
            provider = problem.device
            step_sizes = problem.device.give_table(step_sizes)
        if steps != self._steps:
            self._divide(steps)
        with local_work:
            for seed, tag, count in self._calls:
                provider.local_steps(
                    *self._rows,
                    problem.l2, problem.has_free_intercept, self._l2_by_feature, problem.sample_weights,
                    seed, k, tag, self._ids, self._batch, count,
                    x, step_sizes, correction, weight,
                    table, mean, renews,
                    *self._sampling,
                )  # fmt: skip
        return self._samples
