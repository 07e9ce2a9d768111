"""The SVRG gradient estimator and its loopless form."""

from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal, cast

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
from decentral.transport.liveness import local_work

MAX_WASTED_ENTRIES = 200_000
"""If samples times parameters exceed this and few agents take a snapshot, it is computed on a copy of their samples only."""


def rounds_per_pass(samples: float, local_steps: int, batch: float) -> int:
    """Return the rounds in which the steps of an agent take as many samples as it has."""
    return max(1, round(samples / (local_steps * batch)))


def _is_at(memory: Memory, x: Agents) -> bool:
    """Return whether the snapshot of every agent is at x."""
    if memory.point is None:
        return False
    is_equal: Any = (memory.point == x).all()
    if not isinstance(x, np.ndarray):
        is_equal = is_equal.get()  # from the GPU
    return bool(is_equal)


@dataclass(frozen=True)
class SVRG:
    """A minibatch gradient whose variance is reduced by the full gradient at a snapshot, taken every `every` rounds.

    For a minibatch B of the agent's m samples and the snapshot w, the estimate is
    (1/|B|) Σ_{h∈B} (∇φ_h(x) − ∇φ_h(w)) + (1/m) Σ_h ∇φ_h(w) + ∇r(x), with φ_h and r as in `Problem`. If the problem has
    `small_coefficients`, those at w are stored, and a step costs one evaluation per sample instead of two.
    Johnson, Zhang. NeurIPS 2013.

    With `every` = "auto", a run takes one snapshot for each pass of the steps over the samples of an average agent.

    For a neural network, `snapshot_samples` random samples can stand for all m in each snapshot; 0 takes all. The
    estimate stays unbiased, but keeps the variance of that sample. `sampling` is that of SAGA.
    """

    batch: Batch = 1
    every: int | Literal["auto"] = 1
    snapshot_samples: int = field(default=0, kw_only=True)
    replacement: bool = field(default=True, kw_only=True)
    proportional: bool = field(default=False, kw_only=True)
    sampling: Sampling = field(default="uniform", kw_only=True)
    name: ClassVar[str] = "svrg"

    def __post_init__(self) -> None:
        check_batch(self.batch)
        check_sampling(self)
        if self.every != "auto" and self.every < 1:
            raise ConfigError(f'estimator.every = {self.every}: give an integer, at least 1, or "auto"')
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
        return memory, 0  # `begin` of round 0 counts it

    def first_snapshot(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> None:
        """Take the snapshot of `init` if it needs a key."""
        if self._is_random(problem):
            self._random_snapshot(problem, memory, x, key, np.ones(problem.n, bool))

    def _is_random(self, problem: Problem) -> bool:
        return bool(self.snapshot_samples or mode_of(problem))

    def _snapshot_sizes(self, sizes: Any) -> Any:
        return np.minimum(sizes, self.snapshot_samples) if self.snapshot_samples else sizes

    def _renew(self, problem: Problem, memory: Memory, x: Agents, key: Key, who: Array) -> Evaluations:
        """Take the snapshot of the agents in the mask `who` (n,), and return the gradients that each evaluated."""
        samples = np.where(who, self._snapshot_sizes(problem.sizes), 0)
        is_known = key.round == 0 and _is_at(memory, x)  # `Oracle.init` has taken it.
        if not is_known and self._is_random(problem):
            self._random_snapshot(problem, memory, x, key, who)
        elif not is_known:
            self._snapshot(problem, memory, x, who)
        if mode_of(problem):
            return Training(cast(NeuralProblem, problem), memory.statistics).covering(key, self.batch, samples)
        return samples

    def _random_snapshot(self, problem: Problem, memory: Memory, x: Agents, key: Key, who: Array) -> None:
        """Take the snapshot of the agents in the mask `who` (n,), with the samples and the noise of a key."""
        assert memory.point is not None and memory.mean is not None
        key = Key(key.seed, Purpose.SNAPSHOT, key.round, key.ids)
        if mode_of(problem):
            network = cast(NeuralProblem, problem)
            samples = np.where(who, self._snapshot_sizes(problem.sizes), 0)
            mean = Training(network, memory.statistics).mean_gradient(x, key, self.batch, samples)
        else:
            mean, _ = sampled(problem, x, key, self.snapshot_samples)
        selected = problem.give(who[:, None])
        np.copyto(memory.point, x, where=selected)
        np.copyto(memory.mean, mean, where=selected)

    def _snapshot(self, problem: Problem, memory: Memory, x: Agents, who: Array) -> None:
        """Take the exact snapshot of the agents in the mask `who` (n,)."""
        assert memory.mean is not None
        if memory.point is not None:
            selected = problem.give(who[:, None])
            np.copyto(memory.point, x, where=selected)
            np.copyto(memory.mean, problem.estimate(x), where=selected)
        elif type(problem).__module__.startswith("decentral."):
            with local_work:
                self._table_snapshot(problem, memory, x, who, takes_some=True)
        else:  # A user-defined problem may hang, and may not support `some`.
            self._table_snapshot(problem, memory, x, who, takes_some=False)

    def _table_snapshot(self, problem: Problem, memory: Memory, x: Agents, who: Array, takes_some: bool) -> None:
        """Store the coefficients of all samples of the agents in the mask `who` (n,), and their mean gradient."""
        assert memory.table is not None and memory.mean is not None
        if (
            takes_some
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
        if who.all():  # A GPU then needs no masks.
            memory.table[...] = table
            memory.mean[...] = mean
            return
        selected = problem.give(who[:, None])
        selected_samples = np.repeat(who, problem.sizes).reshape(-1, *[1] * (table.ndim - 1))
        np.copyto(memory.table, table, where=problem.give(selected_samples))
        np.copyto(memory.mean, mean, where=selected)

    def begin(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> Evaluations:
        if key.round % self._period():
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

    def _period(self) -> int:
        if self.every == "auto":
            raise ConfigError('estimator.every = "auto" is chosen by a run: give an Oracle a number of rounds')
        return self.every

    def once_per_pass(self, sizes: float, local_steps: int) -> dict[str, Any]:
        """Return the keys with which an agent that has `sizes` samples takes one snapshot per pass."""
        return {"every": rounds_per_pass(sizes, local_steps, samples_of(self.batch, sizes))}

    def snapshot_cost(self, sizes: float) -> float:
        """Return the gradients per round that the snapshots of an agent evaluate."""
        return float(self._snapshot_sizes(sizes)) / self._period()

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        if self.every == "auto":
            chosen = replace(self, **self.once_per_pass(sizes, local_steps))
            return chosen.cost(sizes, local_steps, small_coefficients)
        steps = local_steps * samples_of(self.batch, sizes) * (1 if small_coefficients else 2)
        return self.snapshot_cost(sizes) + steps


@dataclass(frozen=True)
class LooplessSVRG(SVRG):
    """SVRG in which each agent takes a new snapshot at the start of a round with a given probability.

    `probability` = 0 stands for the batch size divided by the agent's number of samples. `every` = "auto" sets it
    to one snapshot per pass.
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
        if self.every == "auto" and self.probability:
            raise ConfigError(
                f'estimator.every = "auto" chooses estimator.probability, which is {self.probability}: leave out one'
            )

    def begin(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> Evaluations:
        self._period()  # It refuses "auto".
        p = self.probability or of_agents(self.batch, key.ids) / self._snapshot_sizes(problem.sizes)
        coin = Key(key.seed, Purpose.COIN, key.round, key.ids).uniform(1)[:, 0]
        who = (coin < p) | (key.round == 0)
        return self._renew(problem, memory, x, key, who) if who.any() else np.zeros_like(problem.sizes)

    def once_per_pass(self, sizes: float, local_steps: int) -> dict[str, Any]:
        rounds = super().once_per_pass(sizes, local_steps)["every"]
        return {"every": 1, "probability": 1 / rounds}

    def snapshot_cost(self, sizes: float) -> float:
        return float(self._snapshot_sizes(sizes)) * self.probability or samples_of(self.batch, sizes)
