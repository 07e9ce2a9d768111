"""`Strategy.PATTERN`: a `compass` search with `short_trials`, whose rounds to the target are forecast (`score`).

A formula knows only L, the largest curvature anywhere. The curvature at the optimum may be far smaller, and the best
multiple of 1/L depends on the method, the graph, the compressor and the data. So the trials run the method's own `round`.

With exact gradients they run on the surrogate, and the result is checked on the problem. The surrogate has no sampling
noise, so with minibatches they run on the problem, and the surrogate bounds their rounds from below. If those trials are
too short to tell, the surrogate decides, and a formula accounts for the noise.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from decentral.algorithms.amplifiers import REFERENCE, STEP
from decentral.algorithms.base import PLAIN, local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune import checks, error_floor, sampling_noise, surrogate
from decentral.autotune import constants as c
from decentral.autotune.candidate import WITH_MARGIN, Candidate, NoValues, Result
from decentral.autotune.compass import Directions, Values, both_ways
from decentral.autotune.method import Method
from decentral.autotune.plan import TELLING_PASSES, Place, Plan, seconds
from decentral.autotune.short_trials import Best, ShortTrials
from decentral.autotune.space import Space
from decentral.autotune.testbed import PRINTED_FORECAST, Subject, Testbed, as_sent, max_reference_step
from decentral.autotune.trial import Budget, Trials
from decentral.estimators import Full, Oracle

TELLING_FORECAST = 4
"""Trials with minibatches decide only if they reach the target within this multiple of their length."""
MIN_BUDGET_ROUNDS = (300, 1500)
"""The budget is raised to cover at least this many rounds: with up to `FEW_AGENTS` agents, and with more."""
SEARCH_SHARE, CONFIRM_SHARE = (0.6, 0.75), (0.45, 0.9)
"""The shares of the remaining budget for the search and for its confirmation.

The first of each pair applies on the surrogate. The second applies with stochastic gradients, where no check follows.
"""
FLOOR_SEARCH_SHARE = 0.35
"""The search's share for a method with an error floor: most of the budget goes to measuring the floor."""
STABILITY_SHARE = 0.3
"""A trial of `sampling_noise` may cost this share of the budget of a search."""
FORECAST_MISS, SURROGATE_MISS = 1.5, 1.3
"""If a trial needs these multiples of the predicted rounds, the forecast or the surrogate was wrong."""
SCALE_ONLY = [both_ways([{STEP: 2.0}])]
AFTER_MISS = [[{STEP: 2**-0.25}, {STEP: 0.5}, {STEP: 2.0}]]
FOR_MINIBATCHES = "adapted to the noise of minibatches"


def search(subject: Subject, plan: Plan) -> Result:
    """Return the values that need the fewest rounds."""
    if subject.facts.stochastic and plan.place is Place.SURROGATE:
        return _by_exact_gradients(subject, may_draw=False)
    found = _by_own_gradients(subject)
    if isinstance(found, Candidate) or plan.fallback is None:
        return found
    found = _by_exact_gradients(subject, may_draw=True)
    if isinstance(found, NoValues):
        return found
    return replace(found, remark="these trials were too short to tell, so the quadratic model decided")


def _by_own_gradients(subject: Subject) -> Result:
    """Search with the estimator of the run."""
    method, facts = subject.method, subject.facts
    testbed = _fitted(subject)
    if testbed is None:
        return NoValues.AT_OPTIMUM
    best = _best(testbed)
    if best is None:
        return NoValues.DIVERGED
    found = _candidate(testbed, best)
    if method.floor:
        return found
    reach = best.rounds / best.scorer.horizon
    if not facts.stochastic:
        return replace(found, is_rough=bool(reach > c.RELIABLE_FORECAST))

    passes = best.scorer.horizon * local_steps_of(replace(method, **found.numbers)) * facts.batch / facts.samples
    has_stale_table = facts.estimator == "saga" and passes < TELLING_PASSES
    if reach > TELLING_FORECAST or (has_stale_table and reach > 1):
        return NoValues.TOO_SHORT
    found = replace(found, is_rough=bool(reach > PRINTED_FORECAST))
    if testbed.has_all_samples(testbed.problem):
        return _with_safe_step(found, method, facts, testbed.real_trials())
    return found


