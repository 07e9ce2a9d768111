"""The result of a search: values for the keys on "auto", or the reason why it has none."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

WITH_MARGIN = "with a margin for what they are too short to show"
"""The `derivation` of values that a formula has made more careful than those of the best trial."""


@dataclass(frozen=True)
class Candidate:
    """The step sizes of one attempt.

    Attributes:
        numbers: Values for the fields that are "auto". If it is empty, the default formulas of the method apply.
        expected: The rounds of their trial, scaled to an error reduction by a factor of 1e10, or None.
        rounds: The same for the run's target.
        is_rough: Whether no trial has reached the target with these values.
        place: Where their trials ran, or "" for the place of the plan.
        derivation: How the numbers follow from the trials, or "" if a trial has run them.
        varied: The keys in which the trials have differed.
    """

    numbers: dict[str, Any]
    expected: float | None = None
    rounds: float | None = None
    is_rough: bool = False
    place: str = ""
    derivation: str = ""
    varied: tuple[str, ...] = ()

    def slowed(self, numbers: dict[str, Any], slowdown: float, derivation: str) -> Candidate:
        """Return other numbers that a formula has derived from these, and that need `slowdown` times the rounds."""
        assert self.expected is not None and self.rounds is not None
        expected, rounds = slowdown * self.expected, slowdown * self.rounds
        return replace(self, numbers=numbers, expected=expected, rounds=rounds, is_rough=True, derivation=derivation)


def varied_keys(keys: Iterable[str], tried: Sequence[Any]) -> tuple[str, ...]:
    """Return those of the keys in which the methods of the trials differ."""
    return tuple(name for name in keys if len({getattr(method, name) for method in tried}) > 1)


class NoValues(Enum):
    """Why the method's formulas stay."""

    NO_TRIALS = "the plan has no trials"
    AT_OPTIMUM = "the gradient is zero at their start"
    TOO_COSTLY = "their rounds were too costly"
    DIVERGED = "nothing converged"


Result = Candidate | NoValues
