"""Find the first round at the target, although the rows thin out, as with rounds = "auto".

A *check* is a snapshot between two rows. It enters the trace only if it meets the target. A noisy error may dip below the
target in any round, so every round is a check, of one of two kinds:

    screened    For a target on the gradient norm, the optimality gap or the loss, `GradientBound` rules out nearly all
                checks, and only the others cost a pass over the data.
    plain       For any other target, and for a `LOOSE` one with rounds = "auto", a check is evaluated as a row.

The fit of an estimator may end a few rounds late. It makes one plain check, in the round in which the target is expected.

No decision depends on the clock or on how the snapshots are batched, so a run ends alike on any number of ranks.
"""

import math
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from decentral.algorithms.run_length import LATE_SPACING, UNLIMITED, RowRounds
from decentral.metrics.mean_model import Travel
from decentral.metrics.names import GAPS, SCREENED, WORST
from decentral.problems.sides import on_host
from decentral.runner.judging.course import Course
from decentral.runner.judging.gradient_bound import GapBound, GradientBound, squared_norms
from decentral.state import Agents, Array
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import Row

LOSSES = ("loss", *GAPS)
"""The targets that a `GapBound` screens. It needs F*."""
SLACK = 0.2
"""The `slack` of the bound. A noisy run that misses a dip below its target may have no other."""
LOOSE = 1e3
"""A target is loose if the error was never this multiple of its level. The bound may then err by a factor of ten."""


@dataclass
class Approach:
    """How near the run has come to its target. A *factor* is the value of a metric divided by its level.

    Attributes:
        next_check: The first round from which checks are due.
        last_miss: The last round that is known to miss the target.
    """

    next_check: int = 1
    last_miss: int = 0
    largest_factor: float = 1.0
    least_factor: float = math.inf

    @classmethod
    def of(cls, stored: dict[str, Any]) -> Approach:
        """Read the entry of a checkpoint. Old ones also count false alarms."""
        return cls(**{name: value for name, value in stored.items() if name != "false_alarms"})

    def pass_round(self, k: int) -> None:
        """Note that round k misses the target."""
        self.last_miss = max(self.last_miss, k)
        self.next_check = max(self.next_check, k + 1)

    def rounds_left(self, k: int) -> float:
        """Return the rounds to the target at the mean rate of the first k. Runs slow down, so this is seldom too many."""
        if self.least_factor <= 1:
            return 0.0
        if not self.least_factor < self.largest_factor:
            return math.inf
        return k * math.log(self.least_factor) / math.log(self.largest_factor / self.least_factor)


