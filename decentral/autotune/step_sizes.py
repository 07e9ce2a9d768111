"""The step-size search: run the method on a quadratic surrogate, and take the values that need the fewest rounds.

A formula knows only L, the largest curvature anywhere. The curvature at the optimum may be far smaller, and the best
multiple of 1/L depends on the method, the graph, the compressor and the data. So the search runs the method's own
`round`, which works for any `Algorithm`.

`choose` builds the surrogate (`surrogate`), runs a pattern search on it (`search`, `score`), and checks the result on
the real problem (`checks`). The surrogate has no sampling noise, so with sampled gradients the search runs on the real
problem, and the surrogate bounds the rounds from below. Rank 0 does all of it, so the result does not depend on the
number of ranks. A problem that is too large for that gets the simpler search of `direct`. Strong compression
and `sgd` get that of `long_trials`, and problems without a surrogate that of `nonconvex`.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

import numpy as np

from decentral.algorithms.abilities import exchanges_mean, is_isolated
from decentral.algorithms.base import PLAIN, compressor_of, is_auto
from decentral.algorithms.facts import Facts
from decentral.algorithms.parts import parts_of
from decentral.autotune import checks, error_floor, proximal, surrogate
from decentral.autotune import constants as c
from decentral.autotune.long_trials import STALLED, Goal, LongTrials, is_strong, mixing_field
from decentral.autotune.nonconvex import applies_to, raced
from decentral.autotune.search import Search, biased_gossip
from decentral.autotune.served import Served, ServedOracle
from decentral.autotune.surrogate import Losses, grad_norm_sq
from decentral.autotune.trial import Budget, CountingOracle, Trials, gradient_price
from decentral.estimators import LOCAL
from decentral.loop import Setup
from decentral.metrics.names import WORST
from decentral.neighborhood import InProcess
from decentral.problems import Problem
from decentral.problems.pooled import objective
from decentral.problems.quadratic import Quadratic
from decentral.random import Key, Purpose
from decentral.state import Array

__all__ = ["SINGLE", "choose", "late", "more_careful", "raced", "searched_again", "seconds", "why_not"]

Found = tuple[dict[str, Any], float | None, float | None]

# Aliases that earlier releases exported.
SINGLE = c.FIELDS
late = biased_gossip


def seconds(agents: int) -> float:
    """Return the budget of a search, in the estimated seconds of `trial.price`."""
    return float(c.SEARCH_SECONDS * max(1.0, agents / c.FEW_AGENTS) ** c.BUDGET_EXPONENT)


def why_not(made: Setup, facts: Facts, target: Mapping[str, float]) -> str:
    """Return the reason why no search can predict the rounds of the method, or "". See also `goal_of`.

    `target` maps metrics to the levels at which the run ends.
    """
    method = made.method
    if made.schedule is not None:
        return "the step-size search assumes a constant step size"
    if reason := _why_no_trials(made, facts):
        return reason
    if (method.floor and not _levels(target).keys() & _metrics(method, facts)) or facts.estimator == "sgd":
        return "the method has an error floor"
    return ""


def goal_of(made: Setup, facts: Facts, target: Mapping[str, float]) -> Goal | None:
    """Return the goal of the method's search by long trials, or None if it gets no such search."""
    method = made.method
    if _why_no_trials(made, facts) or made.problem.nonsmooth_term is not None or exceeds_one_rank(made, facts):
        return None
    strong = is_strong(method, facts.d)
    if not why_not(made, facts, target):
        return Goal.ROUNDS if strong and not method.floor else None
    is_free = is_auto(method, "step_size") and made.schedule is None and method.usual_step is None
    is_measured = _levels(target).keys() <= {"grad_norm_sq", "gap"} and not _is_private(made)
    is_noisy = facts.estimator == "sgd" and (made.rounds or 0) >= c.NOISY_ROUNDS
    if is_free and is_measured and is_noisy and not getattr(method, "personalized", False):
        return Goal.FINAL_ERROR
    return Goal.STABILITY if strong and mixing_field(method) else None


def _is_private(made: Setup) -> bool:
    return made.data is not None and made.data.shares is not None


