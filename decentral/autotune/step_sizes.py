"""The step-size search: run the method on a quadratic surrogate, and take the values that need the fewest rounds.

A formula knows only L, the largest curvature anywhere. The curvature at the optimum may be far smaller, and the best
multiple of 1/L depends on the method, the graph, the compressor and the data. So the search runs the method's own
`round`, which works for any `Algorithm`.

`choose` builds the surrogate (`surrogate`), runs a pattern search on it (`search`, `score`), and checks the result on
the real problem (`checks`). The surrogate has no sampling noise, so with sampled gradients the search runs on the real
problem, and the surrogate bounds the rounds from below. If those trials are too short to tell, the surrogate decides, and a
formula accounts for the noise. Rank 0 does all of it, so the result does not depend on the number of ranks.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from decentral.algorithms.base import PLAIN, compressor_of, is_auto, local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune import checks, climb, error_floor, sampling_noise, surrogate
from decentral.autotune import constants as c
from decentral.autotune.climb import raced
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.long_trials import STALLED, LongTrials
from decentral.autotune.own_models import Scorer
from decentral.autotune.plan import (
    TELLING_PASSES,
    Goal,
    Place,
    Plan,
    Strategy,
    aimed_metrics,
    is_strong,
    levels_of,
    make_plan,
    seconds,
    tuned_steps,
)
from decentral.autotune.search import Search, biased_gossip, is_nearly_exact
from decentral.autotune.served import Served, ServedOracle
from decentral.autotune.surrogate import Losses, grad_norm_sq
from decentral.autotune.trial import Budget, CountingOracle, Trials, gradient_price
from decentral.estimators import Full, Oracle
from decentral.loop import Setup
from decentral.metrics.names import WORST
from decentral.neighborhood import InProcess
from decentral.problems import Problem
from decentral.problems.pooled import objective
from decentral.random import Key, Purpose
from decentral.state import Array

__all__ = ["SINGLE", "choose", "late", "more_careful", "raced", "searched_again", "seconds", "why_not"]

TELLING_FORECAST = 4
"""Trials with minibatches decide only if they reach the target within this multiple of their length."""
PRINTED_FORECAST = 1.5
"""Their forecast is shown only within this multiple."""
TRIAL_PASSES = 30
"""Long trials with variance reduction run on so few samples that they pass over them this often."""

# Aliases that earlier releases exported.
SINGLE = c.FIELDS
late = biased_gossip
MIN_BUDGET_ROUNDS = (300, 1500)
"""The budget is raised to cover at least this many rounds: with up to `FEW_AGENTS` agents, and with more."""
SEARCH_SHARE, CONFIRM_SHARE = (0.6, 0.75), (0.45, 0.9)
"""The shares of the remaining budget for the pattern search and for `confirm_forecast`.

The first of each pair applies on the surrogate. The second applies with stochastic gradients, where no check follows.
"""
FLOOR_SEARCH_SHARE = 0.35
"""The pattern search's share for a method with an error floor: most of the budget goes to measuring the floor."""
LBFGS_SHARE, LBFGS_GRADIENTS = 0.12, (15, 100)
"""The share of the budget for finding the optimum, and the fewest and most gradients whatever they cost."""
LBFGS_CHARGE, SURROGATE_CHARGE = 1 / 6, 1 / 3
"""The largest shares of the budget that are charged for L-BFGS and for the fit, so that some is left for the search."""
BOUND_GRADIENT_SECONDS = 1e-3
"""If the surrogate only gives a lower bound (stochastic gradients), data are subsampled until a gradient costs this."""
RESTART_FACTORS = (0.5, 0.125, 0.0)
"""Factors of the step size in successive restarts; 0 stands for the formulas, the last resort."""
LONG_SECONDS = 10.0
"""The most seconds of a search by long trials. Beyond that its trials get shorter, or move to the surrogate."""
SPARSE_STEP = 0.7
"""With a biased sparsifier, LEAD and CEDAS get this share of the step size that suits uncompressed messages."""
LEAST_HORIZON = 150
"""The fewest rounds of a long trial that show an instability."""
STABILITY_SHARE = 0.3
"""A trial of `sampling_noise` may cost this share of the budget of a search."""
WITH_MARGIN = "with a margin for what they are too short to show"
FOR_MINIBATCHES = "adapted to the noise of minibatches"
GRADIENT_OVERHEAD = 1.5e-4
"""Seconds of linear algebra around each gradient while the surrogate is built."""


