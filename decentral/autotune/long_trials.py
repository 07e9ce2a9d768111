"""The search by long trials, for runs whose end cannot be forecast from their first rounds.

Under strong compression, neighbors learn of a change late or with noise. Mixing amplifies both, and only the gradient
steps damp them, so an instability may take hundreds of rounds to show. With `sgd`, the step size trades early progress
against the final noise. All methods get the same coarse grid, the same moves and the same number of rounds.
"""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np

from decentral.algorithms.amplifiers import REFERENCE, STEP, is_strong, mixing_field
from decentral.algorithms.base import PLAIN, is_auto
from decentral.autotune import compass
from decentral.autotune import constants as c
from decentral.autotune.compass import Directions, Trial, Values
from decentral.autotune.method import Method
from decentral.autotune.plan import Goal
from decentral.autotune.space import Space
from decentral.autotune.trial import Trials

STALLED = 1e-7
"""The rate of convergence that stands in for none, so that stalled trials are ranked by their error."""
GRID_SCALES = ((1, 4), (1, 1 / 5))
"""The scales of the coarse grid, for an exact method and with `sgd`."""
GRID_MIXINGS = (1, 1 / 4, 1 / 16, 1 / 64, 1 / 256)
"""Its shares of the mixing that suits uncompressed messages."""
GRID_REFERENCES = (1, 1 / 8)
"""Its shares of the fastest reference step. A slow reference damps the oscillations that top-k causes."""
SCREENING, FINALISTS = 4, 4
"""The divisor of the horizon on the grid, and the number of its points that get a full trial."""
LONG_MOVES = (2, 2**0.5)
"""The ratios of the moves from the best point, coarse and then fine."""
LONG_GAIN = 0.93
"""A move must bring the cost below this share, since trials are noisy."""


class LongTrials:
    """The scorer of long trials, with its starts and directions. A cost is in rounds, and beyond the horizon if the level was missed.

    Attributes:
        errors: The error by round in the trial of the best point so far.
    """

    def __init__(self, space: Space, trials: Trials, goal: Goal, max_scale: float):
        self.space = space
        self.trials = trials
        self.goal = goal
        self.max_scale = max_scale
        self.is_strong = is_strong(space.method, space.formulas.facts.d)
        self.mixing = mixing_field(space.method) if self.is_strong else ""
        self.has_scale = is_auto(space.method, STEP)
        self.rounds_spent = 0
        self.errors: dict[int, float] = {}
        self._results: dict[Any, tuple[float, dict[int, float]]] = {}

    def best(self, horizon: int) -> Trial[float] | None:
        """Screen a grid with short trials, and improve on its best point with trials of `horizon` rounds."""

        def score(point: Values, limit: float) -> float:
            if self.rounds_spent >= c.LONG_TRIALS * horizon:
                return math.inf
            cost, errors = self._trial(point, horizon, limit)
            if cost >= LONG_GAIN * limit:
                return math.inf
            self.errors = errors
            return cost

        screened = [Trial(point, self._trial(point, horizon // SCREENING, math.inf)[0]) for point in self._grid()]
        screened.sort(key=lambda trial: trial.cost)
        start, least = self._safest(), math.inf
        for point, short_cost in screened[:FINALISTS]:
            if short_cost < math.inf and (cost := score(point, least)) < least:
                start, least = point, cost
        return compass.search([start], self._directions(), score, math.inf)

    def slowed(self, point: Values, ratio: float) -> Values:
        """Return the point with a smaller step size. That damps less, so strongly compressed mixing shrinks too."""
        return {name: factor * ratio if name in (STEP, self.mixing) else factor for name, factor in point.items()}

    def _grid(self) -> list[Values]:
        space = self.space
        formulas = space.method_at(space.origin)
        axes: dict[str, Any] = {}
        if self.has_scale:
            axes[STEP] = GRID_SCALES[self.goal is Goal.FINAL_ERROR]
        if self.mixing:
            uncompressed = replace(space.method, compressor=PLAIN).tuned(space.formulas.facts)
            full = getattr(uncompressed, self.mixing) / getattr(formulas, self.mixing)
            axes[self.mixing] = [full * share for share in GRID_MIXINGS]
        if self.is_strong and space.max_reference_step < math.inf:
            fastest = min(1.0, space.max_reference_step / c.REFERENCE_LIMIT) / formulas.reference_step
            axes[REFERENCE] = [fastest * share for share in GRID_REFERENCES]
        return [
            space.origin,
            *(space.origin | dict(zip(axes, point, strict=True)) for point in product(*axes.values())),
        ]

    def _safest(self) -> Values:
        """Return the start for the case that the whole grid diverges."""
        *_, last = self.space.steps_back(self.space.origin)
        return last

    def _directions(self) -> Directions:
        together: list[tuple[str, ...]] = []
        if self.has_scale:
            together.append((STEP,))
        if self.mixing:
            together.append((self.mixing,))
        if self.is_strong:
            if self.has_scale and self.mixing:
                together.append((STEP, self.mixing))
            together += [(name,) for name in reversed(self.space.fields) if name != self.mixing]
        return [compass.both_ways(dict.fromkeys(names, 1 / ratio) for names in together) for ratio in LONG_MOVES]

    def _trial(self, point: Values, horizon: int, limit: float) -> tuple[float, dict[int, float]]:
        """Return the cost of a point and its error by round. The same values run only once."""
        method = self.space.allowed_at(point)
        if method is None or point[STEP] > self.max_scale:
            return math.inf, {}
        key = horizon, *(f"{getattr(method, name, 0):.3g}" for name in point)
        if key not in self._results:
            errors: dict[int, float] = {}
            self._results[key] = self._cost(method, horizon, limit, errors), errors
            self.rounds_spent += max(errors)
        return self._results[key]

    def _cost(self, method: Method, horizon: int, limit: float, errors: dict[int, float]) -> float:
        """Run a trial until it holds the level or has lost to the best one, and fill `errors`."""
        level = self.trials.level
        reached = math.inf
        for k, error, *_ in self.trials.run(method, horizon, every=max(1, horizon // c.LONG_POINTS)):
            errors[k] = error
            if k and error <= level:
                reached = min(reached, k)
                if k >= min(horizon, c.HOLD * reached):
                    return reached
                continue
            reached = math.inf
            lags = self.goal is Goal.ROUNDS and error**2 > self.errors.get(k, math.inf)  # It has half of the digits.
            if error == math.inf or k > limit or (k > horizon / 3 and (lags or error > c.GROWTH)):
                return math.inf
        middle = [error for k, error in errors.items() if 1 / 3 < k / horizon <= 2 / 3]
        late = [error for k, error in errors.items() if k / horizon > 2 / 3]
        if self.goal is Goal.ROUNDS:
            rate = max(STALLED, math.log(max(middle) / max(late)) / (horizon / 3))
            return max(horizon + 1, 2 / 3 * horizon + math.log(max(late) / level) / rate)
        final = float(np.mean(late[len(late) // 3 :]))
        growth = max(1.0, final / float(np.mean(middle)))
        return horizon * (1 + final * growth / level)
