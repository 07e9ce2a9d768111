"""The scorer of smooth problems. A trial is the run itself, with other random draws.

It ends at the target, at divergence, or once it is behind the best trial. One that the budget ends before the target is
ranked by its error.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from decentral.algorithms.amplifiers import STEP
from decentral.autotune import progress
from decentral.autotune.compass import Trial, Values
from decentral.autotune.constants import DIVERGED
from decentral.autotune.failures import FAILURES
from decentral.autotune.meter import Meter, Reading
from decentral.autotune.method import Method
from decentral.autotune.prices import Budget, Prices
from decentral.autotune.space import Space
from decentral.autotune.work import current_work
from decentral.compressors import Compressor
from decentral.estimators import Estimator, Oracle
from decentral.interventions import Intervention
from decentral.loop import Setup, rounds
from decentral.neighborhood import Neighborhood

SEED = 1_000_003
"""The draws of the trials, which a run is unlikely to have. They are the same for all seeds of a study."""
READINGS = 16
"""The rounds between two readings are at most those so far, divided by this number."""
ROUNDS_GAIN, ERROR_GAIN = 0.98, 0.85
"""A trial wins with less than these shares of the best one's rounds or error."""
HOLD = 1.5
"""The mean model may merely pass through the optimum. So it must meet its target until this multiple of the rounds."""
PACE = (0.5, 1.0)
"""The share of the best trial's digits that another must have gained, at the start and at the end of the best one."""
WARM_UP = 30
"""No trial is behind before this round, since large step sizes start slowly."""
TELLING_SHARE = 0.25
"""After this share of the best trial's rounds, one without a longer step must be ahead or gaining."""
STEADY_READINGS = 6
"""An error falls steadily if it has done so at least between this many readings."""


@dataclass(frozen=True, order=True)
class Cost:
    """The result of a trial. Lower is better.

    Attributes:
        rounds: Those to the target, or inf.
        error: Without the target, the relative error at the end, or inf if the trial has diverged or fallen behind.
        scale: That of its point.
    """

    rounds: float
    error: float = 0.0
    readings: tuple[Reading, ...] = field(default=(), compare=False, repr=False)
    scale: float = field(default=1.0, compare=False)

    @property
    def is_finished(self) -> bool:
        return self.rounds < math.inf

    def clearly_beats(self, other: Cost) -> bool:
        if self.is_finished:
            return self.rounds < ROUNDS_GAIN * other.rounds
        return not other.is_finished and self.error < ERROR_GAIN * other.error


FAILED = Cost(math.inf, math.inf)