@dataclass(frozen=True)
class Candidate:
    """The step sizes of one attempt. It unpacks to its first three fields.

    Attributes:
        numbers: Values for the fields that are "auto". If it is empty, the default formulas of the method apply.
        expected: The predicted rounds for the error to fall by a factor of 1e10, or None.
        to_target: The predicted rounds to reach the target, or None.
        is_rough: Whether the trials were too short to support these predictions, which then only rank candidates.
        remark: Why the fallback of the plan has decided, or "".
        derivation: How the numbers follow from the trials, or "" if a trial has run them.
    """

    numbers: dict[str, Any]
    expected: float | None = None
    to_target: float | None = None
    is_rough: bool = False
    remark: str = ""
    derivation: str = ""

    def __getitem__(self, index: Any) -> Any:
        return (self.numbers, self.expected, self.to_target)[index]

    def __len__(self) -> int:
        return 3


class Sampled(NamedTuple):
    """A run with minibatches. `may_draw` says whether its plan lets trials draw them."""

    facts: Facts
    estimator: Any
    may_draw: bool


def why_not(made: Setup, facts: Facts, target: Mapping[str, float]) -> str:
    """Return the reason why no search can predict the rounds of the method to this target, or ""."""
    plan = make_plan(made, facts, target)
    if plan.goal is Goal.ROUNDS:
        return ""
    return plan.why


def searched_again(method: Any, facts: Facts) -> bool:
    """Always False: a failed run gets no second search. For programs written against version 0.1.0."""
    return False


def more_careful(numbers: dict[str, Any], method: Any, d: int, again: int) -> dict[str, Any]:
    """Return smaller values for some of the `numbers` of `choose`, for restart number `again` (1 to 3).

    An empty result means that the default formulas apply. Mixing amplifies compression noise, so it shrinks too.
    """
    factors = {"step_size": RESTART_FACTORS[again - 1]}
    omega = compressor_of(method).omega(d)
    if omega is None or omega > c.NEGLIGIBLE_VARIANCE:
        factors |= dict.fromkeys(("mixing_step", "dual_step"), factors["step_size"])
    elif factors["step_size"] and numbers.get("mixing_step", 1.0) > 1:  # it may be unstable with every step size
        factors["mixing_step"] = 1 / numbers["mixing_step"]
    return {name: numbers[name] * factor for name, factor in factors.items() if name in numbers and factor}


@np.errstate(all="ignore")
def choose(
    made: Setup, facts: Facts, losses: Losses, target: Mapping[str, float], second: bool = False
) -> Candidate | None:
    """Search for the step sizes of a method. Call it on rank 0 only.

    Args:
        made: The setup, whose method has fields that are "auto".
        facts: The constants of the problem and the graph.
        losses: Builds the losses of the agents.
        target: The levels of the metrics at which the run ends.
        second: Ignored. It is accepted for programs written against version 0.1.0.

    Returns:
        None if nothing converges. Otherwise the values of the "auto" fields, the predicted rounds for the error to fall
        by a factor of 1e10, and the predicted rounds to the target. The last is None unless the target is ‖∇F‖² or
        F − F*, of x̄ or of the worst agent, with or without consensus. Both are None if trials give no prediction.
    """
    plan = make_plan(made, facts, target)
    if made.problem.nonsmooth_term is not None:
        return _by_climbing(made, facts, losses(np.arange(facts.agents), 1), plan)
    if plan.fallback and plan.fallback.strategy is Strategy.UNCOMPRESSED:
        return _with_slow_reference(made, facts, losses, target, plan)
    if not facts.stochastic or plan.strategy is Strategy.GRID:
        return _by_trials(made, facts, losses, target, plan)
    remark = ""
    if plan.place is not Place.SURROGATE:
        found = _by_trials(made, facts, losses, target, plan)
        if found is not None or plan.fallback is None:
            return found
        plan = plan.fallback
        remark = "these trials were too short to tell, so the quadratic model decided"
    exact = replace(made, oracle=Oracle(made.problem, Full(), made.oracle.agents))
    sampled = Sampled(facts, made.oracle.estimator, may_draw=bool(remark))
    found = _by_trials(exact, replace(facts, estimator="full", batch=1), losses, target, plan, sampled)
    if found is None:
        return None
    return replace(found, remark=remark)


