"""The base class of methods that step with an optimizer of their own: AdamW, or SGD with momentum.

    AdamW:  see `estimators.optimizers`
    SGD:    m ← β₁ m + g + λ x ;  x ← x − η m

`all_reduce` describes the keys. Here λ is `weight_decay`.
"""

from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto, compressor_of, local_steps_of
from decentral.algorithms.checks import check_positive
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Oracle
from decentral.estimators.optimizers import ADAMW_FLOOR, adamw, check_adamw, check_gradients, scheduled, segments_of
from decentral.neighborhood import Neighborhood
from decentral.problems.neural import OptimizerRule, Segment
from decentral.roles import Role
from decentral.state import Agents


class SGDWithMomentum(Algorithm):
    """A method that always steps with SGD. It has the fields `momentum` and `weight_decay`."""

    def check(self, facts: Facts) -> list[str]:
        check_gradients(self.label, facts.estimator)
        return []

    @property
    def optimizer_rule(self: Any) -> OptimizerRule:
        return OptimizerRule(is_adamw=False, weight_decay=self.weight_decay, has_momentum=self.momentum > 0)


class AdamWOrSGD(Algorithm):
    """The checks of these parameters. A subclass declares them as fields, in the order of its own signature."""

    floor: ClassVar[str | None] = ADAMW_FLOOR
    usual_step: ClassVar[float] = 0.001

    def __post_init__(self: Any) -> None:
        check_positive(self, "step_size")
        check_adamw(self, "algorithm")
        if self.optimizer not in ("adamw", "sgd"):
            raise ConfigError(f'algorithm.optimizer = "{self.optimizer}": give "adamw" or "sgd"')

    def check(self, facts: Facts) -> list[str]:
        check_gradients(self.label, facts.estimator)
        return []

    @property
    def optimizer_rule(self: Any) -> OptimizerRule:
        is_adamw = self.optimizer == "adamw"
        return OptimizerRule(is_adamw, self.weight_decay, has_momentum=is_adamw or self.beta1 > 0)


@dataclass(frozen=True)
class OwnOptimizer(AdamWOrSGD):
    """A method whose state has the fields x, m, s and memory. m and s are the moments, and s is None with SGD."""

    step_size: Number = AUTO
    optimizer: Literal["adamw", "sgd"] = "adamw"
    beta1: float = 0.9
    beta2: float = 0.95
    epsilon: float = 1e-8
    weight_decay: float = 0.01
    warm_up: Annotated[int, Role.FROM_NOW_ON] = 0
    cosine: Annotated[int, Role.FROM_NOW_ON] = 0
    changing: ClassVar[bool] = True

    def tuned(self, facts: Facts) -> Self:
        guess = 0.03 / (facts.L * local_steps_of(self)) if facts.L else self.usual_step
        return replace(self, step_size=auto(self.step_size, guess))

    def moments(self, x: Agents) -> tuple[Agents, Agents | None]:
        """Return m and s at the start."""
        return np.zeros_like(x), np.zeros_like(x) if self.optimizer == "adamw" else None

    def step(self, s: Any, x: Agents, g: Agents, k: int, n: int, segments: list[Segment] | None = None) -> None:
        """Make step n = 1, 2, … of the optimizer, with the step size of round k, in place on x and the moments."""
        if s.s is not None:
            adamw(self, scheduled(self, k), n, x, s.m, s.s, g, segments)
        else:
            s.m = self.beta1 * s.m + g + self.weight_decay * x
            x -= scheduled(self, k) * s.m

    def train(self, s: Any, k: int, oracle: Oracle) -> Agents:
        """Return the models after the local steps of round k, which start at s.x. The moments carry over to the next round."""
        oracle.begin(s.memory, s.x, k)
        y: Agents = s.x.copy()
        steps = local_steps_of(self)
        for t in range(steps):
            g = oracle(s.memory, y, k, t)
            self.step(s, y, g, k, k * steps + t + 1, segments_of(oracle.problem, y, self))
            del g
        return y


def check_outer_momentum(method: Any) -> None:
    """Raise ConfigError unless outer_momentum is from 0 to below 1."""
    if not 0 <= method.outer_momentum < 1:
        raise ConfigError(f"algorithm.outer_momentum = {method.outer_momentum}: give a number from 0 to below 1")


def check_delayed_mean(method: Any, hood: Neighborhood) -> None:
    """Raise ConfigError if a method has `delay` in a user's training loop, where its mean cannot overlap."""
    if method.delay and hood.in_user_loop:
        raise ConfigError(
            f'join waits for each mean of "{method.name}", so delay would hide no time: leave out delay, '
            "or train a Task with decentral.run"
        )


def down_compressor(method: Any) -> Codec:
    """Return the compressor of a mean on its way back to the agents."""
    if method.compress_down:
        return compressor_of(method)
    return PLAIN
