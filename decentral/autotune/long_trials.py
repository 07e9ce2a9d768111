"""The search by long trials, for runs whose end cannot be forecast from their first rounds.

Under strong compression, neighbors learn of a change late or with noise. Mixing amplifies both, and only the gradient
steps damp them, so an instability may take hundreds of rounds to show. With `sgd`, the step size trades early progress
against the final noise. All methods get the same coarse grid, the same moves and the same number of rounds.
"""

from __future__ import annotations

import math
import time
from dataclasses import replace
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from decentral import logs
from decentral.algorithms.base import PLAIN, is_auto
from decentral.autotune import constants as c
from decentral.autotune.method import Method
from decentral.autotune.plan import Goal, is_strong, mixing_field
from decentral.autotune.search import Factors, Search
from decentral.errors import DecentralError

log = logs.Logger(__name__)
PROGRESS_SECONDS = 3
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


class Result(NamedTuple):
    """`cost` is in rounds, and beyond the horizon if the level was missed. `errors` has the error by round."""

    cost: float
    factors: Factors
    errors: dict[int, float]


class LongTrials:
    """Searches the factors of a `Search`. The factor of "step_size" stands for its scale."""

    def __init__(self, search: Search, goal: Goal, max_scale: float):
        self.search = search
        self.goal = goal
        self.max_scale = max_scale
        self.is_strong = is_strong(search.method, search.facts.d)
        self.mixing = mixing_field(search.method) if self.is_strong else ""
        self.has_scale = is_auto(search.method, "step_size")
        self.rounds_spent = 0
        self._reported_at = time.monotonic()
        self.results: dict[Any, Result] = {}

    def tuned(self, factors: Factors) -> Method:
        others = {name: factor for name, factor in factors.items() if name != "step_size"}
        return self.search.tuned(c.FIRST_SCALE * factors.get("step_size", 1.0), others)

    def best(self, horizon: int) -> Result:
        """Screen a grid with short trials, and improve on its best point with trials of `horizon` rounds."""
        best = nothing = Result(math.inf, {}, {})
        screened = [self._trial(factors, horizon // SCREENING, nothing) for factors in self._grid()]
        for result in sorted(screened, key=lambda result: result.cost)[:FINALISTS]:
            if result.cost < math.inf:
                best = self._better(best, result.factors, horizon)
        if best.cost == math.inf and self.mixing:
            best = self._better(best, {self.mixing: GRID_MIXINGS[-1] / 4}, horizon)
        for ratio in LONG_MOVES:
            before = nothing
            while best is not before:
                before = best
                for direction in self._directions():
                    best = self._follow(best, direction, ratio, horizon)
        return best

    def slowed(self, factors: Factors, ratio: float) -> Factors:
        """Return the factors for a smaller step size. That damps less, so strongly compressed mixing shrinks too."""
        if self.mixing:
            return _moved(factors, ("step_size", self.mixing), ratio)
        return _moved(factors, ("step_size",), ratio)

    def _grid(self) -> list[Factors]:
        search = self.search
        formulas = self.tuned({})
        axes: dict[str, Any] = {}
        if self.has_scale:
            axes["step_size"] = GRID_SCALES[self.goal is Goal.FINAL_ERROR]
        if self.mixing:
            uncompressed = replace(search.method, compressor=PLAIN).tuned(search.facts)
            full = getattr(uncompressed, self.mixing) / getattr(formulas, self.mixing)
            axes[self.mixing] = [full * share for share in GRID_MIXINGS]
        if self.is_strong and search.max_reference_step < math.inf:
            fastest = min(1.0, search.max_reference_step / c.REFERENCE_LIMIT) / formulas.reference_step
            axes["reference_step"] = [fastest * share for share in GRID_REFERENCES]
        return [{}, *(dict(zip(axes, point, strict=True)) for point in product(*axes.values()))]

    def _directions(self) -> list[tuple[str, ...]]:
        """Return the sets of fields that move together."""
        directions: list[tuple[str, ...]] = []
        if self.has_scale:
            directions.append(("step_size",))
        if self.mixing:
            directions.append((self.mixing,))
        if self.is_strong:
            if self.has_scale and self.mixing:
                directions.append(("step_size", self.mixing))
            directions += [(name,) for name in reversed(self.search.fields) if name != self.mixing]
        return directions

    def _follow(self, best: Result, direction: tuple[str, ...], ratio: float, horizon: int) -> Result:
        """Move down or else up in one direction, for as long as that is better."""
        for factor in (1 / ratio, ratio):
            while (moved := self._better(best, _moved(best.factors, direction, factor), horizon)) is not best:
                best = moved
        return best

    def _better(self, best: Result, factors: Factors, horizon: int) -> Result:
        if self.rounds_spent >= c.LONG_TRIALS * horizon:
            return best
        result = self._trial(factors, horizon, best)
        return result if result.cost < LONG_GAIN * best.cost else best

    def _trial(self, factors: Factors, horizon: int, best: Result) -> Result:
        """Run these values, unless they have been run or are not allowed."""
        refused = Result(math.inf, factors, {})
        try:
            method = self.tuned(factors)
        except (DecentralError, ArithmeticError, ValueError):  # A field is out of its range.
            return refused
        if factors.get("step_size", 1.0) > self.max_scale:
            return refused
        if getattr(method, "reference_step", 0.0) > self.search.max_reference_step:
            return refused
        key = horizon, *(f"{getattr(method, name, 0):.3g}" for name in ("step_size", *self.search.fields))
        if key not in self.results:
            errors: dict[int, float] = {}
            self.results[key] = Result(self._cost(method, horizon, best, errors), factors, errors)
            self.rounds_spent += max(errors)
            if time.monotonic() - self._reported_at > PROGRESS_SECONDS:
                self._reported_at = time.monotonic()
                log.info(f"searching for step sizes: {len(self.results)} trials of {self.rounds_spent:,} rounds so far")
        return self.results[key]

    def _cost(self, method: Method, horizon: int, best: Result, errors: dict[int, float]) -> float:
        """Run a trial until it holds the level or has lost to the `best`, and fill `errors`."""
        level = self.search.trials.level
        reached = math.inf
        for k, error, *_ in self.search.trials.run(method, horizon, every=max(1, horizon // c.LONG_POINTS)):
            errors[k] = error
            if k and error <= level:
                reached = min(reached, k)
                if k >= min(horizon, c.HOLD * reached):
                    return reached
                continue
            reached = math.inf
            lags = self.goal is Goal.ROUNDS and error**2 > best.errors.get(k, math.inf)  # It has half of the digits.
            if error == math.inf or k > best.cost or (k > horizon / 3 and (lags or error > c.GROWTH)):
                return math.inf
        middle = [error for k, error in errors.items() if 1 / 3 < k / horizon <= 2 / 3]
        late = [error for k, error in errors.items() if k / horizon > 2 / 3]
        if self.goal is Goal.ROUNDS:
            rate = max(STALLED, math.log(max(middle) / max(late)) / (horizon / 3))
            return max(horizon + 1, 2 / 3 * horizon + math.log(max(late) / level) / rate)
        final = float(np.mean(late[len(late) // 3 :]))
        growth = max(1.0, final / float(np.mean(middle)))
        return horizon * (1 + final * growth / level)


def _moved(factors: Factors, names: tuple[str, ...], ratio: float) -> Factors:
    return factors | {name: factors.get(name, 1.0) * ratio for name in names}