def _with_slow_reference(
    made: Setup, facts: Facts, losses: Losses, target: Mapping[str, float], plan: Plan
) -> Candidate | None:
    """Take the result of long trials only if they have reached the target. Otherwise search only the step size."""
    method: Any = made.method
    plain = replace(made, method=replace(method, compressor=PLAIN))
    uncompressed = choose(plain, replace(facts, compression_error=None), losses, target)
    if uncompressed is None or uncompressed.expected is None:
        return None
    may_reach_target = (uncompressed.to_target or uncompressed.expected) <= plan.rounds
    if may_reach_target and plan.place is Place.ONE_PROCESS:
        found = _by_trials(made, facts, losses, target, plan)
        if found is not None:
            return found
    settled = method
    if is_auto(method, "step_size"):
        settled = replace(method, step_size=SPARSE_STEP * uncompressed.numbers["step_size"])
    tuned = Formulas(settled, facts).tuned()
    reference_rounds = c.DIGITS * math.log(10) / (2 * tuned.reference_step)
    expected = max(uncompressed.expected / SPARSE_STEP, reference_rounds)
    remark = "they could not reach the target, so the formulas for a sparsifier decided"
    numbers = open_values(method, tuned)
    return Candidate(numbers, expected, is_rough=True, remark=remark, derivation="shortened for the sparsifier")


def _by_climbing(made: Setup, facts: Facts, problem: Problem, plan: Plan) -> Candidate | None:
    """Run `climb` in this process, given the losses of all agents."""
    if not plan.keys:
        return None
    hood = InProcess(made.graph, made.weights)
    alone = Setup(made.method, hood, Oracle(problem, made.oracle.estimator, hood.agents))
    return climbed(alone, facts, Scorer(alone, facts, problem, trains_on_all=True), plan)


def climbed(setup: Setup, facts: Facts, scorer: Scorer, plan: Plan) -> Candidate:
    """Return the result of `climb.refine`. COLLECTIVE."""
    numbers, was_tried = climb.refine(setup, facts, scorer, plan)
    if was_tried:
        return Candidate(numbers)
    return Candidate(numbers, derivation=WITH_MARGIN)


