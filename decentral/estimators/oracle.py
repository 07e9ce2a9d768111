"""Local gradients as an algorithm sees them."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.estimators.base import Estimator, Memory, draws_in_epochs
from decentral.estimators.compiled_steps import BATCH, CompiledSteps, compiled_steps_of
from decentral.estimators.scaled import ScaledOracle, unscaled
from decentral.estimators.sgd import SGD
from decentral.estimators.site_batches import of_agents, with_largest_batch
from decentral.estimators.svrg import SVRG
from decentral.estimators.training import Training, check_estimator, mode_of
from decentral.problems.base import Problem
from decentral.problems.device_samples import needs_whole_batches
from decentral.problems.neural import NeuralProblem, optimizer_rule_of
from decentral.random import Key, Purpose
from decentral.state import Agents, Array
from decentral.transport.liveness import local_work

REDUCED = ("saga", "svrg", "l-svrg")
"""Estimators whose memory reduces the variance."""


class Taught:
    """The distillation loss of `Problem.distill` on the public samples, with the part of `Problem` that estimators use.

    `teacher` holds the target probabilities for M samples and C classes, shape (n, M, ..., C).
    """

    def __init__(self, problem: Problem, teacher: Array, temperature: float):
        self.problem, self.teacher, self.temperature = problem, teacher, temperature
        self.n, self.sizes = problem.n, np.full(problem.n, teacher.shape[1])

    def estimate(self, x: Agents, index: Array | None = None, *_: Any) -> Agents:
        """Return the gradients, shape (n, d), over the samples `index` of shape (n, B), or over all samples."""
        assert self.problem.public is not None
        X, teacher = self.problem.public[0], self.teacher
        if index is None:
            return self.problem.distill(x, X[None], teacher, self.temperature)
        rows, at = self.problem.give(np.arange(self.n)[:, None]), self.problem.give(index)
        return self.problem.distill(x, X[at], teacher[rows, at], self.temperature)


class Oracle:
    """The source of local gradients for a method. It applies a gradient estimator to the losses of the n local agents.

    The call ``oracle(memory, x, k, t)`` returns a new array with the gradient estimates at the rows of `x`, for local
    step `t` (by default 0) of round `k`. `memory` is the result of `init`.

    Attributes:
        evaluations: The number of per-sample gradients that each local agent has evaluated, shape (n,).
        statistics: The running statistics of BatchNorm that `init` starts from, shape (n, s), or None.
    """

    def __init__(self, problem: Problem, estimator: Estimator, agents: Array, seed: int = 0):
        self.problem, self.estimator, self.agents, self.seed = problem, estimator, agents, seed
        self.evaluations = np.zeros(problem.n, np.int64)
        self.who: Array | None = None  # (n,) mask of the agents that take part in this round, or None for all
        self.part: Oracle | None = None  # the oracle of those agents
        self.steps_per_round = 1  # of the method; see `adapt`
        self.mode = mode_of(problem)
        self.statistics = np.tile(self.mode.start, (problem.n, 1)) if self.mode and len(self.mode.start) else None
        if self.mode:
            check_estimator(self.mode, estimator)
        if estimator.name == "saga":
            problem.refuse_table()
        if getattr(estimator, "snapshot_samples", 0) and problem.small_coefficients:
            raise ConfigError(f'estimator.snapshot_samples is for neural networks: leave it out for "{problem.name}"')
        smallest, batch = int(problem.sizes.min(initial=1 << 62)), getattr(with_largest_batch(estimator), "batch", 0)
        if batch and not smallest:
            raise ConfigError(f'estimator "{estimator.name}" draws samples, and this problem has none: use "full"')
        if batch > smallest and needs_whole_batches(problem) and not self.mode:
            agent = int(agents[int(np.argmin(problem.sizes))])
            raise ConfigError(
                f"estimator.batch = {batch} but agent {agent} has {smallest} samples: on a GPU give at most {smallest}"
            )

    def init(self, x: Agents) -> Memory | None:
        """Create the memory of the estimator. Call it in the method's `init`, and keep the result in the method's state.

        Args:
            x: The starting points of the local agents, shape (n, d).

        Returns:
            The memory, or None if the estimator needs none.
        """
        self.who = None
        memory, evaluations = self.estimator.init(self.problem, x)
        self.evaluations += evaluations
        if self.statistics is not None:
            memory = memory or Memory()
            memory.statistics = self.problem.give(self.statistics.astype(x.dtype))
        if memory is not None and memory.point is not None and isinstance(self.estimator, SVRG):
            # A method may ask for gradients before its first `begin`, which counts this snapshot.
            self.estimator.first_snapshot(self.problem, memory, x, Key(self.seed, Purpose.BATCH, 0, self.agents))
        return memory

    def begin(self, memory: Memory | None, x: Agents, k: int, who: Array | None = None) -> None:
        """Start a round, in which SVRG, for example, may refresh its snapshot. Call it before the round's first gradient.

        Args:
            memory: The result of `init`. It is updated in place.
            x: The iterates of all local agents, shape (n, d).
            k: The number of the round.
            who: A boolean mask of the local agents that compute gradients in this round, shape (n,). Until the next
                round, the oracle then takes and returns only their rows. None selects all agents.

        Raises:
            ConfigError: If `who` leaves out an agent and the run uses a GPU.
        """
        local_work.begin_round()
        self.who = None if who is None or who.all() else who
        if self.who is not None:
            if self.problem.device is not None:
                raise ConfigError(
                    "algorithm.clients is not supported on a GPU, where all agents take part: leave it out, or use the CPU"
                )
            self.part = None
            if self.who.any():
                self.part = Oracle(self.problem.some(self.who), self.estimator, self.agents[self.who], self.seed)
        if memory is None:
            return
        if self.who is not None:
            if self.part is not None:
                self._on_participants(memory, lambda part, own: part.begin(own, x[who], k))
            return
        evaluations = self.estimator.begin(self.problem, memory, x, Key(self.seed, BATCH, k, self.agents))
        if isinstance(evaluations, np.ndarray) or evaluations:
            self.evaluations += evaluations

    def __call__(self, memory: Memory | None, x: Agents, k: int, t: int = 0) -> Agents:
        """Return a new array of gradient estimates at x for local step t of round k, with a row for each agent that takes part."""
        if self.who is not None:
            return (
                x.copy() if self.part is None else self._on_participants(memory, lambda part, own: part(own, x, k, t))
            )  # type: ignore[no-any-return]
        key = self._batch_key(k, t)
        problem: Any = self.problem
        if self.mode:
            problem = Training(problem, memory.statistics if memory else None)
        g, evaluations = self.estimator.estimate(problem, memory, x, t, key)
        self.evaluations += evaluations
        return g

    def _batch_key(self, k: int, t: int) -> Key:
        if not draws_in_epochs(self.estimator):
            return Key(self.seed, Purpose.BATCH, k, self.agents, t)
        return Key(self.seed, Purpose.BATCH, k, self.agents, t, self.steps_per_round)

    @cached_property
    def compiled_steps(self) -> CompiledSteps | None:
        """The kernel for `take_steps`, or None if this problem and estimator have none."""
        return compiled_steps_of(self.problem, self.estimator, self.agents, self.seed)

    @property
    def teaching(self) -> Any:
        """The estimator for the public samples. Variance-reduced estimators are replaced by SGD with the same batch size."""
        estimator: Any = self.estimator
        return SGD(estimator.batch) if estimator.name in REDUCED else estimator

    def distill(self, memory: Memory | None, x: Agents, teacher: Array, temperature: float, k: int, t: int) -> Agents:
        """Return gradient estimates of `Problem.distill` on the public samples. `t` continues the count of the round's local steps."""
        taught: Any = Taught(self.problem, teacher, temperature)
        g, evaluations = self.teaching.estimate(taught, memory, x, t, Key(self.seed, Purpose.BATCH, k, self.agents, t))
        self.evaluations += evaluations
        return g

    def _on_participants(self, memory: Memory | None, work: Callable[[Oracle, Memory | None], Any]) -> Any:
        """Call `work` with the oracle and memory of the agents that take part, copy its changes back, and return its result."""
        who, part = self.who, self.part
        assert who is not None and part is not None
        part.evaluations[...] = self.evaluations[who]
        if memory is None:
            result = work(part, None)
        else:
            masks = dict.fromkeys(vars(memory), who) | {"table": np.repeat(who, self.problem.sizes)}
            arrays = {name: rows for name, rows in vars(memory).items() if rows is not None}
            own = Memory(**{name: rows[masks[name]] for name, rows in arrays.items()})
            result = work(part, own)
            for name, rows in arrays.items():
                rows[masks[name]] = getattr(own, name)
        self.evaluations[who] = part.evaluations
        return result