@dataclass(frozen=True)
class Trials:
    """Runs methods on the problem or the surrogate of the `meter`.

    Attributes:
        estimator: The source of the gradients, or None on the surrogate, which is its own oracle.
        compressor: If given, it replaces that of the method.
        tried: The methods that have run.
    """

    meter: Meter
    hood: Neighborhood
    estimator: Estimator | None
    prices: Prices
    budget: Budget
    compressor: Compressor | None = None
    interventions: tuple[Intervention, ...] = ()
    tried: list[Method] = field(default_factory=list)

    @property
    def affordable_rounds(self) -> float:
        return self.budget.seconds / self.prices.round

    def run(self, method: Method, seed: int) -> Iterator[Reading]:
        """Yield the readings of a run, and pay for them. One that is not finite is the last."""
        self.tried.append(method)
        k = 0
        for reading in self._readings(method, seed):
            self.budget.spend((reading.k - k) * self.prices.round + (1 + reading.passes) * self.prices.gradient)
            k = reading.k
            yield reading

    def _readings(self, method: Method, seed: int) -> Iterator[Reading]:
        oracle: Any = self.meter.problem
        if self.estimator is not None:
            oracle = Oracle(oracle, self.estimator, self.hood.agents, seed)
        if self.compressor is not None:
            method = replace(method, compressor=self.compressor)
        self.hood.reseed(seed)
        least_step = math.ceil(2 * self.prices.gradient / self.prices.round)
        k, due = 0, least_step
        start = np.tile(self.meter.first_model, (self.hood.n, 1))
        try:
            for k, state in rounds(Setup(method, self.hood, oracle, start, interventions=self.interventions)):
                progress.count_round(self.prices.round)
                if k == due:
                    current_work().count(self.prices.gradient)
                    due += max(least_step, k // READINGS)
                    yield self.meter.read(k, state.x)
        except FAILURES:  # such as NaN in a message
            yield Reading(k + 1, math.inf, math.inf, math.inf, 0)


@dataclass
class CompleteRuns:
    """Scores the points of a space. `replace` gives a scorer that has run nothing yet.

    Attributes:
        horizon: The most rounds of a trial.
        has_floor: Whether the error may level off. A smaller step size then is behind at first, and ahead at the end.
        is_patient: Whether a longer step than the best may lag. It may on a large graph, or on a nonconvex loss.
        costs: The cost of each point that has been tried.
    """

    space: Space
    trials: Trials
    horizon: int
    has_floor: bool
    seed: int = SEED
    is_patient: bool = False
    costs: dict[tuple[str, ...], Trial[Cost]] = field(default_factory=dict, init=False)

    def __call__(self, point: Values, best: Cost) -> Cost:
        method = self.space.allowed_at(point)
        if method is None or self.space.is_far_above_limit(point):
            return FAILED
        name = tuple(f"{value:.4g}" for value in vars(method).values() if isinstance(value, float))
        if name not in self.costs:
            if best < FAILED and self.trials.affordable_rounds < min(best.rounds, self.horizon) / 2:
                return FAILED
            self.costs[name] = Trial(point, self._cost(method, best, point[STEP]))
        cost = self.costs[name].cost
        return cost if cost.clearly_beats(best) else FAILED

    def _cost(self, method: Method, best: Cost, scale: float = 1.0) -> Cost:
        may_catch_up = self.has_floor or (self.is_patient and scale > best.scale)
        meter = self.trials.meter
        hold = 1.0 if meter.judges_agents and not self.has_floor else HOLD
        readings: list[Reading] = []
        reached = math.inf
        for reading in self.trials.run(method, self.seed):
            readings.append(reading)
            if not reading.spread < DIVERGED * meter.problem.n:
                return FAILED
            if reading.miss <= 1:
                reached = min(reached, _crossing(readings))
                if reading.k >= min(hold * reached, self.horizon):
                    return Cost(reached, 0.0, tuple(readings), scale)
                continue
            reached = math.inf
            if reading.k >= ROUNDS_GAIN * best.rounds or (not may_catch_up and _is_behind(readings, best)):
                return FAILED
            if scale <= best.scale and not self.has_floor and _is_no_faster(readings, best):
                return FAILED
            if reading.k >= self.horizon:
                break
        return Cost(math.inf, _final_error(readings), tuple(readings), scale)


def _final_error(readings: list[Reading]) -> float:
    """Return the mean error in the last quarter of the rounds, times any growth since their middle, which will go on."""
    k, _, errors, spreads, _ = np.array(readings).T
    is_late = k > 0.75 * k[-1]
    growth = spreads[is_late].mean() / spreads[k >= 0.5 * k[-1]].mean()
    return float(errors[is_late].mean() * max(1.0, growth) ** 2)


def _crossing(readings: list[Reading]) -> float:
    """Return the round in which the target was met, between the last two readings."""
    last = readings[-1]
    if len(readings) == 1 or readings[-2].miss <= 1:
        return last.k
    before = readings[-2]
    share = math.log(before.miss) / math.log(before.miss / max(last.miss, 1e-300))
    return before.k + share * (last.k - before.k)


def _is_behind(readings: list[Reading], best: Cost) -> bool:
    """Whether a trial has gained too few digits to catch up with the best one."""
    count = len(readings)
    if not 3 <= count <= len(best.readings):
        return False
    progress_of_best = readings[-1].k / min(best.rounds, best.readings[-1].k)
    if readings[-1].k < WARM_UP or progress_of_best < 0.2:
        return False
    own = min(reading.error for reading in readings[-3:])
    rival = max(reading.error for reading in best.readings[count - 3 : count])
    pace = PACE[0] + (PACE[1] - PACE[0]) * min(1.0, progress_of_best)
    return bool(own > max(rival, rival**pace))


def _is_no_faster(readings: list[Reading], best: Cost) -> bool:
    """Whether a trial is not ahead of the best one, and has not gained on it in the second half of its rounds.

    Both errors must have fallen at every reading, so that this is not the effect of noise or of an oscillation.
    """
    last = readings[-1]
    if last.k < max(2 * WARM_UP, TELLING_SHARE * best.rounds) or len(readings) > len(best.readings):
        return False
    pairs = zip(readings, best.readings, strict=False)
    errors = np.array([(own.error, rival.error) for own, rival in pairs if 2 * own.k >= last.k])
    if len(errors) < STEADY_READINGS or not (errors[1:] < errors[:-1]).all():
        return False
    own_gain, rival_gain = np.log(errors[0] / errors[-1])
    own_total, rival_total = -np.log(errors[-1])
    return bool(ROUNDS_GAIN * own_gain < rival_gain and ROUNDS_GAIN * own_total < rival_total)
