"""The user's choice of figures: a metric against a cost, and the scales of the axes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from decentral.errors import ConfigError, unknown
from decentral.report.runs import Run
from decentral.report.targets import chosen, finite
from decentral.report.wording import COST_WORDS

SCALES = ("linear", "log")


@dataclass(frozen=True)
class Scales:
    """The scales of the cost and of the metric. None leaves the choice to the curves."""

    x: str | None = None
    y: str | None = None

    def __post_init__(self) -> None:
        for scale in (self.x, self.y):
            if scale is not None and scale not in SCALES:
                raise ConfigError(unknown("scale", scale, SCALES))


AUTOMATIC = Scales()


@dataclass(frozen=True)
class Plot:
    """A metric against a cost."""

    metric: str
    cost: str

    @classmethod
    def parse(cls, text: str) -> Plot:
        """Read a text such as "test_error:bits"."""
        metric, _, cost = text.rpartition(":")
        if not metric:
            raise ConfigError(f'figure "{text}" is not METRIC:COST; e.g. test_error:bits')
        cost = cost.strip()
        if cost == "bytes":
            cost = "bytes_per_agent"
        if cost not in COST_WORDS:
            raise ConfigError(unknown("cost", cost, COST_WORDS))
        return cls(metric.strip(), cost)

    def check(self, runs: Sequence[Run]) -> None:
        """Raise ConfigError if no run has a value of the metric."""
        chosen(runs, {self.metric: 0.0})
        if not any(finite(run, self.metric).size for run in runs):
            raise ConfigError(f'no run has a value of the metric "{self.metric}": choose another')
