"""The order of a run's restarts: the steps of `safer`, and once the method's fallback."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from decentral.algorithms.base import Fallback
from decentral.errors import Notice, Topic


@dataclass(frozen=True)
class Ladder:
    """The position of an attempt among the restarts of its run. One of them may try the method's `fallback`.

    Attributes:
        failed: The parameters of the earlier attempts. They are unknown if a program asks for a restart by its number.
        restart: The number of this attempt, from 0.
    """

    fallback: Fallback | None
    failed: Sequence[Mapping[str, Any]]
    restart: int

    @property
    def fallback_values(self) -> dict[str, Any]:
        if self.fallback is None:
            return {}
        return self.fallback.values

    @property
    def has_untried_fallback(self) -> bool:
        if self.fallback is None or len(self.failed) < self.restart:
            return False
        return not any(map(self._has_fallback_values, self.failed))

    @property
    def step(self) -> int:
        """The steps of `safer` between the first attempt and this one."""
        return self.restart - sum(map(self.is_fallback, self.failed))

    @property
    def last_step_sizes(self) -> Mapping[str, Any]:
        """The parameters of the last attempt that did not take the fallback."""
        return [parameters for parameters in self.failed if not self.is_fallback(parameters)][-1]

    def is_fallback(self, parameters: Mapping[str, Any]) -> bool:
        """Whether an attempt has the values of the fallback, which the first one lacked."""
        if not self.failed or self._has_fallback_values(self.failed[0]):
            return False
        return self._has_fallback_values(parameters)

    def after(self, parameters: Mapping[str, Any]) -> Ladder:
        """Return the position of the next attempt, if this one fails with these parameters."""
        return Ladder(self.fallback, [*self.failed, parameters], self.restart + 1)

    def description(self, first: Mapping[str, Any], now: Mapping[str, Any]) -> str:
        """Return the warning for a run that has restarted."""
        if self.fallback is not None and self.is_fallback(now):
            return f"{describe(first, now)}. {self.fallback.drawback}"
        return Notice.of(Topic.RESTART, describe(first, now))

    def _has_fallback_values(self, parameters: Mapping[str, Any]) -> bool:
        return self.fallback_values.items() <= parameters.items()


def describe(first: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """The warning for a run that has restarted, from the parameters of its first and of its current attempt."""
    changes = [
        f"{name} = {value:.3g} in place of {first[name]:.3g}"
        for name, value in now.items()
        if isinstance(value, float) and isinstance(first.get(name), float) and value != first[name]
    ]
    has_other_numbers = bool(changes)
    changes += [
        f'{name} = "{value}" in place of "{first[name]}"'
        for name, value in now.items()
        if isinstance(value, str) and value != first.get(name, value)
    ]
    values = ", ".join(changes) or "other values"
    failure = "the automatically chosen step sizes failed"
    if changes and not has_other_numbers:
        failure = "the first attempt was unstable"
    return f"{failure}, so the run restarted with {values}, from round 0"
