"""A pattern search in log space for the step sizes with the lowest `score`.

A candidate is a scale and one factor per field. `method.tuned(facts)` gives step sizes for the smoothness L; the scale
divides that L, so all step sizes change in the proportions of the method's formulas. The factors then multiply single
fields. The search moves one coordinate at a time, by 2 at first and by smaller ratios later.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np

from decentral.algorithms.base import PLAIN, compressor_of, is_auto
from decentral.autotune import constants as c
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.method import Method
from decentral.autotune.score import RoundsNeeded, score
from decentral.autotune.trial import Trials
from decentral.errors import DecentralError

Factors = dict[str, float]
"""Multipliers of single fields, by name."""
CEILING_OVERSHOOT = 1.4
"""A move that exceeds a ceiling by at most this factor is clipped to it. Being below √2, it rejects moves up from a ceiling."""
TIE = 1.1
"""A move of a field that raises the rounds by at most this factor is also tried with a larger scale, which it may stabilize."""
LADDER = ((1.0, 1.0), (2**0.25, 1.0), (2**0.75, 0.5), (4.0, 0.0), (16.0, 0.0))
"""Fallbacks without compression: a divisor of the scale, and an exponent that takes the fields back to the formulas."""
FORECAST_MISS, SURROGATE_MISS = 1.5, 1.3
"""If measured / predicted rounds exceeds these, the forecast or the surrogate was wrong, and smaller scales are tried."""
COMPRESSED_LADDER = (1.0, 1.5, 3.0, 10.0, 100.0)
"""Fallbacks with compression: divisors of the mixing, which amplifies the compression error. The scale falls by a root of them."""


def biased_gossip(method: Method, d: int) -> bool:
    """Whether a method sends messages with biased compression, such as top-k, to its neighbors.

    Neighbors then learn of a change several rounds later. The delay makes agents oscillate around each other. Stronger
    mixing amplifies the oscillation, and large step sizes damp it. So shrinking all step sizes together, which helps
    against noise, does not help here.
    """
    compressor = compressor_of(method)
    return bool(compressor.relative) and compressor.omega(d) is None and not method.common


def is_nearly_exact(method: Method, d: int) -> bool:
    """Whether a method compresses so finely that its trials can send whole vectors, which is faster."""
    return 0 < (compressor_of(method).omega(d) or 0) <= c.NEGLIGIBLE_VARIANCE and not method.floor


class Search:
    """The best candidate so far, and the moves that improve on it.

    Attributes:
        scale: The scale of the best candidate.
        factors: The factors of the best candidate.
        rounds: The score of the best candidate.
        horizon: The maximum number of rounds of a trial.
        max_reference_step: The largest `reference_step` that is tried.
        bound: With stochastic gradients, a search on the noise-free surrogate, whose scores are lower bounds.
        tried: The values of each trial that has converged.
    """

    def __init__(self, formulas: Formulas, trials: Trials, max_reference_step: float = math.inf):
        method, facts = formulas.method, formulas.facts
        self.formulas, self.method, self.facts = formulas, method, facts
        self.max_reference_step = max_reference_step
        self.compressed = compressor_of(method).name != "identity" and not is_nearly_exact(method, facts.d)
        self.biased = biased_gossip(method, facts.d)
        self.fields = [name for name in c.FIELDS if is_auto(method, name)]
        self.scale: float = c.FIRST_SCALE
        self.factors: Factors = {}
        self.bound: Search | None = None
        self.tried: list[dict[str, Any]] = []
        # These three go to `score`. An error floor appears too late to be extrapolated.
        self.seed, self.extrapolate, self.min_rounds = 1, not method.floor, 0.0
        self._forecasts: dict[int, float] = {}  # of the best candidate
        self._last = math.inf  # the score of the last candidate
        self.reset(c.SHORT_HORIZON)
        self.use(trials)

    @property
    def mixing_fields(self) -> list[str]:
        """The fields that weigh messages from neighbors."""
        return [name for name in self.fields if name != "reference_step"]

    def use(self, trials: Trials) -> None:
        """Continue on another problem. Two rounds measure the price of a round there."""
        self.trials = trials
        list(trials.run(self.tuned(self.scale, self.factors), 2))

    def bound_by(self, surrogate: Trials) -> None:
        """Take the scores on the surrogate, without compression, as lower bounds of those with minibatches."""
        self.bound = Search(self.formulas, replace(surrogate, compressor=surrogate.compressor and PLAIN))
        self.bound.reset(c.SHORT_HORIZON / 2)

    def take(self, scale: float, rounds: float) -> None:
        """Move the best candidate to a scale that a formula has found, and to the rounds that it predicts."""
        self.scale, self.rounds = scale, rounds

    def reset(self, horizon: float) -> None:
        """Forget all scores, and set the horizon."""
        self.horizon, self.rounds = int(horizon), math.inf
        self._scores: dict[Any, RoundsNeeded] = {}

    def tuned(self, scale: float, factors: Factors) -> Method:
        """The method with the step sizes of a candidate."""
        return self._limited(self._uncapped(scale, factors))

    def _limited(self, method: Method) -> Method:
        """Lower the fields to their ceilings, and the dual step to what the relaxation allows."""
        method = self.formulas.capped(method)
        excess = self._dual_step_excess(method)
        if excess > 1 and "dual_step" in self.fields:
            return replace(method, dual_step=method.dual_step / excess)
        return method

    def _dual_step_excess(self, method: Method) -> float:
        if is_auto(self.method, "relaxation"):
            return float(method.dual_step_excess(self.facts) or 0.0)
        return 0.0

    def _skips_relaxation(self, method: Method) -> bool:
        """Whether the relaxation is too large for the dual step, or below 1/2 although there is no noise to damp."""
        if not is_auto(self.method, "relaxation") or method.dual_step_excess(self.facts) is None:
            return False
        if not self.compressed and method.relaxation < 0.49:
            return True
        excess = self._dual_step_excess(self.formulas.capped(method))
        if "dual_step" in self.fields:
            return excess > CEILING_OVERSHOOT
        return excess > 1

    def _uncapped(self, scale: float, factors: Factors) -> Method:
        method = self.formulas.tuned(scale)
        return replace(method, **{name: getattr(method, name) * factor for name, factor in factors.items()})

    # --- One candidate ------------------------------------------------------------------------------------------------

    def score(self, scale: float, factors: Factors, limit: float = math.inf) -> RoundsNeeded:
        """The score of a candidate, inf if it is not allowed. Above `limit` it is only a lower bound."""
        try:
            method = self._uncapped(scale, factors)
        except (DecentralError, ArithmeticError, ValueError):  # a field is out of its range
            return RoundsNeeded(math.inf, {})
        if any(getattr(method, name) > CEILING_OVERSHOOT * ceiling for name, ceiling in self.formulas.ceilings.items()):
            return RoundsNeeded(math.inf, {})
        if self._skips_relaxation(method):
            return RoundsNeeded(math.inf, {})
        method = self._limited(method)
        out_of_budget = self.trials.affordable < min(c.WARM_UP, limit)
        if out_of_budget or getattr(method, "reference_step", 0.0) > self.max_reference_step:
            return RoundsNeeded(math.inf, {})
        # A few noisy rounds hide the flat directions and favor small step sizes. The bound shows these directions.
        lower_bound = 0.0 if self.bound is None or limit < self.horizon else self.bound.score(scale, factors).rounds
        if lower_bound >= limit:
            return RoundsNeeded(lower_bound, {})
        rounds, forecasts, _ = score(
            self.trials,
            method,
            self.horizon,
            RoundsNeeded(limit, self._forecasts),
            seed=self.seed,
            extrapolate=self.extrapolate,
            min_rounds=self.min_rounds,
        )
        if rounds < math.inf:
            self.tried.append(open_values(self.method, method))
        return RoundsNeeded(rounds if rounds <= self.horizon else max(rounds, lower_bound), forecasts)

    def accept(self, scale: float, factors: Factors, gain: float = c.SCALE_GAIN) -> bool:
        """Move to a candidate if it needs less than `gain` times the best rounds. Each candidate runs only once."""
        changed = sorted((name, round(factor, 3)) for name, factor in factors.items() if abs(factor - 1) > 1e-3)
        key = round(16 * math.log2(scale)), *changed
        if key not in self._scores:
            self._scores[key] = self.score(scale, factors, self.rounds)
        self._last, forecasts, _ = self._scores[key]
        if self._last >= gain * self.rounds:
            return False
        self.scale, self.factors, self.rounds, self._forecasts = scale, factors, self._last, forecasts
        return True

    def rescore(self, horizon: float) -> bool:
        """Score the best candidate with another horizon. If it fails, try the fallbacks of `ladder` in turn.

        Returns:
            Whether a candidate got a finite score. If the budget runs out, the next fallback is taken without a trial.
        """
        work = self.rounds * self.scale
        self.reset(horizon)
        for scale, factors in self.ladder():
            if self.trials.affordable < max(c.WARM_UP, horizon / 3):
                self.scale, self.factors, self.rounds = scale, factors, work / scale
                break
            if self.accept(scale, factors):
                return True
        return False

    def ladder(self) -> list[tuple[float, Factors]]:
        """The best candidate, followed by ever more conservative ones."""
        scale, factors = self.scale, self.factors
        if not self.compressed:
            return [
                (scale / divisor, {name: factor**power for name, factor in factors.items()})
                for divisor, power in LADDER
            ]
        return [
            (scale / divisor**0.5, factors | {name: factors.get(name, 1.0) / divisor for name in self.mixing_fields})
            for divisor in COMPRESSED_LADDER
        ]

    # --- The starting point -------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Find a candidate that converges, and its best scale to a factor of 2, with short trials."""
        mixings = self._mixings()
        longest = c.SHORT_HORIZON * (2 if self.method.floor else 1)
        horizon = np.clip(self.trials.affordable / 10, 1.5 * c.WARM_UP, longest)
        # A compression reference needs about 1 / reference_step rounds to follow the model.
        self.reset(max(horizon, min(15 / self.max_reference_step, self.trials.affordable / 6)))
        starts = [(c.FIRST_SCALE / divisor, mixing) for divisor in (1, 4) for mixing in mixings]
        starts += [
            (c.FIRST_SCALE / 4**i, dict.fromkeys(self.fields, factor)) for i in (1, 2, 3) for factor in (0.5**i, 1.0)
        ]
        for start in starts:
            if self.rounds < math.inf or self.accept(*start):
                break
        self.poll_scale(2.0, 0.5)

    def _mixings(self) -> list[Factors]:
        """Return the factors to start from.

        With a compressor, the first restores the mixing of the uncompressed method, since formulas assume a flat loss.
        """
        mixings: list[Factors] = [{}]
        if not self.compressed:
            return mixings
        method, plain = self.method.tuned(self.facts), replace(self.method, compressor=PLAIN).tuned(self.facts)
        full = {name: getattr(plain, name) / getattr(method, name) for name in self.mixing_fields}
        if any(abs(g - 1) > 0.1 for g in full.values()):
            powers = (1.0, 0.75, 0.5, 0.0) if max(full.values()) > 20 else (1.0, 0.5, 0.0)
            mixings = [{name: g**power for name, g in full.items()} for power in powers] + [dict.fromkeys(full, 0.4)]
        if self.max_reference_step < math.inf and (self.biased or method.compressor.omega(self.facts.d)):
            best = self.max_reference_step / c.REFERENCE_LIMIT
            best = min(1.0, round(best, 3)) if self.biased else min(0.5, best)  # a slow reference adds to the delay
            mixings = [mixing | {"reference_step": max(1.0, best / method.reference_step)} for mixing in mixings]
        return mixings

    # --- The pattern search -------------------------------------------------------------------------------------------

    def poll_scale(self, *ratios: float) -> None:
        """Multiply the scale by each ratio in turn, for as long as that is better."""
        for ratio in ratios:
            # On the real problem, the rounds must fall almost in proportion to a larger scale. A smaller gain may mean
            # that the trial left a limit cycle by chance.
            strict = ratio > 1 and not (self.extrapolate or self.method.floor or self.compressed)
            gain = ratio**-0.75 if strict else c.SCALE_GAIN
            while self.rounds < math.inf and self.accept(self.scale * ratio, self.factors, gain):
                pass

    def extend_horizon(self) -> None:
        """Poll the scale with longer trials, if the budget allows: with large step sizes x̄ starts fast and may slow down."""
        affordable = self.trials.affordable
        if self.rounds == math.inf:
            horizon = min(c.LONG_HORIZON, affordable / 4)
        else:
            # Without compression, `_skips_relaxation` leaves few trials to that field.
            costly = [name for name in self.fields if name != "relaxation" or self.compressed]
            candidates = 7 if self.rounds > c.RELIABLE_FORECAST * self.horizon else 6 + 3 * len(costly)
            reachable = self.trials.metric and self.rounds < c.MAX_HORIZON
            horizon = min(affordable / candidates, c.MAX_HORIZON if reachable else c.LONG_HORIZON)
        if horizon > 1.5 * self.horizon and c.HOLD * self.rounds + c.WARM_UP > self.horizon and self.rescore(horizon):
            self.poll_scale(0.5, 2.0, 0.5)

    def poll_fields(self) -> None:
        """Poll each field by 2, then the scale by √2 and ⁴√2, then each field by √2."""
        for name in [*self.fields]:
            for ratio in (2.0, 0.5):
                while name in self.fields and self._coarse_move(name, ratio):
                    pass
        self.poll_scale(2**0.5, 2**-0.5, 2**0.25, 2**-0.25)
        for name in self.fields:
            for ratio in (2**0.5, 2**-0.5):
                while self._fine_move(name, ratio):
                    pass

    @property
    def _field_gain(self) -> float:
        """The `gain` of `accept` for a move of a field. With minibatches, noise could explain a small one."""
        if self.trials.sampled:
            return c.CLEAR_GAIN
        return c.FIELD_GAIN

    def _coarse_move(self, name: str, ratio: float) -> bool:
        """Try a field times `ratio`, also at half the scale if that diverges, and otherwise at twice the scale."""
        scale, factors = self.scale, self.factors | {name: self.factors.get(name, 1.0) * ratio}
        moved = self.accept(scale, factors, self._field_gain)
        if not moved and self.rounds < math.inf and math.isclose(self._last, self.rounds, rel_tol=1e-6):
            self.fields.remove(name)  # the method does not use it
            return False
        tied = self.compressed and self._last < TIE * self.rounds
        others = (0.5,) if self._last == math.inf else (2.0, 0.5) if tied else (2.0,)
        return any(self.accept(scale * other, factors, self._field_gain) for other in others) or moved

    def _fine_move(self, name: str, ratio: float) -> bool:
        """Try a field times `ratio`. If that ties, move field and scale together, since the best values lie along the stability limit."""
        scale, factors = self.scale, self.factors | {name: self.factors.get(name, 1.0) * ratio}
        up = 2**0.25
        if self.accept(scale, factors, self._field_gain):
            return True
        if self.biased or self._last > TIE * self.rounds:
            return False
        if not self.accept(scale * up, factors, c.CLEAR_GAIN):
            return False
        self.poll_scale(up)
        while self.accept(self.scale * up, factors | {name: self.factors[name] * ratio**0.5}, c.CLEAR_GAIN):
            self.poll_scale(up)
        return True

    # --- Checks of the result ----------------------------------------------------------------------------------------

    def confirm_forecast(self) -> None:
        """Run the best candidate for the predicted rounds with another seed, and try other values if it is much slower.

        A forecast is too optimistic if a slowly decaying part of the error was still small in the short trials.
        """
        self.seed = 2
        while True:
            predicted = self.min_rounds = self.rounds
            affordable = self.trials.affordable / (1.5 if self.compressed else 2.5)
            horizon = min(max(2 * predicted, c.SHORT_HORIZON), affordable)
            if horizon < min(self.horizon, predicted) or not self.rescore(horizon):
                return
            if self.rounds < FORECAST_MISS * predicted:
                if not self.compressed:
                    self.poll_scale(2**0.5)  # large step sizes start slowly, and may have been rejected too early
                return
            self.poll_scale(2**-0.25, 0.5, 2.0)

    def check_on_problem(self, real: Trials) -> None:
        """Repeat the pattern search on the real problem, with trials that run until the target, if the budget allows.

        A loss may be steeper at the start than at the optimum, where the surrogate is fitted.
        """
        self.trials = real
        affordable = real.affordable
        scale, factors, predicted = self.scale, self.factors, self.rounds
        if affordable < 3 * predicted:
            return
        self.extrapolate = False
        if self.rescore(min(3 * predicted + c.SHORT_HORIZON, affordable / 2.3)):
            if self.rounds > SURROGATE_MISS * predicted and not self.method.floor:
                if self.compressed:
                    self.accept(self.scale, {name: 0.7 * self.factors.get(name, 1.0) for name in self.fields})
                elif self.rounds <= self.horizon:  # it reaches the target, so the stability limit may be close
                    self.accept(self.scale / 2**0.25, self.factors)
                for divisor in (2, 4, 8):  # all scales that are too large may end in cycles with similar scores
                    if not self.accept(scale / divisor, self.factors) and self.rounds <= self.horizon:
                        break
            self.poll_scale(2**0.5, 2**-0.5, 2**0.25, 2**-0.25)
            self.poll_fields()
        if self.method.floor and self.rounds > self.horizon:
            self.scale, self.factors, self.rounds = scale, factors, predicted
