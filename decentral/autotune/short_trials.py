"""The scorer of short trials, whose rounds to the target `score` forecasts."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from decentral.algorithms.amplifiers import STEP
from decentral.autotune import compass
from decentral.autotune import constants as c
from decentral.autotune.compass import Directions, Values
from decentral.autotune.method import Method
from decentral.autotune.score import RoundsNeeded, score
from decentral.autotune.space import Space
from decentral.autotune.trial import Trials

SCALE_GAIN, NOISY_GAIN = 0.99, 0.9
"""The `FIELD_GAIN` of a move of the scale alone, and of another move with minibatches, whose noise could explain more."""


@dataclass(frozen=True)
class Best:
    """The best point of a search, its rounds, and the scorer that has found them.

    Attributes:
        is_tried: Whether a trial has run this point.
    """

    point: Values
    rounds: float
    scorer: ShortTrials
    is_tried: bool = True

    @property
    def scale(self) -> float:
        return self.point[STEP]

    def method_at(self, scale: float) -> Method:
        return self.scorer.space.method_at({**self.point, STEP: scale})

    def with_scale(self, scale: float, rounds: float) -> Best:
        """Move to a scale that a formula has found, and to the rounds that it predicts."""
        is_tried = self.is_tried and scale == self.scale
        return replace(self, point={**self.point, STEP: scale}, rounds=rounds, is_tried=is_tried)


@dataclass
class ShortTrials:
    """Scores the points of a space by their rounds to the target. `replace` gives a scorer that has run nothing yet.

    Attributes:
        horizon: The most rounds of a trial.
        seed, extrapolate, min_rounds: They go to `score`.
        bound: With minibatches, the scorer on the noise-free surrogate, whose rounds are lower bounds.
    """

    space: Space
    trials: Trials
    horizon: int
    seed: int = 1
    extrapolate: bool = True
    min_rounds: float = 0.0
    bound: ShortTrials | None = None
    _results: dict[Any, RoundsNeeded] = field(default_factory=dict, init=False)
    _leader: Values = field(default_factory=dict, init=False)
    _forecasts: dict[int, float] = field(default_factory=dict, init=False)

    def __call__(self, point: Values, limit: float) -> float:
        result = self._result(point, limit)
        if result.rounds >= self._gain(point) * limit:
            return math.inf
        self._leader, self._forecasts = point, result.forecasts
        return result.rounds

    def rounds_at(self, point: Values) -> float:
        return self._result(point, math.inf).rounds

    def improve(self, starts: Iterable[Values], directions: Directions) -> Best | None:
        """Search from the first of the starts that converges. Return None if there is none."""
        found = compass.search(starts, directions, self, math.inf)
        if found is None:
            return None
        return Best(found.values, found.cost, self)

    def improve_on(self, former: Best, directions: Directions) -> Best | None:
        """Search from the best point of another scorer, or from a safer one. If the budget runs out, take the next without a trial."""
        for point in self.space.steps_back(former.point):
            if former.scorer is not self and self.trials.affordable < max(c.WARM_UP, self.horizon / 3):
                rounds = former.rounds * former.scale / point[STEP]
                return Best(point, rounds, self, is_tried=former.is_tried and point == former.point)
            if (best := self.improve([point], directions)) is not None:
                return best
        return None

    def _gain(self, point: Values) -> float:
        """Return the share of the leader's rounds that a point must undercut."""
        if any(point[name] != self._leader.get(name) for name in self.space.fields):
            return NOISY_GAIN if self.trials.sampled else c.FIELD_GAIN
        ratio = point[STEP] / self._leader.get(STEP, math.inf)
        if ratio > 1 and not (self.extrapolate or self.space.method.floor or self.space.is_compressed):
            # On the real problem, a smaller gain may mean that the trial left a limit cycle by chance.
            return float(ratio**-0.75)
        return SCALE_GAIN

    def _result(self, point: Values, limit: float) -> RoundsNeeded:
        """Return the rounds of a point, which are only a lower bound above the limit. The same values run only once."""
        method = self.space.allowed_at(point)
        if method is None or self.space.is_far_above_limit(point) or self._damps_needlessly(method):
            return RoundsNeeded(math.inf, {})
        key = tuple(f"{value:.4g}" for value in vars(method).values() if isinstance(value, float))
        if key not in self._results:
            self._results[key] = self._run(method, point, limit)
        return self._results[key]

    def _damps_needlessly(self, method: Method) -> bool:
        """Whether the relaxation is below 1/2, although there is no noise to damp."""
        is_admm = "relaxation" in self.space.fields and method.dual_step_excess(self.space.formulas.facts) is not None
        return is_admm and not self.space.is_compressed and method.relaxation < 0.49

    def _run(self, method: Method, point: Values, limit: float) -> RoundsNeeded:
        if self.trials.affordable < min(c.WARM_UP, limit):
            return RoundsNeeded(math.inf, {})
        # A few noisy rounds hide the flat directions and favor small step sizes. The bound shows these directions.
        lower_bound = 0.0
        if self.bound is not None and limit >= self.horizon:
            lower_bound = self.bound.rounds_at(point)
        if lower_bound >= limit:
            return RoundsNeeded(lower_bound, {})
        rounds, forecasts = score(
            self.trials,
            method,
            self.horizon,
            RoundsNeeded(limit, self._forecasts),
            seed=self.seed,
            extrapolate=self.extrapolate,
            min_rounds=self.min_rounds,
        )
        if rounds > self.horizon:
            rounds = max(rounds, lower_bound)
        return RoundsNeeded(rounds, forecasts)
