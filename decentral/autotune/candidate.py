"""The result of a strategy: values for the keys on "auto", or the reason why it has none."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any

WITH_MARGIN = "with a margin for what they are too short to show"
"""The `derivation` of values that a formula has made more careful than those of the best trial."""


@dataclass(frozen=True)
class Candidate:
    """The step sizes of one attempt.

    Attributes:
        numbers: Values for the fields that are "auto". If it is empty, the default formulas of the method apply.
        expected: The predicted rounds for the error to fall by a factor of 1e10, or None.
        to_target: The predicted rounds to reach the target, or None.
        is_rough: Whether the trials were too short to support these predictions, which then only rank candidates.
        remark: Why the fallback of the plan has decided, or "".
        derivation: How the numbers follow from the trials, or "" if a trial has run them.
    """

    numbers: dict[str, Any]
    expected: float | None = None
    to_target: float | None = None
    is_rough: bool = False
    remark: str = ""
    derivation: str = ""


class NoValues(Enum):
    """Why the method's formulas stay."""

    NO_TRIALS = "the plan has no trials"
    AT_OPTIMUM = "zero is already the optimum"
    DIVERGED = "nothing converged"
    TOO_SHORT = "the trials were too short to tell"


Result = Candidate | NoValues
