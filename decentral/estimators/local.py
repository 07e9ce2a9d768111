"""Estimators that run a local optimizer, and return its displacement in place of a gradient."""

from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar

import numpy as np

from decentral.errors import ConfigError
from decentral.estimators.base import Evaluations, Memory, sampled
from decentral.estimators.optimizers import adamw, check_adamw, check_momentum, check_schedule, scheduled, segments_of
from decentral.estimators.site_batches import Batch, check_batch, samples_of
from decentral.estimators.training import Training
from decentral.problems.base import Problem
from decentral.problems.neural import OptimizerRule, Segment
from decentral.random import Key
from decentral.roles import Role
from decentral.state import Agents


@dataclass(frozen=True)
class Local:
    """Base class of estimators that return δ = x − φ, where φ is the model after several optimizer steps from x.

    Attributes:
        steps, batch: The number of optimizer steps per estimate, and the size of the minibatch that each draws.
        step_size, warm_up, cosine: The learning rate and its schedule, in rounds. See `optimizers.scheduled`.
        outer_momentum: Nesterov's momentum μ on the displacement: v ← μ v + δ, and the estimate is δ + μ v. If all agents are
            averaged, this is DiLoCo (Douillard et al. 2023, arXiv 2311.08105) with the method's step_size as the outer step size.
    """

    steps: int = 10
    batch: Batch = 32
    step_size: float = 0.001
    warm_up: Annotated[int, Role.FROM_NOW_ON] = 0
    cosine: Annotated[int, Role.FROM_NOW_ON] = 0
    outer_momentum: float = 0.0
    replacement: bool = field(default=True, kw_only=True)
    proportional: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        check_batch(self.batch)
        if not 1 <= self.steps < 1 << 12:
            raise ConfigError(f"estimator.steps = {self.steps}: give an integer from 1 to {(1 << 12) - 1}")
        if not 0 <= self.outer_momentum < 1:
            raise ConfigError(f"estimator.outer_momentum = {self.outer_momentum}: give a number from 0 to below 1")
        if not 0 < self.step_size < float("inf"):
            raise ConfigError(f"estimator.step_size = {self.step_size}: give a positive finite number")
        check_schedule(self, "estimator")

    def init(self, problem: Problem, x: Agents) -> tuple[Memory, Evaluations]:
        return Memory(moment=np.zeros_like(x), outer=np.zeros_like(x) if self.outer_momentum else None), 0

    def begin(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> Evaluations:
        return 0

    def estimate(self, problem: Problem, memory: Memory, x: Agents, t: int, key: Key) -> tuple[Agents, Evaluations]:
        at, eta, evaluations = x.copy(), scheduled(self, key.round), 0
        for step in range(self.steps):
            step_key = Key(
                key.seed, key.purpose, key.round, key.ids, t * self.steps + step, key.steps_per_round * self.steps
            )
            g, drawn = sampled(problem, at, step_key, self.batch)
            self._move_on(problem, memory, at, g, eta)
            evaluations += drawn
        moved = x - at
        if memory.outer is not None:
            memory.outer *= self.outer_momentum
            memory.outer += moved
            moved += self.outer_momentum * memory.outer
        return moved, evaluations

    def _move_on(self, problem: Any, memory: Memory, at: Agents, g: Agents, eta: float) -> None:
        self.move(memory, at, g, eta)

    def move(self, memory: Memory, at: Agents, g: Agents, eta: float) -> None:
        """Make one optimizer step with the gradient g, in place on `at`."""
        raise NotImplementedError

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        return self.steps * samples_of(self.batch, sizes) * local_steps


@dataclass(frozen=True)
class AdamW(Local):
    """The displacement of several local steps of AdamW, for a method with step_size 1. Each agent keeps its moments."""

    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8
    weight_decay: float = 0.01
    name: ClassVar[str] = "adamw"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_adamw(self, "estimator")

    def init(self, problem: Problem, x: Agents) -> tuple[Memory, Evaluations]:
        memory, _ = super().init(problem, x)
        memory.root, memory.steps = np.zeros_like(x), np.zeros_like(x[:, :1])
        return memory, 0

    @property
    def optimizer_rule(self) -> OptimizerRule:
        return OptimizerRule(is_adamw=True, weight_decay=self.weight_decay, has_momentum=True)

    def _move_on(self, problem: Any, memory: Memory, at: Agents, g: Agents, eta: float) -> None:
        if isinstance(problem, Training) and type(self).move is AdamW.move:
            self.move(memory, at, g, eta, segments_of(problem.problem, at, self))
        else:
            self.move(memory, at, g, eta)

    def move(self, memory: Memory, at: Agents, g: Agents, eta: float, segments: list[Segment] | None = None) -> None:
        assert memory.steps is not None and memory.moment is not None and memory.root is not None
        memory.steps += 1
        adamw(self, eta, memory.steps, at, memory.moment, memory.root, g, segments)


@dataclass(frozen=True)
class Momentum(Local):
    """The displacement of several local steps of SGD with momentum, for a method with step_size 1.

    The steps, `nesterov` and `weight_decay` are those of `torch.optim.SGD`. With steps = 1, the methods d2, relay-sgd and atc are
    D², RelaySGD and D-PSGD with local momentum, as in the code of Vogels et al., RelaySum for decentralized deep learning on
    heterogeneous data, 2021, which uses Nesterov's momentum.
    """

    momentum: float = 0.9
    nesterov: bool = False
    weight_decay: float = 0.0
    name: ClassVar[str] = "momentum"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_momentum(self, "estimator")

    @property
    def optimizer_rule(self) -> OptimizerRule:
        return OptimizerRule(is_adamw=False, weight_decay=self.weight_decay, has_momentum=self.momentum > 0)

    def move(self, memory: Memory, at: Agents, g: Agents, eta: float) -> None:
        assert memory.moment is not None
        if self.weight_decay:
            g = g + self.weight_decay * at
        memory.moment *= self.momentum
        memory.moment += g
        at -= eta * (g + self.momentum * memory.moment if self.nesterov else memory.moment)