class TargetChecks:
    """The checks of one attempt on one rank. There are none unless the run has a target, and its rows thin out.

    Attributes:
        worst: For the rounds that the last `sift` has evaluated, the largest value of the target's metric that it found
            among the agents. If that meets the target, it is the metric of the worst agent.
    """

    def __init__(self, course: Course, row_rounds: RowRounds, start: Checkpoint | None, may_end_late: bool = False):
        self.course = course
        self.row_rounds = row_rounds
        self.target = course.settings.target
        self.objective = course.metrics.objective
        self.hood = self.objective.hood
        self.worst: dict[int, float] = {}
        self.may_end_late = may_end_late
        self._has_checks = row_rounds.thins_out and bool(self.target)
        self.approach = Approach()
        if may_end_late:
            self.approach.next_check = row_rounds.after(0)
        stored_bound = None
        if start is not None and start.approach:
            self.approach = Approach.of(start.approach)
            stored_bound = start.gradient_bound

        self._bound: GradientBound | None = None
        if self._has_checks and self._can_screen() and not may_end_late:
            setup = course.setup
            kind = GapBound if self._metric in LOSSES else GradientBound
            self._bound = kind(self._gradient_at, setup.problem.d, course.settings.length.dtype, stored_bound, SLACK)

    def _can_screen(self) -> bool:
        if len(self.target) != 1 or self._metric not in SCREENED:
            return False
        if self._metric in LOSSES and self.objective.f_star is None:
            return False
        return self._metric in WORST.values() or self.course.metrics.shared.travel is Travel.SUM

    def stored(self) -> dict[str, Any]:
        """Return the fields of a checkpoint."""
        if not self._has_checks:
            return {}
        fields: dict[str, Any] = {"approach": asdict(self.approach)}
        if self._bound is not None:
            fields["gradient_bound"] = self._bound.stored()
        return fields

    def is_due(self, k: int) -> bool:
        return self._has_checks and k >= self.approach.next_check

    def may_wait(self, k: int) -> bool:
        """Whether the run may go on before the snapshot of round k is examined."""
        return not self._has_checks or (self._is_screened(k) and k not in self.row_rounds)

    def _is_screened(self, k: int) -> bool:
        """In the first rounds, and at a loose target, the models are too far from the optimum for the bound."""
        if self.course.settings.has_auto_rounds and self.approach.largest_factor < LOOSE:
            return False
        return self._bound is not None and k >= self.row_rounds.whole_until

    def end(self) -> None:
        """Make no further check, because the first round at the target is known."""
        self.approach.next_check = UNLIMITED

    def note_miss(self, row: Row) -> None:
        """Take a row or a plain check that has missed the target."""
        k = int(row["round"])
        if not self._has_checks or not (k in self.row_rounds or self.is_due(k)):
            return
        approach = self.approach
        approach.pass_round(k)
        of_mean = {worst: row[mean] for mean, worst in WORST.items() if mean in row}
        factor = 1 + self.course.miss(of_mean | row, self.target)
        if math.isfinite(factor):
            approach.largest_factor = max(approach.largest_factor, factor)
            approach.least_factor = min(approach.least_factor, factor)
        if self.may_end_late and k > 0:
            wait = approach.rounds_left(k) + LATE_SPACING * k + 1
            approach.next_check = k + max(1, int(min(wait, self.row_rounds.after(k) - k + 1)))

    def sift(self, rounds: list[int], x: Array) -> set[int]:
        """Return the rounds of the snapshots x (K, n, d) that need no row on account of the target. COLLECTIVE.

        These are the screened checks, except the first that meets the target.
        """
        self.worst = {}
        screened = [index for index, k in enumerate(rounds) if self._is_screened(k)]
        needless = {rounds[index] for index in screened}
        bounds = None
        for index in screened:
            k = rounds[index]
            if not self.is_due(k):
                continue
            if bounds is None:
                bounds = self._bounds(x)
            # Rows are always evaluated, so that a wrong bound is noticed.
            if k in self.row_rounds or bounds[index] <= self._level:
                if self._meets_target(k, x[index]):
                    return needless - {k}
                bounds = None
            self.approach.pass_round(k)
        return needless

    @property
    def _metric(self) -> str:
        (metric,) = self.target
        return metric

    @property
    def _level(self) -> float:
        """That of the gap, if the target is on the loss."""
        (level,) = self.target.values()
        if self._metric == "loss":
            assert self.objective.f_star is not None
            return level - self.objective.f_star
        return level

    def _bounds(self, x: Array) -> Array:
        """Return the lower bounds (K,) on the target's metric in snapshots (K, n, d). COLLECTIVE."""
        assert self._bound is not None
        if self._metric in WORST.values():
            return self.hood.max(on_host(self._bounds_of_agents(x).max(axis=1)))
        own_sums = on_host(self._bound.on_side_of(x).projections(x).sum(axis=1))
        of_mean = self.hood.sum(own_sums) / self.hood.graph.n_agents
        return self._bound.values(of_mean)

    def _bounds_of_agents(self, x: Array) -> Array:
        assert self._bound is not None
        bound = self._bound.on_side_of(x)
        return bound.values(bound.projections(x))

    def _meets_target(self, k: int, x: Agents) -> bool:
        """Evaluate the models of round k until one misses the target, and let the bound learn from that one. COLLECTIVE."""
        assert self._bound is not None
        agents = self.hood.graph.n_agents
        if self._metric not in WORST.values():
            mean = self.hood.sum(on_host(x.sum(axis=0, dtype=np.float64))) / agents
            (error,), (gradient,) = self._errors_and_gradients(mean[None])
            if error <= self._level:
                return True
            self._bound.learn(mean, gradient, error)
            return False

        bounds = np.zeros(agents)
        bounds[self.hood.agents] = on_host(self._bounds_of_agents(x))
        order = np.argsort(-self.hood.sum(bounds), kind="stable")
        for group in self.objective.in_groups(x, order):
            points = self.objective.models_of(x, group)
            errors, gradients = self._errors_and_gradients(points)
            worst = errors.argmax()
            self.worst[k] = max(self.worst.get(k, -math.inf), float(errors[worst]))
            if errors[worst] > self._level:
                self._bound.learn(on_host(points[worst]), gradients[worst], errors[worst])
                return False
        return True

    def _errors_and_gradients(self, points: Array) -> tuple[Array, Array]:
        """Return what `_level` limits (K,) and the gradients (K, d) at points that all ranks have. COLLECTIVE."""
        if self._metric not in LOSSES:
            gradients = self.objective.gradients(points)
            return squared_norms(gradients), gradients
        losses, gradients = self.objective.losses_and_gradients(points)
        return np.nan_to_num(losses - self.objective.f_star, nan=np.inf), gradients

    def _gradient_at(self, point: Array) -> Array:
        gradient: Array = self.objective.gradients(point[None])[0]
        return gradient