def _by_exact_gradients(subject: Subject, may_draw: bool) -> Result:
    """Search with exact gradients in place of minibatches. `may_draw` says whether a last trial may draw some."""
    setup, facts = subject.setup, subject.facts
    exact = replace(setup, oracle=Oracle(setup.problem, Full(), setup.oracle.agents))
    testbed = _fitted(replace(subject, setup=exact, facts=replace(facts, estimator="full", batch=1)))
    if testbed is None:
        return NoValues.AT_OPTIMUM
    best = _best(testbed)
    if best is None:
        return NoValues.DIVERGED
    found = _candidate(testbed, best)
    has_all_samples = testbed.has_all_samples(testbed.problem)
    noise = facts.L_max
    if has_all_samples:
        noise = min(noise, surrogate.sample_curvature(testbed.problem, testbed.optimum))
    found = _with_noise(found, replace(subject.method, **found.numbers), facts, noise)
    if has_all_samples and may_draw:
        return _with_safe_step(found, subject.method, facts, testbed.real_trials(setup.oracle.estimator))
    return found


def _fitted(subject: Subject) -> Testbed | None:
    return Testbed.fit(subject, as_sent(subject.method, subject.facts.d), Budget(seconds(subject.facts.agents)))


def _candidate(testbed: Testbed, best: Best) -> Candidate:
    found = testbed.candidate(best.method_at(best.scale), best.rounds)
    if best.is_tried:
        return found
    return replace(found, derivation=WITH_MARGIN)


def _best(testbed: Testbed) -> Best | None:
    """Run the phases of the search. Return None if nothing converges."""
    method, facts = testbed.subject.method, testbed.subject.facts
    trials = testbed.model
    if facts.stochastic:
        trials = testbed.sampled_trials(every=1)
    space = Space(testbed.formulas(method), max_reference_step(as_sent(method, facts.d), facts.d))
    trials.measure_price(space.method_at(space.origin))
    if trials.round_price == math.inf:  # Not even the first round runs.
        return None
    min_rounds = MIN_BUDGET_ROUNDS[facts.agents > c.FEW_AGENTS]
    trials.budget.raise_to(trials.budget.spent + min_rounds * trials.round_price)
    if method.floor:
        return _best_with_floor(testbed, space, trials)
    return _best_exact(testbed, space, trials)


