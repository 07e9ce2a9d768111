"""The SVRG gradient estimator and its loopless form."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar, cast

import numpy as np

from decentral.errors import ConfigError
from decentral.estimators.base import Evaluations, Memory, sampled
from decentral.estimators.sampling import Sampling, by_smoothness, check_sampling
from decentral.estimators.site_batches import Batch, check_batch, of_agents, samples_of
from decentral.estimators.training import Training, mode_of
from decentral.problems.base import Problem
from decentral.problems.neural import NeuralProblem
from decentral.random import Key, Purpose
from decentral.state import Agents, Array

MAX_WASTED_ENTRIES = 200_000
"""If samples times parameters exceed this and few agents take a snapshot, it is computed on a copy of their samples only."""


@dataclass(frozen=True)
class SVRG:
    """A minibatch gradient whose variance is reduced by the full gradient at a snapshot, taken every `every` rounds.

    For a minibatch B of the agent's m samples and the snapshot w, the estimate is
    (1/|B|) Σ_{h∈B} (∇φ_h(x) − ∇φ_h(w)) + (1/m) Σ_h ∇φ_h(w) + ∇r(x), with φ_h and r as in `Problem`. If the problem has
    `small_coefficients`, those at w are stored, and a step costs one evaluation per sample instead of two.
    Johnson, Zhang. NeurIPS 2013.

    For a neural network, `snapshot_samples` random samples can stand for all m in each snapshot; 0 takes all. The
    estimate stays unbiased, but keeps the variance of that sample. `sampling` is that of SAGA.
    """

    batch: Batch = 1
    every: int = 1
    snapshot_samples: int = field(default=0, kw_only=True)
    replacement: bool = field(default=True, kw_only=True)
    proportional: bool = field(default=False, kw_only=True)
    sampling: Sampling = field(default="uniform", kw_only=True)
    name: ClassVar[str] = "svrg"

    def __post_init__(self) -> None:
        check_batch(self.batch)
        check_sampling(self)
        if self.every < 1:
            raise ConfigError(f"estimator.every = {self.every}: give an integer, at least 1")
        if self.snapshot_samples < 0:
            raise ConfigError(
                f"estimator.snapshot_samples = {self.snapshot_samples}: give a number of samples, or 0 for all"
            )

    def init(self, problem: Problem, x: Agents) -> tuple[Memory, Evaluations]:
        if problem.small_coefficients:
            memory = Memory(table=problem.coefficients(x), mean=np.zeros_like(x))
        else:
            memory = Memory(mean=np.zeros_like(x), point=x.copy())
        if not self._is_random(problem):
            self._snapshot(problem, memory, x, np.ones(problem.n, bool))
        return memory, 0  # `begin` of round 0 takes it again and counts it

    def first_snapshot(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> None:
        """Take the snapshot of `init` if it needs a key."""
        if self._is_random(problem):
            self._renew(problem, memory, x, key, np.ones(problem.n, bool))

    def _is_random(self, problem: Problem) -> bool:
        return bool(self.snapshot_samples or mode_of(problem))

    def _snapshot_sizes(self, sizes: Any) -> Any:
        return np.minimum(sizes, self.snapshot_samples) if self.snapshot_samples else sizes

    def _renew(self, problem: Problem, memory: Memory, x: Agents, key: Key, who: Array) -> Evaluations:
        """Take the snapshot of the agents in the mask `who` (n,), and return the gradients that each evaluated."""
        samples = np.where(who, self._snapshot_sizes(problem.sizes), 0)
        if not self._is_random(problem):
            self._snapshot(problem, memory, x, who)
            return samples
        assert memory.point is not None and memory.mean is not None
        key = Key(key.seed, Purpose.SNAPSHOT, key.round, key.ids)
        if mode_of(problem):
            network = cast(NeuralProblem, problem)
            mean, samples = Training(network, memory.statistics).mean_gradient(x, key, self.batch, samples)
        else:
            mean, _ = sampled(problem, x, key, self.snapshot_samples)
        selected = problem.give(who[:, None])
        np.copyto(memory.point, x, where=selected)
        np.copyto(memory.mean, mean, where=selected)
        return samples

    def _snapshot(self, problem: Problem, memory: Memory, x: Agents, who: Array) -> None:
        """Take the exact snapshot of the agents in the mask `who` (n,)."""
        assert memory.mean is not None
        selected = problem.give(who[:, None])
        if memory.point is not None:
            np.copyto(memory.point, x, where=selected)
            np.copyto(memory.mean, problem.estimate(x), where=selected)
            return
        assert memory.table is not None
        built_in = type(problem).__module__.startswith("decentral.")  # a user-defined problem may not support `some`
        if (
            built_in
            and problem.device is None
            and len(memory.table) * problem.d > MAX_WASTED_ENTRIES
            and 4 * np.count_nonzero(who) <= problem.n
        ):
            part, own = problem.some(who), x[who]
            memory.table[np.repeat(who, problem.sizes)] = table = part.coefficients(own)
            memory.mean[who] = part.combine(table) / part.counts(own)
            return
        table = problem.coefficients(x)
        mean = problem.combine(table) / problem.counts(x)
        selected_samples = np.repeat(who, problem.sizes).reshape(-1, *[1] * (table.ndim - 1))
        np.copyto(memory.table, table, where=problem.give(selected_samples))
        np.copyto(memory.mean, mean, where=selected)

    def begin(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> Evaluations:
        if key.round % self.every:
            return 0
        return self._renew(problem, memory, x, key, np.ones(problem.n, bool))

    def estimate(self, problem: Problem, memory: Memory, x: Agents, t: int, key: Key) -> tuple[Agents, Evaluations]:
        if memory.point is None:
            return sampled(problem, x, key, self.batch, memory.table, memory.mean, weighted=by_smoothness(self))
        assert memory.mean is not None
        if isinstance(problem, Training):
            return problem.reduced(x, memory.point, memory.mean, key, self.batch)
        g, evaluations = sampled(problem, x, key, self.batch)
        g -= sampled(problem, memory.point, key, self.batch)[0]
        g += memory.mean
        return g, 2 * evaluations

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        snapshots = float(self._snapshot_sizes(sizes)) / self.every
        return snapshots + local_steps * samples_of(self.batch, sizes) * (1 if small_coefficients else 2)


@dataclass(frozen=True)
class LooplessSVRG(SVRG):
    """SVRG in which each agent takes a new snapshot at the start of a round with a given probability.

    `probability` = 0 stands for the batch size divided by the agent's number of samples.
    Kovalev, Horváth, Richtárik. Don't jump through hoops and remove those loops. ALT 2020.
    """

    probability: float = 0.0
    name: ClassVar[str] = "l-svrg"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.probability <= 1:
            raise ConfigError(
                f"estimator.probability = {self.probability}: give a number from 0 to 1; "
                "0 stands for the batch size divided by the agent's number of samples"
            )

    def begin(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> Evaluations:
        p = self.probability or of_agents(self.batch, key.ids) / self._snapshot_sizes(problem.sizes)
        coin = Key(key.seed, Purpose.COIN, key.round, key.ids).uniform(1)[:, 0]
        who = (coin < p) | (key.round == 0)
        return self._renew(problem, memory, x, key, who) if who.any() else np.zeros_like(problem.sizes)

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        batch = samples_of(self.batch, sizes)
        snapshots = float(self._snapshot_sizes(sizes)) * self.probability or batch
        return snapshots + local_steps * batch * (1 if small_coefficients else 2)
