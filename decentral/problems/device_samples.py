"""The samples of a built-in linear model on a GPU, where CUDA kernels compute its minibatch estimates."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.problems.base import samples_of
from decentral.problems.linear_samples import LinearSamples, Loss
from decentral.state import Agents, Array


@dataclass(frozen=True)
class DeviceSamples:
    """What the kernels need besides the problem's own arrays.

    Attributes:
        targets: The targets or classes on the device, in the type of the features.
        ptr: The problem's `ptr`, on the CPU.
        is_ridge: Whether the regularizer is (l2/2)‖x‖², which the kernels include.
    """

    targets: Array
    ptr: Array
    loss: Loss
    is_ridge: bool = True

    def linear_samples(self, problem: Any) -> LinearSamples:
        """Return the first arguments of `local_steps` on the device."""
        ptr = problem.device.give(np.ascontiguousarray(self.ptr, np.int64))
        return LinearSamples(problem.X.reshape(-1), None, None, self.targets, ptr, problem.X.shape[1], self.loss)

    def estimate(
        self,
        problem: Any,
        x: Agents,
        index: Array,
        table: Array | None,
        mean: Agents | None,
        renew: bool,
        weights: Array | None = None,
    ) -> Agents:
        """Return `Problem.estimate`. `weights` has a factor for each entry of `index`, whose rows must then be sorted."""
        device = problem.device
        dtype = problem.X.dtype
        if weights is None:
            index = np.sort(index, axis=1)
        else:
            weights = device.give(np.ascontiguousarray(weights, dtype))
        samples = device.give(np.ascontiguousarray(samples_of(self.ptr, index), np.int64))
        if x.dtype != dtype or not x.flags.c_contiguous:
            x = x.astype(dtype).copy()
        if table is not None:
            table = table.reshape(len(table), -1)
        l2 = 0.0
        if self.is_ridge:
            l2 = problem.l2
        g: Agents = device.empty(x.shape, dtype)
        model = problem.X, self.targets, problem.counts(x), self.loss, l2
        device.minibatch_estimate(*model, samples, weights, x, table, mean, renew, g, problem.has_free_intercept)
        if not self.is_ridge:
            g += problem.regularizer(x)
        return g


def device_samples_of(problem: Any) -> DeviceSamples | None:
    """Return the samples of a problem whose minibatch estimates have CUDA kernels, and otherwise None."""
    return getattr(problem, "_device_samples", None)


def needs_whole_batches(problem: Any) -> bool:
    """Whether every agent must have at least as many samples as a batch."""
    return problem.device is not None and device_samples_of(problem) is None