def _why_no_trials(made: Setup, facts: Facts) -> str:
    method = made.method
    if not any(is_auto(method, name) for name in ("step_size", *c.FIELDS)):
        return 'no step size is "auto"'
    if is_isolated(method):
        return "the agents have no common optimum"
    if parts_of(method) > 1:
        return "the step-size search does not support parts"
    if exchanges_mean(method):
        return 'the step-size search does not support exchange = "mean"'
    if math.isnan(facts.L) or applies_to(made.problem):
        return "the losses are not known to be smooth and convex"
    if facts.estimator in LOCAL:
        return "the method has an error floor"
    if method.public:
        return "the method uses public samples, which the step-size search does not support"
    if facts.agents > c.MAX_AGENTS:
        return f"the step-size search supports at most {c.MAX_AGENTS} agents"
    if facts.stochastic and _data_entries(made, facts) > c.MAX_SAMPLED_ENTRIES:
        return "the data set is too large for a step-size search with stochastic gradients"
    if made.problem.nonsmooth_term is not None:
        if method.floor or not is_auto(method, "step_size"):
            return "with a nonsmooth term, only the step size of an exact method is searched"
        if _data_entries(made, facts) > c.MAX_SAMPLED_ENTRIES or (made.data and made.data.shares):
            return "with a nonsmooth term, the search needs a small data set that one rank can read"
    if exceeds_one_rank(made, facts) and (method.floor or not is_auto(method, "step_size")):
        return "on a problem of this size, only the step size of an exact method is searched"
    return ""


def exceeds_one_rank(made: Setup, facts: Facts) -> bool:
    """Return whether `choose` would hold too much on rank 0. The answer does not depend on the number of ranks."""
    problem = made.problem
    if isinstance(problem, Quadratic) and facts.agents * facts.d**2 > c.MAX_SAMPLED_ENTRIES:
        return True
    width = facts.d
    if problem.nonsmooth_term is not None:
        if _data_entries(made, facts) > c.MAX_DATA_ENTRIES:
            return True
    elif made.data is not None and made.data.shares is None:
        width = surrogate.reduced_width(problem, facts)
    return facts.agents * width > c.MAX_MODEL_ENTRIES


def _data_entries(made: Setup, facts: Facts) -> float:
    width = min(facts.d, c.SPARSE_ROW) if surrogate.has_sparse_samples(made.problem) else facts.d
    return facts.agents * facts.samples * width


def searched_again(method: Any, facts: Facts) -> bool:
    """Always False: a failed run gets no second search. For programs written against version 0.1.0."""
    return False


def more_careful(numbers: dict[str, Any], method: Any, d: int, again: int) -> dict[str, Any]:
    """Return smaller values for some of the `numbers` of `choose`, for restart number `again` (1 to 3).

    An empty result means that the default formulas apply. Mixing amplifies compression noise, so it shrinks too.
    """
    factors = {"step_size": c.RESTART_FACTORS[again - 1]}
    omega = compressor_of(method).omega(d)
    if omega is None or omega > c.NEGLIGIBLE_VARIANCE:
        factors |= dict.fromkeys(("mixing_step", "dual_step"), factors["step_size"])
    elif factors["step_size"] and numbers.get("mixing_step", 1.0) > 1:  # it may be unstable with every step size
        factors["mixing_step"] = 1 / numbers["mixing_step"]
    return {name: numbers[name] * factor for name, factor in factors.items() if name in numbers and factor}


