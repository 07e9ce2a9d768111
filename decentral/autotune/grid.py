"""`Strategy.GRID`: `long_trials` on the problem if that is cheap and needs no other rank's samples, or else on the surrogate."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from decentral.algorithms.base import is_auto
from decentral.autotune import constants as c
from decentral.autotune.candidate import NoValues, Result
from decentral.autotune.formulas import Formulas
from decentral.autotune.long_trials import STALLED, LongTrials
from decentral.autotune.plan import Goal, Place, Plan, levels_of, seconds, tuned_steps
from decentral.autotune.space import Space
from decentral.autotune.testbed import PRINTED_FORECAST, Subject, Testbed, as_sent, max_reference_step
from decentral.autotune.trial import Budget, Trials

TRIAL_PASSES = 30
"""Long trials with variance reduction run on so few samples that they pass over them this often."""
LONG_SECONDS = 10.0
"""The most seconds of a search by long trials. Beyond that its trials get shorter, or move to the surrogate."""
LEAST_HORIZON = 150
"""The fewest rounds of a long trial that show an instability."""


def search(subject: Subject, plan: Plan) -> Result:
    """Return the best values for the goal of the plan, or of its fallback if rounds on the problem are too costly."""
    facts = subject.facts
    if plan.goal is not Goal.ROUNDS:
        subject = replace(subject, target=_target_above_floor(subject.target, plan.goal, facts.mu))
    testbed = Testbed.fit(subject, as_sent(subject.method, facts.d), Budget(seconds(facts.agents)))
    if testbed is None:
        return NoValues.AT_OPTIMUM
    testbed.model.budget.raise_to(100 * LONG_SECONDS)  # This search counts rounds, so that no method gets fewer.
    real = _real_trials(testbed, plan)
    least_rounds: float = LEAST_HORIZON
    if not facts.stochastic:
        least_rounds = min(plan.rounds, _affordable(subject, plan, testbed.model)) / 2
    if plan.fallback is None or _affordable(subject, plan, real) >= least_rounds:
        return _best(testbed, plan, real)
    if plan.uncompressed is not None:  # The surrogate has too few flat directions to show the instability.
        return NoValues.TOO_SHORT
    found = _best(testbed, plan.fallback, real)
    if isinstance(found, NoValues):
        return found
    return replace(found, remark=f"rounds on the problem were too costly, so it used {plan.fallback.summary}")


def _real_trials(testbed: Testbed, plan: Plan) -> Trials:
    facts = testbed.subject.facts
    if not facts.stochastic:
        return testbed.real_trials()
    if plan.place is Place.SURROGATE:
        return testbed.model
    every = 1
    if plan.goal is Goal.ROUNDS:
        drawn = plan.rounds * tuned_steps(testbed.subject.method, facts) * facts.batch
        every = max(1, int(TRIAL_PASSES * facts.samples / drawn))
    return testbed.sampled_trials(every)


def _affordable(subject: Subject, plan: Plan, trials: Trials) -> int:
    """Return the rounds of a trial within the budget."""
    space = Space(Formulas(subject.method, subject.facts))
    trials.measure_price(space.method_at(space.origin))
    return trials.horizon_within(LONG_SECONDS / plan.trials, c.LONG_POINTS)


def _best(testbed: Testbed, plan: Plan, real: Trials) -> Result:
    """Run the long trials of a plan."""
    subject = testbed.subject
    method, facts = subject.method, subject.facts
    usual = Formulas(method, facts).tuned()
    if plan.goal is None:
        return testbed.candidate(usual, None)
    trials = real
    max_scale = math.inf
    derivation = ""
    if plan.place is Place.SURROGATE:
        trials = testbed.model
        if facts.stochastic:  # The surrogate has no sampling noise, which limits the step size.
            max_scale = 1.0
            derivation = "which have exact gradients in place of minibatches"
    horizon = min(max(_affordable(subject, plan, trials), LEAST_HORIZON), plan.rounds)
    if plan.goal is Goal.STABILITY:
        horizon = min(horizon, c.STABILITY_HORIZON)
        if is_auto(method, "step_size"):
            method = replace(method, step_size=usual.step_size)
    space = Space(testbed.formulas(method), max_reference_step(method, facts.d))
    long = LongTrials(space, trials, plan.goal, max_scale)
    best = long.best(horizon)
    if best is None or long.errors[max(long.errors)] >= 1:
        return NoValues.DIVERGED
    point, cost = best
    if plan.uncompressed is not None and cost > horizon:
        return NoValues.TOO_SHORT

    rounds = None
    if plan.goal is Goal.ROUNDS and cost < 0.1 / STALLED:
        rounds = cost
    if plan.goal is Goal.FINAL_ERROR:
        rounds = cost
        if cost > horizon:  # The best constant step size for T rounds is about log(T) / T.
            rounds = subject.setup.rounds or 0
            point = long.slowed(point, (horizon / rounds) ** 0.75)
            derivation = "shortened for the length of the run"
    has_all_noise = not facts.stochastic or (trials.sampled and testbed.has_all_samples(trials.oracle.problem))
    is_rough = cost > PRINTED_FORECAST * horizon or not has_all_noise
    return replace(testbed.candidate(space.method_at(point), rounds, is_rough), derivation=derivation)


def _target_above_floor(target: Mapping[str, float], goal: Goal | None, mu: float) -> Mapping[str, float]:
    """Return the target of trials that may end at an error floor. ‖∇F‖² ≤ 2με implies a gap of at most ε."""
    if goal is Goal.FINAL_ERROR and levels_of(target).keys() == {"grad_norm_sq"}:
        return target
    level = 0.0
    if goal is Goal.FINAL_ERROR and levels_of(target).keys() == {"gap"}:
        level = 2 * mu * min(target.values())
    return {"grad_norm_sq_worst": level or 10**-c.DIGITS}
