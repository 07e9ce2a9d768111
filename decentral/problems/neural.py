"""What training asks of a neural network."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

import numpy as np

from decentral.problems.base import Problem
from decentral.random import Key
from decentral.state import Agents, Array

if TYPE_CHECKING:
    pass

Step = tuple[list[Array], Key]
"""The positions of each agent's minibatch among its samples, and the key of their augmentation and random layers."""


class Segment(NamedTuple):
    """Rows of x that share their optimizer settings.

    Attributes:
        runs: For each run of columns with equal settings: its end, its factor on the step size, and its weight decay.
            The shape is (S, 3), and the type float64.
    """

    rows: slice
    runs: Array

    def runs_in(self, columns: slice) -> Array:
        """Return the runs of a range of columns, counted from its start."""
        first, last = np.searchsorted(self.runs[:, 0], [columns.start + 1, columns.stop])
        runs = self.runs[first : last + 1].copy()
        runs[-1, 0] = columns.stop
        runs[:, 0] -= columns.start
        return runs


def whole_rows(d: int, weight_decay: float) -> list[Segment]:
    """Return the segments of rows without parameter groups."""
    return [Segment(slice(None), np.array([[d, 1, weight_decay]], np.float64))]


class OptimizerRule(NamedTuple):
    """How a method or a local optimizer uses gradients. It declares that by its attribute `optimizer_rule`.

    Attributes:
        is_adamw: If so, it applies the `segments` itself. Otherwise they act on the gradient.
        weight_decay: Its own decay, which it adds to the gradient unless `is_adamw`.
        has_momentum: Whether it moves a parameter in a step without a gradient.
        steps_with_mean: Whether it applies the `segments` itself in any case, to the mean gradient of all agents.
    """

    is_adamw: bool = False
    weight_decay: float = 0.0
    has_momentum: bool = False
    steps_with_mean: bool = False


def optimizer_rule_of(method: Any, estimator: Any) -> OptimizerRule:
    """Return the rule of the local optimizer if there is one, and otherwise that of the method."""
    of_method: OptimizerRule = getattr(method, "optimizer_rule", OptimizerRule())
    return getattr(estimator, "optimizer_rule", of_method)


class Mode(Protocol):
    """What a network does only in training.

    Attributes:
        start: The initial running statistics and other buffers of an agent, shape (s,).
        norms: The names of the layers that compute statistics over a batch.
        running_columns: The columns of running means, each with those of their running variances.
        reason: Why training differs from evaluation, as a phrase for error messages.
    """

    start: Array
    norms: list[str]
    reason: str
    running_columns: list[tuple[slice, slice]]


class NeuralProblem(Problem):
    """The losses of a module whose parameters are the rows of x. The agents of a rank share the module.

    Attributes:
        module: The `torch.nn.Module`.
        training_mode: If it is not None, estimators call `train` in place of `estimate`.
        optimizer_rule: That of the method that is running.
    """

    x0: ClassVar[str] = "model"
    small_coefficients: ClassVar[bool] = False
    module: Any
    training_mode: Mode | None = None
    optimizer_rule = OptimizerRule()

    @property
    def masks(self) -> Sequence[Any]:
        """The `task_masks.Mask` of each parameter with entries that no round may change, such as pruned weights."""
        return ()

    def train(self, x: Agents, batches: list[Array], key: Key, statistics: Agents | None) -> Agents:
        """Return the minibatch gradients in training mode, shape (n, d).

        Args:
            batches: For each local agent, indices into its own samples. An empty batch has a gradient of zero.
            key: It determines the augmentation and the draws of random layers.
            statistics: The running statistics, shape (n, s), which are updated in place. None if the module has none.
        """
        raise NotImplementedError

    def trains_in_parts(self, batch: int) -> bool:
        """Whether `train_in_parts` can be used, and pays."""
        return False

    def train_in_parts(self, x: Agents, key: Key, batch: int, statistics: Agents | None) -> Iterator[tuple[Any, Array]]:
        """Yield the gradients on random minibatches for each agent and tensor: an index into x, and autograd's own array."""
        raise NotImplementedError

    def read_ahead(self, steps: Iterable[Step]) -> None:
        """Announce the arguments of the next calls of `train`."""

    def items_in(self, batches: list[Array]) -> Array:
        """Return the number (n,) of items over which each agent's loss was a mean in the last `train`, on `batches`."""
        return np.array([len(batch) for batch in batches])

    def note_step(self, gradients: Agents) -> None:
        """Note that the last `train` was a step, whose gradient estimates are not clipped yet."""

    def clip(self, gradients: Agents) -> None:
        """Clip the gradient estimates of a step in place."""

    def segments(self, weight_decay: float, merge: Callable[[Array], Array] | None = None) -> list[Segment]:
        """Return the settings for an optimizer step with the gradients of the last `train`.

        Args:
            weight_decay: That of the method.
            merge: A maximum over the ranks, if all agents make the step with their mean gradient.
        """
        return whole_rows(self.d, weight_decay)

    def close(self) -> None:
        """End any processes that read samples."""

    def constants(self) -> tuple[Array, Array, Array]:
        """Return NaN for all curvature constants, because a network has no bound that gives a useful step size."""
        unknown = np.full(self.n, np.nan)
        return unknown, unknown, unknown


def masked_entries(problem: Problem, rows: Array) -> list[tuple[Any, Any]]:
    """Return each of the problem's `masks` with a copy of its entries in these models."""
    if not isinstance(problem, NeuralProblem):
        return []
    return [(mask, mask.read(rows)) for mask in problem.masks]


def restore_masked(rows: Array, entries: list[tuple[Any, Any]]) -> None:
    """Write a result of `masked_entries` into as many models."""
    for mask, values in entries:
        mask.write(rows, values)
