"""`Strategy.PATTERN`: a pattern search (`search`) with short trials, whose rounds to the target are forecast (`score`).

A formula knows only L, the largest curvature anywhere. The curvature at the optimum may be far smaller, and the best
multiple of 1/L depends on the method, the graph, the compressor and the data. So the trials run the method's own `round`.

With exact gradients they run on the surrogate, and the result is checked on the problem. The surrogate has no sampling
noise, so with minibatches they run on the problem, and the surrogate bounds their rounds from below. If those trials are
too short to tell, the surrogate decides, and a formula accounts for the noise.
"""

from __future__ import annotations

import math
from dataclasses import replace

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune import checks, error_floor, sampling_noise, surrogate
from decentral.autotune import constants as c
from decentral.autotune.candidate import WITH_MARGIN, Candidate, NoValues, Result
from decentral.autotune.method import Method
from decentral.autotune.plan import TELLING_PASSES, Place, Plan, seconds
from decentral.autotune.search import Search
from decentral.autotune.testbed import PRINTED_FORECAST, Subject, Testbed, as_sent, max_reference_step
from decentral.autotune.trial import Budget, Trials
from decentral.estimators import Full, Oracle

TELLING_FORECAST = 4
"""Trials with minibatches decide only if they reach the target within this multiple of their length."""
MIN_BUDGET_ROUNDS = (300, 1500)
"""The budget is raised to cover at least this many rounds: with up to `FEW_AGENTS` agents, and with more."""
SEARCH_SHARE, CONFIRM_SHARE = (0.6, 0.75), (0.45, 0.9)
"""The shares of the remaining budget for the pattern search and for `confirm_forecast`.

The first of each pair applies on the surrogate. The second applies with stochastic gradients, where no check follows.
"""
FLOOR_SEARCH_SHARE = 0.35
"""The pattern search's share for a method with an error floor: most of the budget goes to measuring the floor."""
STABILITY_SHARE = 0.3
"""A trial of `sampling_noise` may cost this share of the budget of a search."""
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
    if best.rounds == math.inf:
        return NoValues.DIVERGED
    found = _candidate(testbed, best)
    if method.floor:
        return found
    reach = best.rounds / best.horizon
    if not facts.stochastic:
        return replace(found, is_rough=bool(reach > c.RELIABLE_FORECAST))

    passes = best.horizon * local_steps_of(replace(method, **found.numbers)) * facts.batch / facts.samples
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
    if best.rounds == math.inf:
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


def _candidate(testbed: Testbed, best: Search) -> Candidate:
    found = testbed.candidate(best.tuned(best.scale, best.factors), best.rounds)
    if found.numbers in best.tried:
        return found
    return replace(found, derivation=WITH_MARGIN)


def _best(testbed: Testbed) -> Search:
    """Return the finished search. Its rounds are infinite if nothing has converged."""
    method, facts = testbed.subject.method, testbed.subject.facts
    trials = testbed.model
    if facts.stochastic:
        trials = testbed.sampled_trials(every=1)
    best = Search(testbed.formulas(method), trials, max_reference_step(as_sent(method, facts.d), facts.d))
    if trials.round_price == math.inf:  # Not even the first round runs.
        return best
    min_rounds = MIN_BUDGET_ROUNDS[facts.agents > c.FEW_AGENTS]
    trials.budget.raise_to(trials.budget.spent + min_rounds * trials.round_price)
    if method.floor:
        _search_with_floor(
            best, testbed.model, testbed.real_trials(), testbed.subject.setup.rounds or 10 * c.MAX_HORIZON
        )
        return best
    if facts.stochastic:
        best.bound_by(testbed.model)
    _search_exact(best, testbed.real_trials())
    return best


def _search_exact(search: Search, real: Trials) -> None:
    """Run the phases of the search for a method that converges to the optimum."""
    trials, budget = search.trials, search.trials.budget
    budget.allow(SEARCH_SHARE[not trials.on_surrogate])
    search.start()
    search.extend_horizon()
    if search.rounds == math.inf:
        return
    search.poll_fields()
    budget.allow(CONFIRM_SHARE[not trials.on_surrogate])
    search.confirm_forecast()
    budget.allow(1.0)
    search.take(checks.scale_for_noise(search), search.rounds)
    if search.rounds == math.inf:
        return
    flow = checks.flow_time(search)
    if trials.on_surrogate and real.measures_target:
        search.use(real)
        search.check_on_problem(real)
    search.take(checks.scale_for_graph(search, flow), search.rounds)


def _search_with_floor(search: Search, model: Trials, real: Trials, max_rounds: int) -> None:
    """Run the phases of the search for a method with an error floor, whose run has `max_rounds` rounds."""
    model.budget.allow(FLOOR_SEARCH_SHARE)
    search.start()
    if search.rounds == math.inf:
        return
    search.poll_fields()
    model.budget.allow(1.0)
    if search.trials.sampled and search.rounds < search.horizon:  # it has reached the target on the real problem
        return
    search.use(real)
    # The floor can be measured on the real problem only if the approximate optimum is well below the target.
    method = search.tuned(search.scale, search.factors)
    accurate = real.measures_target and next(real.run(method, 0, start=real.optimum)).error < 0.3 * real.level
    if real.affordable < 1.5 * c.SHORT_HORIZON or not accurate:
        search.use(model)
    search.take(*error_floor.balance(search, model, max_rounds))
    if search.rounds < max_rounds and real.measures_target:
        search.check_on_problem(real)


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