@np.errstate(all="ignore")
def choose(
    made: Setup, facts: Facts, losses: Losses, target: Mapping[str, float], second: bool = False
) -> Found | None:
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
    if made.problem.nonsmooth_term is not None:
        return proximal.choose(made, facts, losses(np.arange(facts.agents), 1))
    method: Any = made.method
    goal = goal_of(made, facts, target)
    if goal in (Goal.FINAL_ERROR, Goal.STABILITY):
        target = _target_above_floor(target, goal, facts.mu)
    budget = Budget(seconds(facts.agents))
    if 0 < (compressor_of(method).omega(facts.d) or 0) <= c.NEGLIGIBLE_VARIANCE and not method.floor:
        method = replace(method, compressor=PLAIN)
    agents, problem = np.arange(facts.agents), _reduced(made, facts, losses)
    gradient_at_zero = grad_norm_sq(problem, np.zeros(problem.d))
    if not gradient_at_zero > 0:  # runs start at the optimum
        return None
    model, optimum, f_star = _on_surrogate(replace(made, method=method), facts, problem, target, budget)

    def trials_on(real: Problem) -> Trials:
        kind = ServedOracle if isinstance(real, Served) else CountingOracle
        oracle = kind(real, made.oracle.estimator, agents)
        real_f_star = f_star if real is problem else None
        initial = gradient_at_zero if real_f_star is None else model.initial
        return replace(model, oracle=oracle, initial=initial, f_star=real_f_star, optimum=optimum)

    trials = model
    if facts.stochastic:  # the reduction of sparse data keeps all samples, and has far shorter rows
        trials = trials_on(problem if surrogate.has_sparse_samples(problem) else losses(agents, 1))
    L = _smoothness(made, model)
    surrogate_facts = replace(facts, L=L, L_max=facts.L_max * L / facts.L, mu=min(facts.mu, L))
    surrogate_facts.compression_error = None  # These searches begin at the mixing for uncompressed messages.
    if goal is not None:
        real = trials if facts.stochastic else trials_on(problem)
        return _by_long_trials(made, facts, goal, real, model, surrogate_facts)
    search = Search(method, surrogate_facts, trials, _max_reference_step(method, facts.d))
    if trials.round_price == math.inf:  # not even the first round runs
        return None
    min_rounds = c.MIN_BUDGET_ROUNDS[facts.agents > c.FEW_AGENTS]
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
    search.method = made.method  # with its own compressor
    return _found(method, search.tuned(search.scale, search.factors), search.rounds, model)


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


def _found(method: Any, tuned: Any, rounds: float | None, model: Trials) -> Found:
    numbers = {field.name: getattr(tuned, field.name) for field in fields(method) if is_auto(method, field.name)}
    if rounds is None:
        return numbers, None, None
    expected = min(rounds * c.DIGITS / -math.log10(model.level), 1e9)
    return numbers, expected, rounds if model.metric else None


def _target_above_floor(target: Mapping[str, float], goal: Goal, mu: float) -> Mapping[str, float]:
    """Return the target of trials that may end at an error floor. ‖∇F‖² ≤ 2με implies a gap of at most ε."""
    if goal is Goal.FINAL_ERROR and _levels(target).keys() == {"grad_norm_sq"}:
        return target
    level = 0.0
    if goal is Goal.FINAL_ERROR and _levels(target).keys() == {"gap"}:
        level = 2 * mu * min(target.values())
    return {"grad_norm_sq_worst": level or 10**-c.DIGITS}


