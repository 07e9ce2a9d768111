"""The course of an attempt's error, as the judge's rules see it. It is the same on all ranks.

The rounds are divided into *spans* from k to 2k. Comparing whole spans hides the noise and the oscillations of the error.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.metrics.names import VANISHING, WORST
from decentral.metrics.rows import Metrics
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import Row

GROWTH = 1e10
"""A run has blown up when an entry is this many times larger than both 1 and the largest entry after the first round.

No step of a convergent method is much longer than its first, so it would need about as many rounds to get there.
"""
LARGEST_SCALE = 1e20
"""The upper bound of `Course.scale`, so that its product with `GROWTH` fits into float32."""
FALLEN = 0.9
"""A quantity has fallen in a span if it has at most this share of its least value in the span before."""
REGROWN = 100.0
"""The error has grown again when it is this many times an earlier value."""
DEEP = 1e-6
"""Below this share of the first error, a method is nearly linear. Its error can then grow or creep, but has no cycle."""
STALL_WARM_UP, MIXING_TIMES, SETTLING_PASSES = 512, 50, 16
"""A run has settled after so many rounds, multiples of 1 / the spectral gap, and passes over its samples."""
REFERENCE_TIMES = 10
"""It also needs this multiple of 1 / reference_step. Until the references have caught up, the error may rise."""
SLOW_ROUNDS = 1 << 15
"""An error that creeps gets this many rounds to leave its plateau."""


class Span(NamedTuple):
    least: float
    most: float


class Spans(dict[int, Span]):
    """For each b, the range of a quantity in the rounds k with `k.bit_length() == b`."""

    @classmethod
    def of(cls, stored: Iterable[tuple[int, float, float]]) -> Spans:
        return cls({b: Span(least, most) for b, least, most in stored})

    def stored(self) -> list[tuple[int, float, float]]:
        return [(b, *span) for b, span in self.items()]

    def note(self, k: int, value: float) -> bool:
        """Add the value of round k, and return whether it begins a span."""
        b = k.bit_length()
        is_new = b not in self
        least, most = self.get(b, (value, value))
        self[b] = Span(min(least, value), max(most, value))
        return is_new

    def ago(self, count: int) -> Span:
        """Return the span that lies so many before the current one."""
        return self[sorted(self)[-1 - count]]

    @property
    def first(self) -> float:
        return self[min(self)].least

    @property
    def least(self) -> float:
        return min(span.least for span in self.values())


class Trend(Enum):
    """What the error has done in the last two complete spans."""

    FALLS = auto()
    CREEPS = auto()
    """It falls too slowly to count as `FALLS`. Smaller steps would be slower still."""
    FLUCTUATES = auto()
    GROWS = auto()


class Course:
    """Follows the rows of one attempt.

    Attributes:
        scale: The largest entry of a model after the first round, and at least 1.
        watched: With a number of rounds, the metric that is the `error`.
        error: That of the latest row. With rounds = "auto", it includes the agents' disagreement.
        age: The rounds of that row since the method began.
        begins_span: Whether that row is the first of its span.
        misses: The spans of `miss`, for the metrics of the target that need not vanish at the optimum.
    """

    def __init__(self, experiment: Experiment, setup: Setup, metrics: Metrics, start: Checkpoint | None):
        self.experiment = experiment
        self.setup = setup
        self.metrics = metrics
        self.watched = _watched(experiment)
        self.other_targets = [name for name in experiment.target if name not in VANISHING]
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
        if self.experiment.has_auto_rounds:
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
            level = self.experiment.target[name]
            distance = row.get(name, math.inf) - level
            if name in self.metrics.maximized:
                distance = level - row.get(name, -math.inf)
            distances.append(distance / (abs(level) or 1.0))
        return max(distances)

    @property
    def trend(self) -> Trend:
        recent = self.errors.ago(1)
        before = self.errors.ago(2)
        if recent.least < FALLEN * before.least:
            return Trend.FALLS
        if self.falls_steadily:
            return Trend.CREEPS
        if recent.least > before.most or self.error > REGROWN * self.errors.least:
            return Trend.GROWS
        if recent.most < DEEP * self.errors.first:
            return Trend.CREEPS
        return Trend.FLUCTUATES

    @property
    def falls_steadily(self) -> bool:
        recent = self.errors.ago(1)
        return self.error < recent.least and recent.most < self.errors.ago(2).least

    @property
    def has_settled(self) -> bool:
        """Whether the error should be falling by now. At first, agents drift apart, and tables hold old gradients."""
        facts = self.setup.facts
        assert facts is not None
        samples = self.age * self.setup.oracle.estimator.cost(facts.samples, local_steps_of(self.setup.method))
        has_caught_up = self.age * getattr(self.setup.method, "reference_step", 1.0) >= REFERENCE_TIMES
        has_mixed = (self.age * facts.gap >= MIXING_TIMES and has_caught_up) or self.age >= SLOW_ROUNDS
        return self.age >= STALL_WARM_UP and has_mixed and samples >= SETTLING_PASSES * facts.samples

    def rounds_to_fall(self, factor: float) -> float:
        """Return the rounds in which the error falls by this factor, at its rate since the end of the span before last."""
        if len(self.errors) < 4:
            return math.inf
        earlier = self.errors.ago(2).least
        latest = min(self.errors.ago(1).least, self.errors.ago(0).least)
        if latest <= 0 or self.error >= earlier:
            return math.inf
        rounds = self.age - (1 << sorted(self.errors)[-3])
        return rounds * math.log(max(factor, 1.0)) / math.log(earlier / latest)


def _watched(experiment: Experiment) -> str:
    """Return the squared gradient norm that suits the target, or the other one if only that is computed."""
    order = ["grad_norm_sq", "grad_norm_sq_worst"]
    if experiment.target.keys() & WORST.values():
        order.reverse()
    return next((name for name in order if name in experiment.metrics), order[0])