def _by_trials(
    made: Setup, facts: Facts, losses: Losses, target: Mapping[str, float], plan: Plan, sampled: Sampled | None = None
) -> Candidate | None:
    """Fit the surrogate and search. `sampled` describes a run with minibatches, if exact gradients stand in."""
    method: Any = made.method
    goal = plan.goal
    if goal in (Goal.FINAL_ERROR, Goal.STABILITY):
        target = _target_above_floor(target, goal, facts.mu)
    budget = Budget(seconds(facts.agents))
    as_sent = _as_sent(method, facts.d)
    agents, problem = np.arange(facts.agents), _reduced(made, facts, losses)
    gradient_at_zero = grad_norm_sq(problem, np.zeros(problem.d))
    if not gradient_at_zero > 0:  # runs start at the optimum
        return None
    model, optimum, f_star = _on_surrogate(replace(made, method=as_sent), facts, problem, target, budget)

    def trials_on(real: Problem, estimator: Any = made.oracle.estimator) -> Trials:
        kind = ServedOracle if isinstance(real, Served) else CountingOracle
        oracle = kind(real, estimator, agents)
        real_f_star = f_star if real is problem else None
        initial = gradient_at_zero if real_f_star is None else model.initial
        return replace(model, oracle=oracle, initial=initial, f_star=real_f_star, optimum=optimum)

    trials = model
    if facts.stochastic and plan.place is not Place.SURROGATE:
        trials = trials_on(_sampled_problem(method, facts, plan, losses, problem))
    L = _smoothness(made, model)
    surrogate_facts = replace(facts, L=L, L_max=facts.L_max * L / facts.L, mu=min(facts.mu, L))
    surrogate_facts.compression_error = None  # These searches begin at the mixing for uncompressed messages.
    if plan.strategy is Strategy.GRID:
        real = trials if facts.stochastic else trials_on(problem)
        return _by_long_trials(made, facts, plan, real, model, surrogate_facts)
    search = Search(method, surrogate_facts, trials, _max_reference_step(as_sent, facts.d))
    if trials.round_price == math.inf:  # not even the first round runs
        return None
    min_rounds = MIN_BUDGET_ROUNDS[facts.agents > c.FEW_AGENTS]
    budget.seconds = max(budget.seconds, budget.spent + min_rounds * trials.round_price)
    if method.floor:
        _search_with_floor(search, model, trials_on(problem), made.rounds or 10 * c.MAX_HORIZON)
    else:
        if facts.stochastic:
            bound = Search(method, surrogate_facts, replace(model, compressor=model.compressor and PLAIN))
            bound.reset(c.SHORT_HORIZON / 2)
            search.bound = bound
        _search_exact(search, trials_on(problem))
    if search.rounds == math.inf:
        return None
    found = _found(method, search.tuned(search.scale, search.factors), search.rounds, model)
    if found.numbers not in search.tried:
        found = replace(found, derivation=WITH_MARGIN)
    has_all_samples = problem.sizes.mean() > 0.9 * facts.samples  # A subsample may lack the steepest ones.
    if sampled is not None:
        noise = sampled.facts.L_max
        if has_all_samples:
            noise = min(noise, surrogate.sample_curvature(problem, optimum))
        found = _with_noise(found, replace(method, **found.numbers), sampled.facts, noise)
        if has_all_samples and sampled.may_draw:
            return _with_safe_step(found, method, sampled.facts, trials_on(problem, sampled.estimator))
        return found
    told = _if_telling(found, search)
    if told and has_all_samples and facts.stochastic and not method.floor:
        return _with_safe_step(told, method, facts, trials_on(problem))
    return told


def _as_sent(method: Any, d: int) -> Any:
    """Return the method with the compressor that its trials use. Its formulas and limits remain those of its own."""
    if is_nearly_exact(method, d):
        return replace(method, compressor=PLAIN)
    return method


def _if_telling(found: Candidate, search: Search) -> Candidate | None:
    """Return None if trials with minibatches were too short to decide. Otherwise note whether their forecast is rough."""
    facts = search.facts
    reach = search.rounds / search.horizon
    if not facts.stochastic or search.method.floor:
        return replace(found, is_rough=bool(reach > c.RELIABLE_FORECAST and not search.method.floor))
    steps = local_steps_of(replace(search.method, **found.numbers))
    has_stale_table = (
        facts.estimator == "saga" and search.horizon * steps * facts.batch / facts.samples < TELLING_PASSES
    )
    if reach > TELLING_FORECAST or (has_stale_table and reach > 1):
        return None
    return replace(found, is_rough=bool(reach > PRINTED_FORECAST))


