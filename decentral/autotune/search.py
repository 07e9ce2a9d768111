"""The search for a smooth problem whose L is known. Rank 0 runs it, so its result does not depend on the ranks.

If the budget pays for enough rounds, the trials run on the problem. Otherwise they run on the `surrogate`, and go on
from its best values on the problem only if a few complete runs are affordable there.
"""

import math
from dataclasses import replace

import numpy as np

from decentral.algorithms.amplifiers import STEP, is_strong
from decentral.algorithms.base import PLAIN, compressor_of, is_auto, local_steps_of
from decentral.algorithms.facts import Facts
from decentral.algorithms.run_length import UNLIMITED
from decentral.autotune import moves, prices, surrogate
from decentral.autotune.candidate import Candidate, NoValues, Result, varied_keys
from decentral.autotune.constants import DIGITS
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.horizons import Winner, best_point
from decentral.autotune.meter import Meter, needs_optimum
from decentral.autotune.method import Method
from decentral.autotune.plan import Place, Plan
from decentral.autotune.prices import Budget
from decentral.autotune.scorer import Trials
from decentral.autotune.space import Space, is_compressed, is_nearly_exact, max_reference_step
from decentral.autotune.testbed import Subject, Testbed, for_any_width
from decentral.neighborhood import InProcess
from decentral.problems.reference import optimum

CHECKING_RUNS = 6
"""The values of the surrogate are checked on the problem if the budget pays for so many complete runs there."""
SURROGATE_SHARES, FEW_AGENTS = (1 / 6, 0.6), 8
"""The share of the budget on the surrogate. It grows from the first to the second as the root of the agents, beyond a few."""
MOST_OVERTIME = 2.0
"""The most further budgets of a run with rounds = "auto" whose first trials do not reach the target."""
FEWEST_ROUNDS = 300
"""A budget that pays for fewer rounds shows nothing."""
SPREAD_WEIGHT = 0.6
"""See `_spread_weight`. DIGing on a long ring gets too long a step with less, and too short a one with more."""
SPARSE_STEP = 0.7
"""With a biased sparsifier, LEAD and CEDAS get this share of the step size that suits uncompressed messages."""
FLOOR_MARGIN = 0.7
"""On the surrogate, a method with an error floor aims at this share of its target."""


@np.errstate(all="ignore")
def search(subject: Subject, plan: Plan) -> Result:
    """Return values for the keys on "auto", or the reason why the trials have found none."""
    method = subject.method
    if plan.holds_step and is_auto(method, STEP):
        method = replace(method, step_size=Formulas(method, subject.facts).tuned().step_size)
    testbed = Testbed.fit(subject, _on_surrogate_as(method, subject.facts, plan))
    if testbed is None:
        return NoValues.AT_OPTIMUM
    if plan.place is Place.PROBLEM:
        found = _on_problem(testbed, method, plan)
        is_complete = isinstance(found, Candidate) and not found.is_rough
        if is_complete or not _has_slow_reference(method, subject.facts, plan):
            return found
    found = _on_surrogate(testbed, method, plan)
    if isinstance(found, NoValues) or not plan.may_check:
        return found
    assert found.rounds is not None
    round_price = prices.on_problem(subject.setup, subject.facts).round
    if CHECKING_RUNS * found.rounds * round_price > plan.seconds:
        return found
    return _on_problem(testbed, method, plan, found)


def _on_problem(testbed: Testbed, method: Method, plan: Plan, earlier: Candidate | None = None) -> Result:
    """Search with the run's losses, estimator and compressor. The surrogate only gives the scale of the starts."""
    subject = testbed.subject
    setup, facts = subject.setup, subject.facts
    problem = subject.losses(np.arange(facts.agents), 1)
    hood = InProcess(setup.graph, setup.weights)
    meter = Meter(problem, subject.target, facts.L, spread_weight=_spread_weight(plan), start=subject.start)
    if needs_optimum(subject.target):
        meter = replace(meter, optimum=optimum(problem, hood)[0])
    price = prices.on_problem(setup, facts)
    trials = Trials(meter, hood, setup.oracle.estimator, price, Budget(plan.seconds), None, setup.interventions)
    space = Space(Formulas(method, testbed.facts, facts), plan.keys, max_reference_step(method, facts.d))
    formulas = space.point_of(open_values(method, Formulas(method, facts).tuned()))
    starts = moves.starts(space)
    least_horizon = 0.0
    if earlier is not None:
        starts = [space.point_of(earlier.numbers)]
        least_horizon = 1.5 * (earlier.rounds or 0.0)
    if formulas[STEP] < 0.5:  # The losses are far steeper at the start than near the optimum.
        starts.append(formulas)
    winner = best_point(space, trials, starts, plan.rounds, least_horizon, is_convex=setup.problem.convex)
    if winner is None:
        return NoValues.DIVERGED
    found = _candidate(subject, plan, space, winner, trials, Place.PROBLEM)
    if earlier is None:
        return found
    return replace(found, varied=(*earlier.varied, *found.varied))


def _spread_weight(plan: Plan) -> float:
    """Return how much the agents' disagreement counts in the error of an unfinished trial.

    At a floor, the target alone counts, but under noise each of its metrics would favor another step size. In an exact
    run, the disagreement that a long step leaves slows the mean model down later.
    """
    if plan.has_noise_floor:
        return 1.0
    return 0.0 if plan.rounds else SPREAD_WEIGHT


def _has_slow_reference(method: Method, facts: Facts, plan: Plan) -> bool:
    """Whether an instability may take so long to show that only a trial which has reached the target counts."""
    return method.needs_slow_reference(facts) and not plan.rounds