def _best_exact(testbed: Testbed, space: Space, trials: Trials) -> Best | None:
    """Search for a method that converges to the optimum."""
    budget = trials.budget
    bound = None
    if trials.sampled:
        without_noise = replace(testbed.model, compressor=testbed.model.compressor and PLAIN)
        without_noise.measure_price(space.method_at(space.origin))
        bound = ShortTrials(space, without_noise, c.SHORT_HORIZON // 2)
    budget.allow(SEARCH_SHARE[trials.sampled])
    scorer = ShortTrials(space, trials, _first_horizon(space, trials, c.SHORT_HORIZON), bound=bound)
    best = _with_longer_trials(scorer, scorer.improve(_starts(space), SCALE_ONLY))
    if best is None:
        return None
    budget.allow(CONFIRM_SHARE[trials.sampled])
    best = _confirmed(best)
    budget.allow(1.0)
    if best is None:
        return None
    best = best.with_scale(checks.scale_for_noise(best), best.rounds)
    flow = checks.flow_time(best)
    real = testbed.real_trials()
    if trials.on_surrogate and real.measures_target:
        best = _on_problem(best, real)
    if best is None:
        return None
    return best.with_scale(checks.scale_for_graph(best, flow), best.rounds)


def _best_with_floor(testbed: Testbed, space: Space, trials: Trials) -> Best | None:
    """Search for a method with an error floor, which appears too late to be extrapolated."""
    trials.budget.allow(FLOOR_SEARCH_SHARE)
    scorer = ShortTrials(space, trials, _first_horizon(space, trials, 2 * c.SHORT_HORIZON), extrapolate=False)
    best = scorer.improve(_starts(space), _all_directions(space))
    trials.budget.allow(1.0)
    if best is None or (trials.sampled and best.rounds < scorer.horizon):  # It has reached the target on the problem.
        return best
    real = testbed.real_trials()
    method = best.method_at(best.scale)
    real.measure_price(method)
    # The floor can be measured on the real problem only if the approximate optimum is well below the target.
    is_accurate = real.measures_target and next(real.run(method, 0, start=real.optimum)).error < 0.3 * real.level
    floor_trials = real
    if real.affordable < 1.5 * c.SHORT_HORIZON or not is_accurate:
        floor_trials = testbed.model
        floor_trials.measure_price(method)
    max_rounds = testbed.subject.setup.rounds or 10 * c.MAX_HORIZON
    best = best.with_scale(*error_floor.balance(best, floor_trials, testbed.model, max_rounds))
    if best.rounds < max_rounds and real.measures_target:
        checked = _on_problem(best, real)
        if checked is not None and checked.rounds <= checked.scorer.horizon:
            return checked
    return best


def _first_horizon(space: Space, trials: Trials, longest: int) -> int:
    horizon = min(max(trials.affordable / 10, 1.5 * c.WARM_UP), longest)
    # A compression reference needs about 1 / reference_step rounds to follow the model.
    return int(max(horizon, min(15 / space.max_reference_step, trials.affordable / 6)))


def _starts(space: Space) -> Iterator[Values]:
    """Yield the points to start from. The formulas assume a flat loss, so compressed runs first try the full mixing."""
    if space.is_compressed:
        facts = space.formulas.facts
        usual, uncompressed = space.method.tuned(facts), replace(space.method, compressor=PLAIN).tuned(facts)
        mixing = [name for name in space.fields if name != REFERENCE]
        yield space.origin | {name: getattr(uncompressed, name) / getattr(usual, name) for name in mixing}
    yield from space.steps_back(space.origin)


def _all_directions(space: Space) -> Directions:
    """Each key moves alone. The best values lie along the stability limit, so each also moves with a larger scale."""
    scale = [{STEP: 0.5}]
    fields = [{name: 2.0} for name in space.fields]
    coarse = both_ways(scale + fields) + [{STEP: 2.0, **move} for move in both_ways(fields)]
    fine = both_ways(scale, 1 / 2) + both_ways(scale, 1 / 4) + both_ways(fields, 1 / 2)
    fine += [{STEP: 2**0.25, **move} for move in both_ways(fields, 1 / 2)]
    return [coarse, fine]


def _with_longer_trials(scorer: ShortTrials, first: Best | None) -> Best | None:
    """Move all keys, with longer trials if the budget allows: with large step sizes x̄ starts fast and may slow down."""
    space, trials = scorer.space, scorer.trials
    if first is None:
        horizon = min(c.LONG_HORIZON, trials.affordable // 4)
        return replace(scorer, horizon=horizon).improve(space.steps_back(space.origin), _all_directions(space))
    candidates = 12 if space.fields else 6
    if first.rounds > c.RELIABLE_FORECAST * scorer.horizon:
        candidates = 7
    longest = c.LONG_HORIZON
    if trials.metric and first.rounds < c.MAX_HORIZON:
        longest = c.MAX_HORIZON
    horizon = min(trials.affordable // candidates, longest)
    if horizon > 1.5 * scorer.horizon and c.HOLD * first.rounds + c.WARM_UP > scorer.horizon:
        scorer = replace(scorer, horizon=horizon)
    return scorer.improve_on(first, _all_directions(space))


def _confirmed(best: Best) -> Best | None:
    """Run the best point for the predicted rounds with another seed, and move the scale if it is much slower.

    A forecast is too optimistic if a slowly decaying part of the error was still small in the short trials.
    """
    scorer = best.scorer
    affordable = scorer.trials.affordable / (1.5 if scorer.space.is_compressed else 2.5)
    horizon = min(max(2 * best.rounds, c.SHORT_HORIZON), affordable)
    if horizon < min(scorer.horizon, best.rounds):
        return best
    scorer = replace(scorer, horizon=int(horizon), seed=2, min_rounds=best.rounds)
    checked = scorer.improve_on(best, [])
    if checked is None or not checked.is_tried:
        return checked
    if checked.rounds < FORECAST_MISS * best.rounds:  # Large step sizes start slowly, and may have lost too early.
        return scorer.improve([checked.point], [[{STEP: 2**0.5}]])
    moved = scorer.improve([checked.point], AFTER_MISS) or checked
    if moved.rounds <= horizon:
        return moved
    return replace(moved, rounds=checked.rounds)  # Its forecast is as doubtful as the first.


def _on_problem(best: Best, real: Trials) -> Best | None:
    """Search on with trials that run until the target on the real problem, if the budget allows.

    A loss may be steeper at the start than at the optimum, where the surrogate is fitted.
    """
    real.measure_price(best.method_at(best.scale))
    if real.affordable < 3 * best.rounds:
        return best
    horizon = int(min(3 * best.rounds + c.SHORT_HORIZON, real.affordable / 2.3))
    scorer = replace(best.scorer, trials=real, horizon=horizon, extrapolate=False)
    checked = scorer.improve_on(best, [])
    if checked is None or not checked.is_tried:
        return checked
    coarse, fine = _all_directions(scorer.space)
    if checked.rounds < SURROGATE_MISS * best.rounds:
        return scorer.improve([checked.point], [fine])
    if checked.rounds > horizon:  # All scales that are too large may end in cycles with similar rounds.
        coarse = [{STEP: 1 / divisor} for divisor in (2, 4, 8)]
    return scorer.improve([checked.point], [coarse, fine])


def _with_noise(found: Candidate, tuned: Method, facts: Facts, sample_smoothness: float) -> Candidate:
    """Shorten a step size that suits exact gradients, so that minibatches keep it stable.

    The smoothness of a batch is about that of the loss plus that of a sample over the batch size. Momentum lengthens the steps.
    """
    assert found.expected is not None
    numbers = dict(found.numbers)
    slowdown = 1.0
    if "step_size" in numbers:
        noise = sample_smoothness * max(0.0, 1 / facts.batch - 1 / facts.samples)
        momentum = min(getattr(tuned, "momentum", 0.0), 0.99)
        slowdown += noise * tuned.step_size / (1 - momentum)
        numbers["step_size"] /= slowdown
    renewal = 0.0
    if facts.estimator == "saga":  # Each pass over its table lowers the error by a factor of e at most.
        renewal = c.DIGITS * math.log(10) * facts.samples / (local_steps_of(tuned) * facts.batch)
    return Candidate(numbers, max(found.expected * slowdown, renewal), is_rough=True, derivation=FOR_MINIBATCHES)


def _with_safe_step(found: Candidate, method: Method, facts: Facts, trials: Trials) -> Candidate:
    """Shorten a step size that is near the limit of `sampling_noise`."""
    assert found.expected is not None
    if "step_size" not in found.numbers:
        return found
    tuned = replace(method, **found.numbers)
    step_size = sampling_noise.safe_step_size(tuned, facts, trials, STABILITY_SHARE * seconds(facts.agents))
    if step_size == tuned.step_size:
        return found
    expected = found.expected * tuned.step_size / step_size
    return Candidate(found.numbers | {"step_size": step_size}, expected, is_rough=True, derivation=FOR_MINIBATCHES)
