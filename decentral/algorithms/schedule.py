"""The table [schedule], which changes the step size of any method from round to round. `loop.rounds` applies it."""

import json
import math
import re
from fractions import Fraction
from typing import Annotated, NewType

from msgspec import Struct, field
from msgspec.structs import replace

from decentral.errors import ConfigError
from decentral.roles import Role

SMALLEST = 1e-12
"""The lower limit of the factor. Some methods divide by their step size."""
Share = NewType("Share", str)
Share.__doc__ = 'a share of the run such as "10%"'
SHARE = re.compile(r"[0-9]{1,6}(\.[0-9]{1,17})? ?%")


class Schedule(Struct, frozen=True):
    """The factor on `step_size` in round k, counted from 0. It is the product of the parts that are set.

    A length is a number of rounds, or a share of the run such as "10%", which is rounded up to whole rounds.

    Attributes:
        a: With `b`, the step size is a/(b + k)^exponent. With 0, `step_size` is that of round 0.
        b: The factor is (b/(b + k))^exponent.
        warm_up: The factor is (k + 1)/warm_up in the first `warm_up` rounds.
        milestones: The rounds from which on the step size is multiplied by `factor` once more.
        linear: The round at which the factor reaches `final`, in a straight line from 1 at the end of the warm-up.
        cosine: The rounds in which the factor falls along a cosine from 1 to `final`, where it stays.
        exponent: With 0.5 and b = 1, the step sizes are a/√1, a/√2, and so on.
    """

    a: Annotated[float, Role.FROM_NOW_ON] = 0.0
    b: Annotated[float, Role.FROM_NOW_ON] = 0.0
    warm_up: Annotated[int | Share, Role.FROM_NOW_ON] = 0
    milestones: Annotated[list[int | Share], Role.FROM_NOW_ON] = field(default_factory=list)
    factor: Annotated[float, Role.FROM_NOW_ON] = 0.1
    cosine: Annotated[int | Share, Role.FROM_NOW_ON] = 0
    final: Annotated[float, Role.FROM_NOW_ON] = 0.1
    exponent: Annotated[float, Role.FROM_NOW_ON] = 1.0
    linear: Annotated[int | Share, Role.FROM_NOW_ON] = 0

    def __post_init__(self) -> None:
        for key in ("a", "b", "final"):
            if not 0 <= getattr(self, key) < math.inf:
                raise ConfigError(f"schedule.{key} = {getattr(self, key)}: give a finite number, at least 0")
        for key in ("factor", "exponent"):
            if not 0 < getattr(self, key) <= 1:
                raise ConfigError(f"schedule.{key} = {getattr(self, key)}: give a number above 0, at most 1")
        for key in ("warm_up", "linear", "cosine"):
            if not _is_length(getattr(self, key), least=0):
                given = f"schedule.{key} = {_text(getattr(self, key))}"
                raise ConfigError(f'{given}: give a number of rounds, at least 0, or a share of the run such as "10%"')
        if not all(_is_length(milestone, least=1) for milestone in self.milestones):
            raise ConfigError(
                f"schedule.milestones = {_text(self.milestones)}: give numbers of rounds, each at least 1, or shares of "
                'the run such as "50%"'
            )
        decays = [key for key in ("linear", "cosine") if _rounds(getattr(self, key), 1)]
        if len(decays) > 1:
            raise ConfigError("schedule.linear and schedule.cosine both lower the step size to `final`: leave one out")
        if self.final != 0.1 and not decays:
            raise ConfigError(f"schedule.final = {self.final:g} needs schedule.cosine or schedule.linear: give both")
        for key, default, needed in ("a", 0, "b"), ("exponent", 1, "b"), ("factor", 0.1, "milestones"):
            if getattr(self, key) != default and not getattr(self, needed):
                raise ConfigError(f"schedule.{key} = {getattr(self, key):g} needs schedule.{needed}: give both")

    @property
    def is_constant(self) -> bool:
        return not (self.b or self.warm_up or self.milestones or self.cosine or self.linear)

    @property
    def has_shares(self) -> bool:
        """Whether the length of the run decides the step sizes."""
        return any(isinstance(length, str) for length in (self.warm_up, self.linear, self.cosine, *self.milestones))

    def in_rounds(self, total: int | None) -> Schedule:
        """Return the schedule without shares, for a run of `total` rounds."""
        if not self.has_shares:
            return self
        if total is None:
            raise ConfigError("the schedule has shares of the run, but the run has no length: give Setup(rounds=...)")
        total = max(total, 1)
        return replace(
            self,
            warm_up=_rounds(self.warm_up, total),
            linear=_rounds(self.linear, total),
            cosine=_rounds(self.cosine, total),
            milestones=[_rounds(milestone, total) for milestone in self.milestones],
        )

    def at(self, k: int) -> float:
        """Return the factor in round k. The schedule must have no shares; see `in_rounds`."""
        warm_up = float(self.warm_up)
        factor = self.factor ** sum(k >= float(milestone) for milestone in self.milestones)
        if self.b:
            factor *= (self.b / (self.b + k)) ** self.exponent
        if warm_up:
            factor *= min(1.0, (k + 1) / warm_up)
        if self.cosine:
            wave = (1 + math.cos(math.pi * min(1.0, k / float(self.cosine)))) / 2
            factor *= self.final + (1 - self.final) * wave
        if end := float(self.linear):
            remaining = min(1.0, max(0, end - k) / max(1, end - warm_up))
            factor *= self.final + (1 - self.final) * remaining
        return max(factor, SMALLEST)


def _is_length(length: int | str, least: int) -> bool:
    if isinstance(length, str) and not SHARE.fullmatch(length):
        return False
    return least <= _rounds(length, 1) < math.inf


def _rounds(length: int | str, total: int) -> int:
    if isinstance(length, str):
        return math.ceil(Fraction(length.removesuffix("%")) * total / 100)
    return length


def _text(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
