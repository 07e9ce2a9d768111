"""The score of a candidate: the rounds until its error reaches the target level.

A trial is short, and the remaining rounds are forecast. Forecasts are inexact, but those made after equally many rounds
have similar errors. So a trial stops early if its forecast is clearly worse than that of the incumbent, the best
candidate so far, in the same round.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from decentral.autotune.constants import HOLD, SHORT_HORIZON, WARM_UP
from decentral.autotune.forecast import Point, columns, crossing, flat, forecast, grows
from decentral.autotune.method import Method
from decentral.autotune.trial import Trials

STEADY = 0.03
"""A trial ends when successive forecasts differ by less than this share: more rounds would add nothing."""


class RoundsNeeded(NamedTuple):
    """The result of a trial.

    Attributes:
        rounds: The rounds to reach the level. It is inf if the trial diverged or the budget ran out.
        forecasts: The forecast that was made in each round.
    """

    rounds: float
    forecasts: dict[int, float]


@dataclass
class _Race:
    """The forecasts of a running trial, compared with those that the incumbent had in the same rounds.

    Attributes:
        incumbent: The score of the best candidate so far.
        min_rounds: The rounds before which no forecast ends the trial. Half as many suffice if it is losing.
        forecasts: The forecast of each round.
        predicted: The latest forecast.
        previous: The forecast before the latest.
        monotone: Whether the error behind the latest forecast falls monotonically.
        ratios: The last two forecasts, each divided by the incumbent's.
    """

    incumbent: RoundsNeeded
    min_rounds: float
    forecasts: dict[int, float] = field(default_factory=dict)
    predicted: float = math.inf
    previous: float = math.inf
    monotone: bool = False
    ratios: tuple[float, float] = (0.0, 0.0)

    def record(self, k: int, predicted: float, monotone: bool) -> None:
        """Add the forecast of round k."""
        self.previous = self.predicted
        self.predicted = self.forecasts[k] = predicted
        self.monotone = monotone
        self.ratios = (self.ratios[1], predicted / self.incumbent.forecasts.get(k, math.inf))

    def conceded(self, k: int) -> float | None:
        """Return the trial's score if round k shows that it will not beat the incumbent, and otherwise None."""
        limit = self.incumbent.rounds
        difference = max(abs(ratio - 1) for ratio in self.ratios)
        if difference < 1e-6 and limit < math.inf:  # the two differ in a field that the method does not use
            return limit
        tied = difference < 0.01 and k > SHORT_HORIZON
        # A random method may stall for some rounds, so an early infinite forecast does not count.
        worse = min(self.ratios) > 1 + SHORT_HORIZON / k and (k > SHORT_HORIZON or self.predicted < math.inf)
        if (tied or worse) and self.predicted > limit / 2 and k >= max(limit / 10, self.min_rounds / 2):
            return max(self.predicted, 1.01 * limit)
        return None

    def settled(self, k: int) -> bool:
        """Return whether the forecast of round k is steady enough to end the trial."""
        steady = self.monotone and abs(self.predicted - self.previous) < STEADY * self.predicted
        return steady and k >= max(SHORT_HORIZON, self.predicted / 5, self.min_rounds)


def score(
    trials: Trials,
    method: Method,
    horizon: int,
    incumbent: RoundsNeeded,
    *,
    seed: int,
    extrapolate: bool,
    min_rounds: float,
) -> RoundsNeeded:
    """Run a method for at most `horizon` rounds. If it loses to the incumbent, the score is only a lower bound.

    With `extrapolate`, the rounds are forecast from the parts of the error, and otherwise from its mean rate of decrease.
    No forecast ends the trial before `min_rounds`, or before half as many if the method is losing.
    """
    level, limit = trials.level, incumbent.rounds
    horizon = int(min(horizon, (limit + 2) * HOLD + WARM_UP if trials.metric else limit + 2))
    trace: list[Point] = []
    race = _Race(incumbent, min_rounds)
    reached = math.inf  # the round since which the error has been at or below the level
    for point in trials.run(method, horizon, seed):
        k, error = point.k, point.error
        trace.append(point)
        reached = min(reached, k) if k and error <= level else math.inf
        if k >= (reached * HOLD + WARM_UP if trials.metric else reached):
            break
        if reached < math.inf:
            continue
        if error == math.inf or k > limit:
            return RoundsNeeded(math.inf if error == math.inf or grows(trace) else k, race.forecasts)
        if not extrapolate and flat(trace):
            break
        if not extrapolate or k < WARM_UP:
            continue
        race.record(k, *_predict(trials, trace))
        if (rounds := race.conceded(k)) is not None:
            return RoundsNeeded(rounds, race.forecasts)
        if race.settled(k):
            break
    else:
        if k < horizon and limit < math.inf:  # the budget ran out, so the two cannot be compared
            return RoundsNeeded(math.inf, race.forecasts)
    if grows(trace):
        rounds = math.inf
    elif reached < math.inf:
        rounds = _interpolated(trace, reached, level)
    else:
        rounds = race.predicted if extrapolate else _at_mean_rate(trace, horizon, level)
    return RoundsNeeded(rounds, race.forecasts)


def _interpolated(trace: list[Point], reached: float, level: float) -> float:
    """Return the fractional round in which the error crossed the level, given the first round at or below it."""
    around = [(point.k, point.error) for point in trace if point.k <= reached][-2:]
    return max(1.0, crossing(around, level)) if reached > 1 else 1.0


def _at_mean_rate(trace: list[Point], horizon: int, level: float) -> float:
    """Return the rounds to the level if the error keeps falling at its mean rate over `horizon` rounds."""
    error = max(point.error for point in trace[-3:])
    return horizon * math.log(level) / math.log(error) if error < 1 else math.inf


def _predict(trials: Trials, trace: list[Point]) -> tuple[float, bool]:
    """`forecast` of a trace. The error of x̄ falls fast until the disagreement dominates, so its later rate counts too."""
    times, values = columns(trace)
    predicted, monotone = forecast(times, values, trials.level)
    if trials.metric and not trials.sampled:
        predicted = max(predicted, forecast(times, values, trials.level, since=0.5)[0])
    return predicted, monotone