def _sampled_problem(method: Any, facts: Facts, plan: Plan, losses: Losses, reduced: Problem) -> Any:
    """Return the losses on which trials draw their minibatches."""
    every = 1
    if plan.strategy is Strategy.GRID and plan.goal is Goal.ROUNDS:
        drawn = plan.rounds * tuned_steps(method, facts) * facts.batch
        every = max(1, int(TRIAL_PASSES * facts.samples / drawn))
    if surrogate.has_sparse_samples(reduced):  # That reduction keeps all samples, and has far shorter rows.
        return surrogate.subsample(reduced, every)
    return losses(np.arange(facts.agents), every)


def _with_noise(found: Candidate, tuned: Any, facts: Facts, sample_smoothness: float) -> Candidate:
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


def _with_safe_step(found: Candidate, method: Any, facts: Facts, trials: Trials) -> Candidate:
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


@np.errstate(all="ignore")
def curvature(made: Setup, facts: Facts, losses: Losses, target: Mapping[str, float]) -> tuple[float, float] | None:
    """Return the fields of `surrogate.Curvature`, or None if zero is the optimum. Call it on rank 0 only."""
    problem = _reduced(made, facts, losses)
    if not grad_norm_sq(problem, np.zeros(problem.d)) > 0:
        return None
    # The flat directions show only near the optimum, so L-BFGS gets all its gradients.
    model, _, _ = _on_surrogate(made, facts, problem, target, Budget(math.inf))
    level = float(np.clip(model.level, 1e-20, 0.1))
    mu = -math.log(level) / (2 * model.oracle.flow_time(model.metric, level * model.initial))
    return min(_smoothness(made, model), facts.L), max(mu, facts.mu)


def _smoothness(made: Setup, model: Trials) -> float:
    if made.weights.masses is None:
        return float(model.oracle.L)
    return float((model.oracle.constants()[0] / made.weights.masses).max())


def _found(method: Any, tuned: Any, rounds: float | None, model: Trials, is_rough: bool = False) -> Candidate:
    numbers = open_values(method, tuned)
    if rounds is None:
        return Candidate(numbers)
    expected = min(rounds * c.DIGITS / -math.log10(model.level), 1e9)
    return Candidate(numbers, float(expected), float(rounds) if model.metric else None, bool(is_rough))


def _target_above_floor(target: Mapping[str, float], goal: Goal, mu: float) -> Mapping[str, float]:
    """Return the target of trials that may end at an error floor. ‖∇F‖² ≤ 2με implies a gap of at most ε."""
    if goal is Goal.FINAL_ERROR and levels_of(target).keys() == {"grad_norm_sq"}:
        return target
    level = 0.0
    if goal is Goal.FINAL_ERROR and levels_of(target).keys() == {"gap"}:
        level = 2 * mu * min(target.values())
    return {"grad_norm_sq_worst": level or 10**-c.DIGITS}