def _on_surrogate_as(method: Method, facts: Facts, plan: Plan) -> Method:
    """Return the method without its compressor if the surrogate would not show its effect."""
    if _has_slow_reference(method, facts, plan) or is_nearly_exact(method, facts.d):
        return replace(method, compressor=PLAIN)
    return method


def _on_surrogate(testbed: Testbed, method: Method, plan: Plan) -> Result:
    """Search with exact gradients of the surrogate, and allow for what it does not show."""
    subject = testbed.subject
    facts = subject.facts
    tried = _on_surrogate_as(method, facts, plan)
    holds_step = facts.stochastic and is_strong(tried, facts.d)
    if holds_step and is_auto(tried, STEP):  # A step that is shortened afterwards would damp too little.
        tried = replace(tried, step_size=Formulas(tried, testbed.facts).tuned().step_size)
    found = _with_exact_gradients(subject, tried, plan, testbed)
    if isinstance(found, NoValues):
        return found
    if facts.stochastic and not plan.holds_step:
        found = _with_noise(found, subject, testbed, shortens_step=is_auto(tried, STEP))
    if _has_slow_reference(method, facts, plan):
        return _for_sparsifier(found, subject, method)
    return found


def _with_exact_gradients(subject: Subject, method: Method, plan: Plan, testbed: Testbed) -> Result:
    setup, model = subject.setup, testbed.model
    facts = replace(testbed.facts, estimator="full", batch=1)
    target = subject.target
    if method.floor:  # The surrogate shows only a part of the heterogeneity, from which the floor comes.
        target = {name: FLOOR_MARGIN * model.captured * level for name, level in target.items()}
    meter = Meter(model, target, facts.L, model.optimum, _spread_weight(plan))
    price = prices.on_surrogate(method, facts, model)
    least_share, most_share = SURROGATE_SHARES
    share = least_share * math.sqrt(max(1.0, facts.agents / FEW_AGENTS))
    if is_compressed(method, facts.d):  # It has more keys, and needs more rounds.
        share *= 2
    budget = Budget(plan.seconds * min(share, most_share))
    hood = InProcess(setup.graph, setup.weights)
    trials = Trials(
        meter, hood, None, price, budget, for_any_width(compressor_of(method), facts.d), setup.interventions
    )
    if trials.affordable_rounds < FEWEST_ROUNDS:
        return NoValues.TOO_COSTLY
    formulas = Formulas(method, facts, problem_facts=subject.facts)
    space = Space(formulas, plan.keys, max_reference_step(method, facts.d))
    overtime = 0.0
    if setup.rounds == UNLIMITED:  # On a large graph, short trials favor short steps. This run will take long anyway.
        overtime = plan.seconds * float(np.clip(facts.agents / FEW_AGENTS - 1, 0, MOST_OVERTIME))
    winner = best_point(space, trials, moves.starts(space), plan.rounds, overtime=overtime)
    if winner is None:
        return NoValues.DIVERGED
    return _candidate(subject, plan, space, winner, trials, Place.SURROGATE)


def _candidate(subject: Subject, plan: Plan, space: Space, winner: Winner, trials: Trials, place: Place) -> Candidate:
    numbers = open_values(subject.method, space.method_at(winner.point))
    varied = varied_keys(space.keys, trials.tried)
    if plan.holds_step:
        return Candidate(numbers, place=place.value, varied=varied)
    meter = trials.meter
    rounds = winner.rounds * meter.digits / winner.digits(meter)
    if plan.rounds and not winner.cost.is_finished:
        rounds = plan.rounds
    return Candidate(
        numbers,
        expected=rounds * DIGITS / meter.digits,
        rounds=rounds,
        is_rough=not winner.cost.is_finished,
        place=place.value,
        derivation=winner.derivation,
        varied=varied,
    )


def _with_noise(found: Candidate, subject: Subject, testbed: Testbed, shortens_step: bool) -> Candidate:
    """Shorten a step size that suits exact gradients, so that minibatches keep it stable.

    The smoothness of a batch is about that of the loss plus that of a sample over the batch size. Momentum lengthens the steps.
    """
    assert found.expected is not None and found.rounds is not None
    facts = subject.facts
    tuned = replace(subject.method, **found.numbers)
    numbers = dict(found.numbers)
    slowdown = 1.0
    if shortens_step:
        sample_smoothness = facts.L_max
        if testbed.has_all_samples:
            sample_smoothness = min(facts.L_max, surrogate.sample_curvature(testbed.problem, testbed.optimum))
        noise = sample_smoothness * max(0.0, 1 / facts.batch - 1 / facts.samples)
        momentum = min(getattr(tuned, "momentum", 0.0), 0.99)
        slowdown += noise * tuned.step_size / (1 - momentum)
        numbers[STEP] /= slowdown
    if facts.estimator == "saga":  # Each pass over its table lowers the error by a factor of e at most.
        renewal = DIGITS * math.log(10) * facts.samples / (local_steps_of(tuned) * facts.batch)
        slowdown = max(slowdown, renewal / found.expected)
    return found.slowed(numbers, slowdown, "adapted to the noise of minibatches")


def _for_sparsifier(found: Candidate, subject: Subject, method: Method) -> Candidate:
    """Keep only the step size of uncompressed messages. The surrogate has too few flat directions to show the instability."""
    assert found.expected is not None
    if is_auto(method, STEP):
        method = replace(method, step_size=SPARSE_STEP * found.numbers[STEP])
    tuned = Formulas(method, subject.facts).tuned()
    reference_rounds = DIGITS * math.log(10) / (2 * tuned.reference_step)
    slowdown = max(1 / SPARSE_STEP, reference_rounds / found.expected)
    found = replace(found, varied=tuple(name for name in found.varied if name == STEP))
    return found.slowed(open_values(subject.method, tuned), slowdown, "shortened for the sparsifier")