def adapt(oracle: Oracle, method: Any) -> None:
    """Tell an oracle how the method that is about to start uses its gradients."""
    if not isinstance(oracle, Oracle):  # such as that of a user-defined training loop
        return
    with suppress(AttributeError):
        del oracle.compiled_steps  # The oracle may have changed since the previous start.
    oracle.steps_per_round = getattr(method, "local_steps", 1)
    if isinstance(oracle.problem, NeuralProblem):
        oracle.problem.optimizer_rule = optimizer_rule_of(method, oracle.estimator)


def _has_parts(oracle: Oracle) -> bool:
    if type(oracle) is not Oracle or type(oracle.estimator) is not SGD or oracle.who is not None:
        return False
    largest = with_largest_batch(oracle.estimator).batch
    return isinstance(oracle.problem, NeuralProblem) and oracle.problem.trains_in_parts(largest)


def in_parts(oracle: Oracle, memory: Memory | None, x: Agents, k: int, t: int) -> Iterable[tuple[Any, Array]]:
    """Return the result of the oracle's call in parts, each with its index into x. The caller may update x there at once.

    The minibatch gradient of a network then needs no flat array, which saves a copy of the model and two passes over it.
    """
    if not _has_parts(unscaled(oracle)):
        return [(..., oracle(memory, x, k, t))]
    if isinstance(oracle, ScaledOracle):
        return oracle.scaled_parts(in_parts(oracle.original, memory, x, k, t))
    network: Any = oracle.problem
    estimator: Any = oracle.estimator
    oracle.evaluations += np.minimum(network.sizes, of_agents(estimator.batch, oracle.agents))
    key = oracle._batch_key(k, t)
    return network.train_in_parts(x, key, estimator.batch, memory.statistics if memory else None)  # type: ignore[no-any-return]