def _by_long_trials(
    made: Setup, facts: Facts, plan: Plan, real: Trials, model: Trials, surrogate_facts: Facts
) -> Candidate | None:
    """Run `long_trials` on the real problem if that is cheap and needs no other rank's samples, or else on the surrogate."""
    method: Any = made.method
    run_rounds = made.rounds or 0
    remark = ""
    max_reference_step = _max_reference_step(method, facts.d)
    model.budget.seconds = 100 * LONG_SECONDS  # This search counts rounds, so that no method gets fewer.

    def affordable(trials: Trials) -> int:
        Search(method, facts, trials)  # It measures the price of a round.
        return trials.horizon_within(LONG_SECONDS / plan.trials, c.LONG_POINTS)

    least: float = LEAST_HORIZON
    if not facts.stochastic:
        least = min(plan.rounds, affordable(model)) / 2
    must_reach_target = plan.fallback is not None and plan.fallback.strategy is Strategy.UNCOMPRESSED
    if plan.fallback and affordable(real) < least:
        if must_reach_target:  # The surrogate has too few flat directions to show the instability.
            return None
        plan = plan.fallback
        remark = f"rounds on the problem were too costly, so it used {plan.summary}"
    goal = plan.goal
    if goal is None:
        return replace(_found(method, method.tuned(facts), None, model), remark=remark)
    trials = real
    max_scale = math.inf
    derivation = ""
    if plan.place is Place.SURROGATE:
        trials = model
        if facts.stochastic:  # The surrogate has no sampling noise, which limits the step size.
            max_scale = 1.0
            derivation = "which have exact gradients in place of minibatches"
    horizon = min(max(affordable(trials), LEAST_HORIZON), plan.rounds)
    if goal is Goal.STABILITY:
        horizon = min(horizon, c.STABILITY_HORIZON)
        if is_auto(method, "step_size"):
            method = replace(method, step_size=method.tuned(facts).step_size)
    search = LongTrials(Search(method, surrogate_facts, trials, max_reference_step), goal, max_scale)
    cost, factors, errors = search.best(horizon)
    if cost == math.inf or errors[max(errors)] >= 1 or (must_reach_target and cost > horizon):
        return None
    rounds = None
    if goal is Goal.ROUNDS and cost < 0.1 / STALLED:
        rounds = cost
    if goal is Goal.FINAL_ERROR:
        rounds = cost
        if cost > horizon:  # The best constant step size for T rounds is about log(T) / T.
            rounds, factors = run_rounds, search.slowed(factors, (horizon / run_rounds) ** 0.75)
            derivation = "shortened for the length of the run"
    has_all_noise = trials is real and real.oracle.problem.sizes.mean() > 0.9 * facts.samples
    is_rough = cost > PRINTED_FORECAST * horizon or (facts.stochastic and not has_all_noise)
    return replace(
        _found(made.method, search.tuned(factors), rounds, model, is_rough), remark=remark, derivation=derivation
    )


def _reduced(setup: Setup, facts: Facts, losses: Losses) -> Problem:
    """The losses from which the surrogate is built.

    Samples on other ranks cannot be projected. If they have many features, all are kept, since fewer would raise L.
    """
    if setup.data is None or setup.data.shares is None:
        return surrogate.reduced_problem(losses, setup.problem, facts)
    wide = setup.data.dataset.X.shape[1] > c.MAX_COLUMNS
    every = 1 if wide else math.ceil(facts.agents * facts.samples * facts.d / c.MAX_DATA_ENTRIES)
    return losses(np.arange(facts.agents), every)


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
    checks.confirm_forecast(search)
    budget.allow(1.0)
    checks.shrink_for_noise(search)
    if search.rounds == math.inf:
        return
    flow = checks.flow_time(search)
    if trials.on_surrogate and real.measures_target:
        search.use(real)
        checks.check_on_problem(search)
    checks.shrink_for_graph(search, flow)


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
    error_floor.balance(search, model, max_rounds)
    if search.rounds < max_rounds and real.measures_target:
        search.trials = real
        checks.check_on_problem(search)


