"""The rules by which a row of the trace ends an attempt that fails. `judge` chooses those that suit the run.

A rule gets the row, and its index in the last evaluation of the metrics. All ranks call it, and reach the same verdict.
The rules compare spans, which are the rounds from k to 2k, because single rows are noisy. `errors.ago(1)` is the last
complete span.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from decentral.metrics.names import WORST
from decentral.metrics.rows import largest
from decentral.metrics.trend import DEEP, FALLEN, REGROWN, Trend, has_fallen
from decentral.runner.judging.course import SLOW_ROUNDS, STALL_WARM_UP, Course
from decentral.runner.outcome import Ending, Reason
from decentral.storage.records import Row
from decentral.storage.run_record import Cause

WARM_UP = 100
"""Rounds before the error is expected to fall."""
ROUNDING = 300.0
"""Rounding errors keep the gradient within this multiple of eps · L ‖x‖. Up to 10 is usual."""
NEAR = 16
"""A run that creeps goes on if its target is at most this multiple of its rounds away."""
FAST_FALL = 100.0
"""An error that falls by this factor in a span gains its next digits in few rounds."""
DIVERGED = ": the method diverged"
CAUSES = {Trend.GROWS: Cause.DIVERGENCE, Trend.CYCLES: Cause.OSCILLATION, Trend.FLOOR: Cause.OSCILLATION}
"""The causes of an unstable course. A cycle looks level if the rows are a multiple of its period apart."""
MOTIONS = {Trend.GROWS: "grows", Trend.CYCLES: "fluctuates", Trend.FLOOR: "has stopped falling"}


class Rule(Protocol):
    def check(self, index: int, row: Row) -> Ending | None: ...


@dataclass
class BlowUp:
    """A model has entries beyond the limit."""

    course: Course

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        if not course.metrics.beyond[index]:
            return None
        hood = course.setup.hood
        own = zip(hood.graph.ids[hood.agents], course.metrics.snapshots.models(index), strict=True)
        first = min((float(agent) for agent, x in own if not largest(x) <= course.limit), default=np.inf)
        agent = -hood.max(np.array([-first]))[0]
        what = f"agent {agent:.0f} has entries beyond {course.limit:.0e}{DIVERGED}"
        return _ending(Reason.BLOW_UP, Cause.DIVERGENCE, row, what)


class NonFinite:
    """A metric is NaN or infinite."""

    def check(self, index: int, row: Row) -> Ending | None:
        if finite(row):
            return None
        return _ending(Reason.NON_FINITE, Cause.DIVERGENCE, row, f"the metrics are no longer finite{DIVERGED}")


@dataclass
class Regrowth:
    """With a number of rounds, searched step sizes have led to oscillations that grow slowly."""

    course: Course

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        setup = course.setup
        every = course.settings.length.every if course.age > course.settings.length.whole_until else 1
        if course.watched in WORST.values():
            every = max(every, course.metrics.worst_every)
        # With few rows in a span, all of them may lie where an oscillating error is low.
        if not _has_three_spans(course) or course.age < 32 * every:
            return None
        earlier = min(course.errors.ago(1).most, course.errors.ago(2).most)
        if setup.expected is None:  # Under strong compression, a run may converge in spite of bursts.
            earlier = course.errors.first
        if course.error <= REGROWN * max(earlier, _negligible(course)):
            return None
        what = f"{course.watched} has grown again, to {course.error:.1e}"
        return _ending(Reason.ERROR_REGREW, Cause.DIVERGENCE, row, what)


@dataclass
class Cycle:
    """With a number of rounds, searched step sizes have led to a cycle."""

    course: Course

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        setup = course.setup
        if not course.begins_span or not _has_three_spans(course) or not course.is_unstable:
            return None
        expected = setup.expected or course.settings.length.rounds / 4
        is_late = course.age > expected or (setup.may_restart and course.has_settled)
        if not is_late or course.errors.ago(1).least <= _negligible(course):
            return None
        what = f"{course.watched} has stayed at {course.error:.1e} for half of the rounds"
        return _ending(Reason.STALLED, CAUSES[course.trend], row, what)


@dataclass
class Solved:
    """The optimum is found, and a metric of the target no longer approaches its level."""

    course: Course

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        if not _is_due(course) or len(course.misses) < 4 or course.error > DEEP * course.errors.first:
            return None
        falls_fast = course.errors.ago(1).least < course.errors.ago(2).least / FAST_FALL
        approaches_target = has_fallen(course.misses.ago(3).least, course.misses.ago(1).least)
        if falls_fast or approaches_target:
            return None
        target = course.settings.target
        missed = [name for name in course.other_targets if course.miss(row, [name])]
        if not missed:
            return None
        values = " and ".join(
            f"{name} at {row.get(name, math.nan):.4g}, for a target of {target[name]:g}" for name in missed
        )
        what = f"the problem is solved to grad_norm_sq = {row['grad_norm_sq']:.1e}, which leaves {values}"
        return _ending(Reason.OUT_OF_REACH, Cause.SOLVED, row, what)


@dataclass
class Rounding:
    """The error has stopped falling at the level of the rounding errors. `norm` returns ‖x̄‖ for the index of a row."""

    course: Course
    norm: Callable[[int], float]

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        setup = course.setup
        assert setup.facts is not None
        if not _is_due(course) or course.trend is Trend.FALLS:
            return None
        dtype = course.settings.length.dtype
        squared_size = (setup.facts.L * self.norm(index)) ** 2 + course.errors.first
        if course.error > (ROUNDING * float(np.finfo(dtype).eps)) ** 2 * squared_size:
            return None
        return _stall(
            Reason.OUT_OF_REACH, Cause.ROUNDING, row, f"the models are as near to the optimum as {dtype} allows"
        )


@dataclass
class Floor:
    """The run has an error floor, and its error neither falls nor grows. A restart would only be slower."""

    course: Course

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        if not course.floor or not _is_due(course) or not course.has_settled:
            return None
        # The trend takes noise for growth if the error has once been far below its floor.
        earlier = course.errors.ago(2).most
        grows = course.errors.ago(1).least > earlier / FALLEN or course.error > REGROWN * earlier
        if grows or course.trend in (Trend.FALLS, Trend.CREEPS):
            return None
        return _stall(Reason.OUT_OF_REACH, Cause.FLOOR, row, "the error rests on its floor")


@dataclass
class Creep:
    """The error is stable, but so slow that the target is out of reach. `forecast` returns the rounds that are left."""

    course: Course
    forecast: Callable[[Row], float]

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        if not _is_due(course) or course.age < SLOW_ROUNDS or course.trend is Trend.FALLS or course.is_unstable:
            return None
        if self.forecast(row) <= NEAR * course.age:
            return None
        if course.trend is Trend.FLOOR:
            return _stall(Reason.OUT_OF_REACH, Cause.STALL, row, f"the error {MOTIONS[Trend.FLOOR]}")
        return _stall(Reason.OUT_OF_REACH, Cause.SLOW, row, "the error falls too slowly to reach the target")


@dataclass
class Instability:
    """The error grows, or has stopped falling far from the optimum."""

    course: Course

    def check(self, index: int, row: Row) -> Ending | None:
        course = self.course
        if not _is_due(course) or not course.is_unstable or not course.has_settled:
            return None
        return _stall(Reason.STALLED, CAUSES[course.trend], row, f"the error {MOTIONS[course.trend]}")


def out_of_reach_rules(course: Course, forecast: Callable[[Row], float], norm: Callable[[int], float]) -> list[Rule]:
    """Return the rules that end a run with rounds = "auto". `hindsight` applies them to a number of rounds."""
    return [Solved(course), Rounding(course, norm), Floor(course), Creep(course, forecast), Instability(course)]


def first_ending(rules: list[Rule], index: int, row: Row) -> Ending | None:
    for rule in rules:
        if ending := rule.check(index, row):
            return ending
    return None


def finite(row: Row) -> bool:
    return all(map(math.isfinite, row.values()))


def _has_three_spans(course: Course) -> bool:
    """Whether a run with a number of rounds has rows in round 0 and in the last two spans."""
    current = course.age.bit_length()
    return course.age > WARM_UP and {0, current - 2, current - 1} <= course.errors.keys()


def _negligible(course: Course) -> float:
    """Return an error so small that its changes are no reason to restart."""
    eps = float(np.finfo(course.settings.length.dtype).eps)
    return max(eps * course.errors.first, 1e3 * eps**2)


def _is_due(course: Course) -> bool:
    """Whether a run has completed a span, and has made enough rounds to be judged."""
    return course.begins_span and course.age >= STALL_WARM_UP and len(course.errors) >= 4


def _stall(reason: Reason, cause: Cause, row: Row, why: str) -> Ending:
    levels = f"grad_norm_sq stays at {row['grad_norm_sq']:.1e}, and consensus at {row['consensus']:.1e}"
    return _ending(reason, cause, row, f"{levels}: {why}")


def _ending(reason: Reason, cause: Cause, row: Row, what: str) -> Ending:
    k = int(row["round"])
    return Ending(reason, k, f"round {k}: {what}", cause)
