"""The search by long trials, for runs whose end cannot be forecast from their first rounds.

Under strong compression, neighbors learn of a change late or with noise. Mixing amplifies both, and only the gradient
steps damp them, so an instability may take hundreds of rounds to show. With `sgd`, the step size trades early progress
against the final noise. All methods get the same coarse grid, the same moves and the same number of rounds.
"""

from __future__ import annotations

import math
from dataclasses import replace
from enum import Enum, auto
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from decentral.algorithms.base import PLAIN, compressor_of, is_auto
from decentral.algorithms.stability import typical_variance
from decentral.autotune import constants as c
from decentral.autotune.search import Factors, Search, biased_gossip
from decentral.errors import DecentralError

STALLED = 1e-7
"""The rate of convergence that stands in for none, so that stalled trials are ranked by their error."""


class Goal(Enum):
    """What the trials minimize."""

    ROUNDS = auto()
    """The rounds to the target, for an exact method."""
    FINAL_ERROR = auto()
    """The worst agent's error at the end of the run, or the rounds to a target that it reaches."""
    STABILITY = auto()
    """The same error after `STABILITY_HORIZON` rounds. The step size is not searched."""


class Result(NamedTuple):
    """`cost` is in rounds, and beyond the horizon if the level was missed. `errors` has the error by round."""

    cost: float
    factors: Factors
    errors: dict[int, float]


def is_strong(method: Any, d: int) -> bool:
    """Whether a method gossips with so much compression that its usual mixing may be unstable."""
    compressor = compressor_of(method)
    if biased_gossip(method, d):
        return (compressor.delta(d) or 0.0) < 1 - c.NEGLIGIBLE_VARIANCE
    return not method.common and compressor.relative and typical_variance(compressor, d) >= c.STRONG_VARIANCE


def mixing_field(method: Any) -> str:
    """Return the field on "auto" that weighs the neighbors' messages, or ""."""
    return next((name for name in ("mixing_step", "dual_step") if is_auto(method, name)), "")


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
        self.results: dict[Any, Result] = {}

    def tuned(self, factors: Factors) -> Any:
        others = {name: factor for name, factor in factors.items() if name != "step_size"}
        return self.search.tuned(c.FIRST_SCALE * factors.get("step_size", 1.0), others)

    def best(self, horizon: int) -> Result:
        """Screen a grid with short trials, and improve on its best point with trials of `horizon` rounds."""
        best = nothing = Result(math.inf, {}, {})
        screened = [self._trial(factors, horizon // c.SCREENING, nothing) for factors in self._grid()]
        for result in sorted(screened, key=lambda result: result.cost)[: c.FINALISTS]:
            if result.cost < math.inf:
                best = self._better(best, result.factors, horizon)
        if best.cost == math.inf and self.mixing:
            best = self._better(best, {self.mixing: c.GRID_MIXINGS[-1] / 4}, horizon)
        for ratio in c.LONG_MOVES:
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
            axes["step_size"] = c.GRID_SCALES[self.goal is Goal.FINAL_ERROR]
        if self.mixing:
            uncompressed = replace(search.method, compressor=PLAIN).tuned(search.facts)
            full = getattr(uncompressed, self.mixing) / getattr(formulas, self.mixing)
            axes[self.mixing] = [full * share for share in c.GRID_MIXINGS]
        if self.is_strong and search.max_reference_step < math.inf:
            fastest = min(1.0, search.max_reference_step / c.REFERENCE_LIMIT) / formulas.reference_step
            axes["reference_step"] = [fastest * share for share in c.GRID_REFERENCES]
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
        return result if result.cost < c.LONG_GAIN * best.cost else best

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
        return self.results[key]

    def _cost(self, method: Any, horizon: int, best: Result, errors: dict[int, float]) -> float:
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