def _on_surrogate(
    setup: Setup, facts: Facts, problem: Problem, target: Mapping[str, float], budget: Budget
) -> tuple[Trials, Array, float | None]:
    """Fit the surrogate at the point where the run reaches its target.

    Returns:
        The trials on the surrogate, an approximate minimizer of the problem, and F* or None.
    """
    method: Any = setup.method
    worst = {name for name, own in WORST.items() if own in target}
    target = levels_of(target)
    eligible = (name for name in aimed_metrics(method, facts) if method.floor or target.keys() <= {name, "consensus"})
    metric = next((name for name in eligible if name in target), "")
    initial, f_star = grad_norm_sq(problem, np.zeros(problem.d)), None
    bound_only = facts.stochastic and not method.floor and not is_strong(method, facts.d)
    every = math.ceil(gradient_price(problem) / BOUND_GRADIENT_SECONDS) if bound_only else 1
    source = surrogate.subsample(problem, every)
    price = gradient_price(source) + GRADIENT_OVERHEAD

    tolerance = target[metric] / (100 if method.floor else 1) if metric == "grad_norm_sq" else 0.0
    gradients = int(np.clip(LBFGS_SHARE * budget.seconds / price, *LBFGS_GRADIENTS))
    path, gradients = surrogate.lbfgs_path(source, facts.L, tolerance, gradients)
    budget.spent += min(gradients * price, LBFGS_CHARGE * budget.seconds)
    optimum = path[-1]
    if metric == "gap":
        path, initial, f_star = _until_gap(problem, path, target[metric], facts.mu)

    rank = min(c.DIRECTIONS[-1], problem.d) if bound_only else surrogate.directions(problem.n, problem.d)
    budget.spent += min((c.POWER_ITERATIONS + rank + 2) * price, SURROGATE_CHARGE * budget.seconds)
    width = min(problem.d, c.WIDTH * (4 if problem.n <= c.WIDE_AGENTS else 1))
    uncompressed = bound_only or compressor_of(method).name == "identity"
    model = surrogate.fit(source, path, rank, rank if uncompressed else width)

    level, leak, consensus = 10**-c.DIGITS, 1.0, 0.0
    if metric:
        level, leak = min(target[metric] / initial, 0.97), model.leak / facts.L**2
        if target.get("consensus") and not method.floor:
            consensus = target[metric] / (target["consensus"] * facts.L**2)
    trials = Trials(
        oracle=model,
        hood=InProcess(setup.graph, setup.weights),
        budget=budget,
        metric=metric,
        L=facts.L,
        initial=initial,
        level=level,
        leak=leak,
        optimum=model.optimum,
        compressor=_for_any_width(getattr(method, "compressor", None), facts.d),
        consensus_weight=consensus,
        worst=metric in worst,
    )
    return trials, optimum, f_star


def _until_gap(problem: Problem, path: list[Array], gap: float, mu: float) -> tuple[list[Array], float, float | None]:
    """Cut an L-BFGS path where F − F* reaches `gap`, taking F at its last point as F*.

    Returns:
        The shortened path, F(0) − F*, and F*. The last is None if it may be too inaccurate to measure `gap`.
    """
    terms = objective(problem)

    def loss(k: int) -> float:
        return float(terms.loss_sums(path[k][None])[0]) / problem.n

    least = loss(-1)
    end = bisect.bisect(range(len(path)), False, key=lambda k: loss(k) - least <= gap)
    known = gap > 1e-13 * abs(least) and (end < 0.7 * len(path) or grad_norm_sq(problem, path[-1]) < 0.2 * mu * gap)
    return path[: max(end, 1) + 1], max(loss(0) - least, 1e-300), least if known else None


def _for_any_width(compressor: Any, d: int) -> Any:
    """Make a sparsifier that keeps k of d entries keep that fraction of any length. Return other compressors as they are."""
    if getattr(compressor, "k", None) and hasattr(compressor, "fraction"):
        return replace(compressor, k=None, fraction=compressor.k / d)
    return compressor


def _max_reference_step(method: Any, d: int) -> float:
    """The largest `reference_step` to try.

    Trials may not reveal a value that is too large: if a message has few entries, the instability takes many rounds to show.
    """
    compressor = compressor_of(method)
    if not is_auto(method, "reference_step") or not compressor.relative:
        return math.inf
    return c.REFERENCE_LIMIT * best_reference_step(compressor, d)


def best_reference_step(compressor: Any, d: int) -> float:
    """Return v·C(v) / ‖C(v)‖² on random rows, which is 1/(1 + ω) for an unbiased compressor."""
    key = Key(0, Purpose.TEST, 3, np.arange(max(4, 30_000 // d)))
    v = Key(0, Purpose.TEST, 5, key.ids).normal(d)
    q = compressor.decode(compressor.encode(v, key), d, v.dtype)
    return float(np.vdot(v, q) / np.vdot(q, q))
