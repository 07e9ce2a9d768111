"""The course of an attempt's error, as the judge's rules see it. It is the same on all ranks."""

import math
from collections.abc import Iterable

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.experiment.error_floor import floor_reason
from decentral.loop import Setup
from decentral.metrics.names import VANISHING, WORST
from decentral.metrics.rows import Metrics
from decentral.metrics.trend import Spans, Trend
from decentral.preparation.settings import Settings
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import Row

GROWTH = 1e10
"""A run has blown up when an entry is this many times larger than both 1 and the largest entry after the first round.

No step of a convergent method is much longer than its first, so it would need about as many rounds to get there.
"""
LARGEST_SCALE = 1e20
"""The upper bound of `Course.scale`, so that its product with `GROWTH` fits into float32."""
STALL_WARM_UP, MIXING_TIMES, SETTLING_PASSES = 512, 50, 16
"""A run has settled after so many rounds, multiples of 1 / the spectral gap, and passes over its samples."""
REFERENCE_TIMES = 10
"""It also needs this multiple of 1 / reference_step. Until the references have caught up, the error may rise."""
SLOW_ROUNDS = 1 << 15
"""An error that creeps gets this many rounds to leave its plateau."""


class Course:
    """Follows the rows of one attempt.

    Attributes:
        floor: Why the run has an error floor, or None.
        scale: The largest entry of a model after the first round, and at least 1.
        counts_disagreement: Whether the `error` is ‖∇F(x̄)‖² + L² · consensus. Otherwise it is the metric `watched`.
        error: That of the latest row.
        age: The rounds of that row since the method began.
        begins_span: Whether that row is the first of its span.
        misses: The spans of `miss`, for the metrics of the target that need not vanish at the optimum.
    """

    def __init__(self, settings: Settings, setup: Setup, metrics: Metrics, start: Checkpoint | None):
        self.settings = settings
        self.setup = setup
        self.metrics = metrics
        self.floor = floor_reason(setup)
        self.counts_disagreement = settings.has_auto_rounds
        self.watched = _watched(settings)
        self.other_targets = [name for name in settings.target if name not in VANISHING]
        self.error = math.nan
        self.age = 0
        self.begins_span = False
        self.has_lost_agents = False
        self.scale = 1.0
        self.errors = Spans()
        self.misses = Spans()
        if start is not None:
            self.has_lost_agents = bool(start.lost)
            self.set_scale(start.scale)
            self.errors = Spans.of(start.errors)
            self.misses = Spans.of(start.misses)

    def set_scale(self, largest_entry: float) -> None:
        self.scale = float(np.clip(np.nan_to_num(largest_entry), 1.0, LARGEST_SCALE))

    @property
    def limit(self) -> float:
        """The largest allowed magnitude of an entry."""
        return GROWTH * self.scale

    def note(self, row: Row) -> bool:
        """Take the next row, and return whether it has the error."""
        self.age = int(row["round"])
        if self.counts_disagreement:
            assert self.setup.facts is not None
            self.age -= self.setup.first
            self.error = row["grad_norm_sq"] + self.setup.facts.L**2 * row["consensus"]
            if self.other_targets:
                self.misses.note(self.age, self.miss(row, self.other_targets))
        elif self.watched in row:
            self.error = row[self.watched]
        else:
            return False
        self.begins_span = self.errors.note(self.age, self.error)
        return True

    def miss(self, row: Row, names: Iterable[str]) -> float:
        """Return the largest distance of these metrics from their targets, relative to the targets. Met ones have 0."""
        distances = [0.0]
        for name in names:
            level = self.settings.target[name]
            distance = row.get(name, math.inf) - level
            if name in self.metrics.maximized:
                distance = level - row.get(name, -math.inf)
            distances.append(distance / (abs(level) or 1.0))
        return max(distances)

    @property
    def trend(self) -> Trend:
        """A burst of noise may pass, so it counts as a cycle only if a restart would damp it."""
        trend = self.errors.trend(self.error)
        if trend is Trend.FALLS and self.setup.choice.may_damp_noise and self.errors.keeps_its_range(self.error):
            return Trend.CYCLES
        return trend

    @property
    def is_unstable(self) -> bool:
        """Whether the error grows, or has stopped falling far from the optimum. One that creeps needs no smaller steps."""
        if self.trend is Trend.FLOOR:
            return not self.errors.is_deep
        return self.trend in (Trend.GROWS, Trend.CYCLES)

    @property
    def has_settled(self) -> bool:
        """Whether the error should be falling by now. At first, agents drift apart, and tables hold old gradients."""
        facts = self.setup.facts
        assert facts is not None
        samples = self.age * self.setup.oracle.estimator.cost(facts.samples, local_steps_of(self.setup.method))
        has_caught_up = self.age * getattr(self.setup.method, "reference_step", 1.0) >= REFERENCE_TIMES
        has_mixed = (self.age * facts.gap >= MIXING_TIMES and has_caught_up) or self.age >= SLOW_ROUNDS
        return self.age >= STALL_WARM_UP and has_mixed and samples >= SETTLING_PASSES * facts.samples

    def forecast(self, row: Row, suspected: Row) -> float:
        """Return the rounds from the latest row to the target, at the measured rate, or infinity if they are unknown.

        `suspected` has the metrics of the agent that was last found above the target.
        """
        if self.miss(row, self.other_targets):
            return math.inf
        target = self.settings.target
        factors = [self._estimate(name, suspected | row) / level for name, level in target.items() if name in VANISHING]
        return self.rounds_to_fall(max(factors, default=1.0))

    def _estimate(self, name: str, row: Row) -> float:
        """Return a metric of the target. Most rows lack the worst agent, so it is scaled from what they have."""
        if name in row or name not in WORST.values():
            return row.get(name, math.inf)
        (of_mean,) = (mean for mean, worst in WORST.items() if worst == name)
        if not row.get("grad_norm_sq"):
            return row.get(of_mean, math.inf)
        return row.get(of_mean, math.inf) * self.error / row["grad_norm_sq"]

    def rounds_to_fall(self, factor: float) -> float:
        """Return the rounds in which the error falls by this factor, at its rate since the end of the span before last."""
        if len(self.errors) < 4:
            return math.inf
        earlier = self.errors.ago(2).least
        latest = min(self.errors.ago(1).least, self.errors.ago(0).least)
        if latest <= 0 or self.error >= earlier:
            return math.inf
        rounds = self.age - self.errors.end_of(2)
        return rounds * math.log(max(factor, 1.0)) / math.log(earlier / latest)


def _watched(settings: Settings) -> str:
    """Return the squared gradient norm that suits the target, or the other one if only that is computed."""
    order = ["grad_norm_sq", "grad_norm_sq_worst"]
    if settings.target.keys() & WORST.values():
        order.reverse()
    return next((name for name in order if name in settings.metrics), order[0])
