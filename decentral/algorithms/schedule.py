"""The table [schedule], which changes the step size of any method from round to round. `loop.rounds` applies it."""

from __future__ import annotations

import math
from typing import Annotated

from msgspec import Struct, field

from decentral.errors import ConfigError
from decentral.roles import Role

SMALLEST = 1e-12
"""The lower limit of the factor. Some methods divide by their step size."""


class Schedule(Struct, frozen=True):
    """The factor on `step_size` in round k, counted from 0. It is the product of the parts that are set.

    Attributes:
        a: With `b`, the step size is a/(b + k)^exponent. With 0, `step_size` is that of round 0.
        b: The factor is (b/(b + k))^exponent.
        warm_up: The factor is (k + 1)/warm_up in the first `warm_up` rounds.
        milestones: The rounds from which on the step size is multiplied by `factor` once more.
        cosine: The rounds in which the factor falls along a cosine from 1 to `final`, where it stays.
        exponent: With 0.5 and b = 1, the step sizes are a/√1, a/√2, and so on.
    """

    a: Annotated[float, Role.FROM_NOW_ON] = 0.0
    b: Annotated[float, Role.FROM_NOW_ON] = 0.0
    warm_up: Annotated[int, Role.FROM_NOW_ON] = 0
    milestones: Annotated[list[int], Role.FROM_NOW_ON] = field(default_factory=list)
    factor: Annotated[float, Role.FROM_NOW_ON] = 0.1
    cosine: Annotated[int, Role.FROM_NOW_ON] = 0
    final: Annotated[float, Role.FROM_NOW_ON] = 0.1
    exponent: Annotated[float, Role.FROM_NOW_ON] = 1.0

    def __post_init__(self) -> None:
        for key in ("a", "b", "warm_up", "cosine", "final"):
            if not 0 <= getattr(self, key) < math.inf:
                raise ConfigError(f"schedule.{key} = {getattr(self, key)}: give a finite number, at least 0")
        for key in ("factor", "exponent"):
            if not 0 < getattr(self, key) <= 1:
                raise ConfigError(f"schedule.{key} = {getattr(self, key)}: give a number above 0, at most 1")
        if min(self.milestones, default=1) < 1:
            raise ConfigError(f"schedule.milestones = {self.milestones}: give numbers of rounds, each at least 1")
        dependent = [("a", 0, "b"), ("exponent", 1, "b"), ("factor", 0.1, "milestones"), ("final", 0.1, "cosine")]
        for key, default, needed in dependent:
            if getattr(self, key) != default and not getattr(self, needed):
                raise ConfigError(f"schedule.{key} = {getattr(self, key):g} needs schedule.{needed}: give both")

    @property
    def is_constant(self) -> bool:
        return not (self.b or self.warm_up or self.milestones or self.cosine)

    def at(self, k: int) -> float:
        """Return the factor in round k."""
        factor = self.factor ** sum(k >= milestone for milestone in self.milestones)
        if self.b:
            factor *= (self.b / (self.b + k)) ** self.exponent
        if self.warm_up:
            factor *= min(1.0, (k + 1) / self.warm_up)
        if self.cosine:
            wave = (1 + math.cos(math.pi * min(1.0, k / self.cosine))) / 2
            factor *= self.final + (1 - self.final) * wave
        return max(factor, SMALLEST)
