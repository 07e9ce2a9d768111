"""The record of a choice: each value of the table [algorithm] with its source, and what the run may expect of them."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple


class Source(StrEnum):
    """Where a value comes from. The values appear under "sources" in run.json."""

    GIVEN = "given"
    DEFAULT = "default"
    PAPER = "paper"
    FORMULA = "formula"
    SEARCH = "search"
    """A trial has run this value together with the other values of the run."""
    DERIVED = "derived"
    """A formula has computed it, or another value of the run, from the result of trials."""
    SCALED = "scaled"
    """An entry of algorithm.factors has multiplied it."""
    RESTART = "restart"
    CHECKPOINT = "checkpoint"
    TUNED = "tuned"


class Origin(NamedTuple):
    """`detail` is an explanation by the code that computed the value, or ""."""

    source: Source
    detail: str = ""


@dataclass
class Choice:
    """The values of one attempt. The other attributes are explained in `Setup`, which has them as properties.

    Attributes:
        parameters: The method's scalar parameters, and the table of its compressor or estimator if that was chosen.
        origins: The origin of each key of [algorithm] that the method uses. The estimator's are dotted: "estimator.batch".
        varied: For each step size on "auto", whether trials have varied it.
        rounds_to_target: The rounds in which the best trial has reached the run's target, or None.
        may_damp_noise: Whether a restart would have a smaller step_size, or other values for a biased compressor.
    """

    parameters: dict[str, Any] = field(default_factory=dict)
    origins: dict[str, Origin] = field(default_factory=dict)
    expected: float | None = None
    warnings: list[str] = field(default_factory=list)
    plan: str = ""
    is_rough: bool = False
    may_restart: bool = False
    may_damp_noise: bool = False
    restarts_if_untrained: bool = False
    search_failed: bool = False
    forecast: str = ""
    compressor_report: list[str] = field(default_factory=list)
    varied: dict[str, bool] = field(default_factory=dict)
    rounds_to_target: float | None = None

    def set(self, values: dict[str, Any], source: Source, detail: str = "") -> None:
        self.parameters |= values
        self.origins |= dict.fromkeys(values, Origin(source, detail))

    def stored_search(self, target: Mapping[str, float]) -> dict[str, Any]:
        """Return `Checkpoint.search` for a run with this target."""
        return {"varied": self.varied, "rounds": self.rounds_to_target, "target": dict(target)}

    def restore_search(self, stored: Mapping[str, Any], target: Mapping[str, float]) -> None:
        """Take what `stored_search` has returned. The rounds to another target are unknown."""
        self.varied = dict(stored.get("varied", {}))
        if stored.get("target") == target:
            self.rounds_to_target = stored["rounds"]