def _by_long_trials(
    made: Setup, facts: Facts, goal: Goal, real: Trials, model: Trials, surrogate_facts: Facts
) -> Found | None:
    """Run `long_trials` on the real problem if that is cheap and needs no other rank's samples, or else on the surrogate."""
    method: Any = made.method
    run_rounds = made.rounds or 0
    max_reference_step = _max_reference_step(method, facts.d)
    model.budget.seconds = 100 * c.LONG_SECONDS  # This search counts rounds, so that no method gets fewer.

    def affordable(trials: Trials) -> int:
        Search(method, facts, trials)  # It measures the price of a round.
        return trials.horizon_within(c.LONG_SECONDS / c.LONG_TRIALS, c.LONG_POINTS)

    trials, max_scale = real, math.inf
    least = c.LEAST_HORIZON if facts.stochastic else min(c.FULL_HORIZON, affordable(model)) / 2
    if _is_private(made) or affordable(real) < least:
        trials = model
        if facts.stochastic:  # The surrogate has no sampling noise, which limits the step size.
            max_scale = 1.0
        if goal is Goal.FINAL_ERROR:
            goal = Goal.STABILITY
    horizon = int(np.clip(affordable(trials), c.LEAST_HORIZON, c.FULL_HORIZON))
    if goal is Goal.FINAL_ERROR:
        horizon = min(horizon, run_rounds)
    if goal is Goal.STABILITY:
        horizon = min(horizon, c.STABILITY_HORIZON)
        formulas = method.tuned(facts)
        if not is_strong(method, facts.d):
            return _found(method, formulas, None, model)
        if is_auto(method, "step_size"):
            method = replace(method, step_size=formulas.step_size)
    search = LongTrials(Search(method, surrogate_facts, trials, max_reference_step), goal, max_scale)
    cost, factors, errors = search.best(horizon)
    if cost == math.inf or errors[max(errors)] >= 1:
        return None
    rounds = None
    if goal is Goal.ROUNDS and cost < 0.1 / STALLED:
        rounds = cost
    if goal is Goal.FINAL_ERROR:
        rounds = cost
        if cost > horizon:  # The best constant step size for T rounds is about log(T) / T.
            rounds, factors = run_rounds, search.slowed(factors, (horizon / run_rounds) ** 0.75)
    return _found(made.method, search.tuned(factors), rounds, model)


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
    budget.allow(c.SEARCH_SHARE[not trials.on_surrogate])
    search.start()
    search.extend_horizon()
    if search.rounds == math.inf:
        return
    search.poll_fields()
    budget.allow(c.CONFIRM_SHARE[not trials.on_surrogate])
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
    model.budget.allow(c.FLOOR_SEARCH_SHARE)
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


def _metrics(method: Any, facts: Facts) -> tuple[str, ...]:
    """The metrics that a search can aim at. The gap may be known only on the surrogate, which has no sampling noise."""
    samples_clients = method.floor and getattr(method, "clients", 0)
    return ("grad_norm_sq",) if facts.stochastic or samples_clients else ("grad_norm_sq", "gap")


def _levels(target: Mapping[str, float]) -> dict[str, float]:
    """Rename the worst-agent metrics of a target to those of x̄. If the target has both, keep the lower level."""
    levels = {name: level for name, level in target.items() if name not in WORST.values()}
    return levels | {name: min(target[own], target.get(name, math.inf)) for name, own in WORST.items() if own in target}


def _on_surrogate(
    setup: Setup, facts: Facts, problem: Problem, target: Mapping[str, float], budget: Budget
) -> tuple[Trials, Array, float | None]:
    """Fit the surrogate at the point where the run reaches its target.

    Returns:
        The trials on the surrogate, an approximate minimizer of the problem, and F* or None.
    """
    method: Any = setup.method
    worst = {name for name, own in WORST.items() if own in target}
    target = _levels(target)
    eligible = (name for name in _metrics(method, facts) if method.floor or target.keys() <= {name, "consensus"})
    metric = next((name for name in eligible if name in target), "")
    initial, f_star = grad_norm_sq(problem, np.zeros(problem.d)), None
    bound_only = facts.stochastic and not method.floor and not is_strong(method, facts.d)
    every = math.ceil(gradient_price(problem) / c.BOUND_GRADIENT_SECONDS) if bound_only else 1
    source = surrogate.subsample(problem, every)
    price = gradient_price(source) + c.GRADIENT_OVERHEAD

    tolerance = target[metric] / (100 if method.floor else 1) if metric == "grad_norm_sq" else 0.0
    gradients = int(np.clip(c.LBFGS_SHARE * budget.seconds / price, *c.LBFGS_GRADIENTS))
    path, gradients = surrogate.lbfgs_path(source, facts.L, tolerance, gradients)
    budget.spent += min(gradients * price, c.LBFGS_CHARGE * budget.seconds)
    optimum = path[-1]
    if metric == "gap":
        path, initial, f_star = _until_gap(problem, path, target[metric], facts.mu)

    rank = min(c.DIRECTIONS[-1], problem.d) if bound_only else surrogate.directions(problem.n, problem.d)
    budget.spent += min((c.POWER_ITERATIONS + rank + 2) * price, c.SURROGATE_CHARGE * budget.seconds)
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
