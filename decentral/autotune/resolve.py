"""Replace every "auto" of a method by a value: first the compressor, then fields such as local_steps, then the step sizes."""

from __future__ import annotations

import json
import time
from dataclasses import fields, replace
from itertools import islice
from typing import Any

import numpy as np

from decentral import algorithms, compressors, logs
from decentral.algorithms import reserved
from decentral.algorithms.abilities import warn_unused_weights
from decentral.algorithms.base import compressor_of, is_auto, local_steps_of, open_choices, with_defaults
from decentral.algorithms.cohorts import vector_price
from decentral.algorithms.facts import Facts
from decentral.autotune import climb, compression, measured_error, workload
from decentral.autotune.plan import STEP, Goal
from decentral.autotune.restarts import FORMULAS, Candidate, Searches, candidates, describe
from decentral.compressors.auto import Auto
from decentral.errors import DivergedError, ProblemError
from decentral.estimators import LOCAL
from decentral.experiment import Experiment
from decentral.experiment.published import capped, ceilings
from decentral.loop import Setup
from decentral.metrics.names import WORST
from decentral.neighborhood.ranks import Ranks
from decentral.registry.sources import is_reference
from decentral.roles import Role
from decentral.storage.checkpoint import Checkpoint
from decentral.timing.plan import Hardware, try_rounds
from decentral.timing.rates import Rates

log = logs.Logger(__name__)
COMPONENTS = ("compressor", "estimator")
"""The chosen parameters that are tables."""
GAIN = 0.95
"""A field such as local_steps moves to its next value if that takes at most this share of the modelled time."""


def resolve(searches: Searches, checkpoint: Checkpoint | None, formulas: bool, restart: int) -> Setup:
    """Return the setup with values in place of "auto", and with its warnings and expected rounds. COLLECTIVE.

    Args:
        searches: The setup and what a search needs of it.
        checkpoint: The checkpoint to resume from. Its values take precedence over a search.
        formulas: Whether to skip the search and use the default formulas of the method.
        restart: How many earlier attempts of the run have failed.
    """
    searches = replace(searches, facts=replace(searches.facts, published=searches.experiment.published))
    began = time.perf_counter()
    ranks, problem_facts = searches.ranks, searches.facts
    stored = kept_parameters(searches.experiment, searches.setup.method, checkpoint)
    choices = open_choices(searches.setup.method)
    searches = _with(searches, **choices)
    if problem_facts.estimator in LOCAL and is_auto(searches.setup.method, "step_size"):
        searches = _with(searches, step_size=1.0)
    searches, components, compressor_report = _with_compressor(searches, stored)
    if not stored:
        problem_facts = _with_compression_error(searches)
        searches = replace(searches, facts=problem_facts)
    if not stored and searches.plan.finds_rate:
        searches = replace(searches, facts=_with_learning_rate(searches), has_tried_smoothness=True)
    work = None
    estimator = stored.get("estimator")
    if searches.experiment.has_auto_rounds and not stored:
        work = workload.choose(searches)
        estimator = work.estimator
        searches = _with(searches, **work.steps)
        for name in sorted(choices.keys() - work.steps.keys()):
            log.info(f'using the default {name} = {json.dumps(choices[name])}: rounds = "auto" does not choose it')
    elif choices and not stored and not formulas:
        searches = _cheapest(searches, [*choices])
    if estimator is not None:
        searches = workload.with_estimator(searches, estimator)
        problem_facts = searches.facts
        components["estimator"] = estimator
    searches = _with(searches, **{name: stored[name] for name in choices if name in stored})
    stored_numbers = {name: value for name, value in stored.items() if name not in COMPONENTS}
    method: Any = _with(searches, **stored_numbers).setup.method
    numbers = ranks.share(lambda: _formulas(method, searches.facts, str(searches.setup.hood.dtype)))
    warnings = _theory_warnings(replace(method, **numbers), searches.facts)  # searched values are not checked
    warnings += warn_unused_weights(method, searches.setup.hood.mixing.name)
    warnings += method.check_mixing(searches.setup.hood.mixing)
    chosen, first = FORMULAS, None
    failed: dict[str, Any] = {}  # the values of the first attempt
    forecast = ""
    plan = str(searches.plan)
    if checkpoint is not None and stored:
        chosen = Candidate(stored_numbers, checkpoint.expected, is_rough=checkpoint.is_rough)
        plan = checkpoint.plan or "the values of the checkpoint"
        failed = checkpoint.attempts[0].parameters if checkpoint.attempts else {}
    elif not formulas:
        if work is not None:
            first = work.step_sizes
            plan = work.plan
        elif (first := searches.first()) is not None:
            forecast, search_warnings = _report(searches, first, time.perf_counter() - began)
            plan = searches.account(first)
            warnings += search_warnings
        *_, chosen = islice(candidates(searches, first or FORMULAS, numbers), restart + 1)
        failed = numbers | (first or FORMULAS).numbers
    numbers |= chosen.numbers
    if restart:
        warnings.append(describe(failed, numbers))
    parameters = numbers | components
    method = replace(method, **numbers)
    setup = replace(searches.setup, method=method, parameters=parameters, facts=problem_facts, expected=chosen.expected)
    setup.warnings = warnings
    setup.plan = plan
    setup.is_rough = chosen.is_rough
    setup.may_restart = restart < searches.plan.restarts and _has_other_values(searches, numbers)
    is_searched_network = bool(np.isnan(problem_facts.L)) and STEP in searches.plan.keys
    begins_untrained = _begins_untrained(searches.experiment, checkpoint)
    setup.restarts_if_untrained = setup.may_restart and is_searched_network and begins_untrained and restart == 0
    setup.search_failed = work is None and first is not None and not first.numbers
    setup.forecast = forecast
    setup.compressor_report = compressor_report
    return setup


def _has_other_values(searches: Searches, numbers: dict[str, Any]) -> bool:
    """Whether a restart would change these values. Its last resort is the formulas. COLLECTIVE."""
    if searches.plan.fragile_key or searches.plan.finds_rate:
        return True
    setup = searches.setup
    formulas = searches.ranks.share(lambda: _formulas(setup.method, searches.facts, str(setup.hood.dtype)))
    return any(numbers[name] != value for name, value in formulas.items() if is_auto(setup.method, name))


def _begins_untrained(e: Experiment, checkpoint: Checkpoint | None) -> bool:
    """Whether the attempt is known to start from a random initialization. A user's module may be pretrained."""
    if checkpoint is not None and checkpoint.lost:
        return False
    is_built_in = "model" in e.problem and not is_reference(e.problem["model"])
    return e.x0 == "random" or (e.x0 == "model" and is_built_in)


def _with_compressor(searches: Searches, stored: dict[str, Any]) -> tuple[Searches, dict[str, Any], list[str]]:
    """Replace the compressor "auto". Also return the entry for the parameters, and a report on the choice. COLLECTIVE."""
    table = stored.get("compressor")
    report: list[str] = []
    if table is None and compressor_of(searches.setup.method).name == "auto":
        table, report = _choose_compressor(searches)
    for line in report:
        log.info(f"compressor auto: {line}")
    if table is None:
        return searches, {}, report
    return _with(searches, compressor=compressors.build(table)), {"compressor": table}, report


def kept_parameters(e: Experiment, method: Any, checkpoint: Checkpoint | None) -> dict[str, Any]:
    """Return the parameters that a run takes from its checkpoint. Those of the schedule come from the configuration."""
    if checkpoint is None or not checkpoint.parameters:
        return {}
    stored = checkpoint.parameters
    kept = {name: stored[name] for name in stored if e.roles.of(f"algorithm.{name}") is not Role.FROM_NOW_ON}
    if e.schedule.a:
        kept.pop("step_size", None)
    if method.name == "lt-admm-cc-inner":
        kept.setdefault("mixing_step", 0.0)  # Releases up to 0.4.0 had no such key, and did not mix.
    if isinstance(method, algorithms.load("lt-admm-cc-inner")):
        kept.setdefault("gains", "block")  # the recursion of releases up to 0.8.0
    if isinstance(method, algorithms.load("lt-admm-cc")):
        kept.setdefault("edge_reference", "damped")  # the recursion of releases up to 0.9.0
        kept.setdefault("edge_update", "plain")  # the recursion of releases up to 0.13.0
    if isinstance(method, algorithms.load("diloco")):
        kept.setdefault("evaluate", "mean")  # the model of releases up to 0.9.0
    return kept


def by_formulas(method: Any, facts: Facts, ranks: Ranks, dtype: str) -> tuple[Any, list[str]]:
    """Return the method with the values of its formulas for "auto", and its warnings. It needs no losses. COLLECTIVE."""
    method = replace(method, **open_choices(method))
    values = ranks.share(lambda: _formulas(method, measured_error.on_random_vector(method, facts, dtype), dtype))
    method = replace(method, **values)
    return with_defaults(method), _theory_warnings(method, facts)


def _with(searches: Searches, **values: Any) -> Searches:
    """The searches for the same method with other values of some fields."""
    method: Any = searches.setup.method
    return replace(searches, setup=replace(searches.setup, method=replace(method, **values)))


def _formulas(method: Any, facts: Facts, dtype: str) -> dict[str, Any]:
    """The scalar parameters of a method, with its own formulas in place of "auto"."""
    compressor_of(method).nbytes(facts.d, dtype)  # raises for an unsuitable model size before a run folder exists
    tuned = capped(method.tuned(facts), ceilings(method) if facts.published else {})
    values = {field.name: getattr(tuned, field.name) for field in fields(tuned) if field.init}
    return {name: value for name, value in values.items() if isinstance(value, int | float | str | None)}


def _theory_warnings(method: Any, facts: Facts) -> list[str]:
    warnings = [*method.check(facts), *reserved.warn_of_clashes(method)]
    if facts.estimator == "adamw" and facts.agents > 1 and method.floor is None:
        warnings.append(
            f"{method.label} corrects for differences between the agents' gradients, but AdamW scales each agent's "
            'gradient by its own statistics: on heterogeneous data, use algorithm "primal-dual", which corrects the '
            'gradient inside AdamW, or estimator "momentum"'
        )
    return warnings


def _report(searches: Searches, chosen: Candidate, seconds: float) -> tuple[str, list[str]]:
    """Log the result of the first search. Return its prediction in words, or "" if it has none, and warnings about it."""
    e, method = searches.experiment, searches.setup.method
    if not chosen.numbers:
        succeeds = "reaches the target" if e.target else "converges"
        given = getattr(method, "step_size", "auto")
        if given == "auto":
            failure = f"the search found no step sizes with which the method {succeeds}"
        else:
            failure = f'with step_size = {given:g}, the search found no values for the keys on "auto" with which the method {succeeds}'
        return "", [f"{failure}, so their defaults are used: better ones may exist"]
    if chosen.expected is None or searches.facts.estimator == "sgd":
        log.info(f"step sizes chosen in {seconds:.1f} s: they had the lowest error at the end of the trials")
        return "", []
    if chosen.is_rough:
        log.info(f"step sizes chosen in {seconds:.1f} s")
        return "", []
    goal, rounds = "an error reduction by a factor of 1e10", chosen.expected
    if chosen.to_target is not None:
        targeted = [name for mean, worst in WORST.items() for name in (worst, mean) if name in e.target]
        metrics = targeted[:1] if method.floor else [*e.target]
        goal, rounds = ", ".join(f"{name} = {e.target[name]:g}" for name in metrics), chosen.to_target
    if method.floor and searches.setup.rounds is not None and rounds >= searches.setup.rounds:
        too_few = f"{searches.setup.rounds:,} rounds are probably too few to reach {goal}"
        log.info(f"step sizes chosen in {seconds:.1f} s: {too_few}, so they are chosen to come nearest to it")
        return "", []
    forecast = f"{rounds:.0f} rounds for {goal}"
    log.info(f"step sizes chosen in {seconds:.1f} s: the search expects {forecast}")
    return forecast, []


def _with_compression_error(searches: Searches) -> Facts:
    """Return the facts with the measured error of the compressor. COLLECTIVE."""
    setup = searches.setup
    compressor_of(setup.method).nbytes(searches.facts.d, setup.hood.dtype)  # All ranks refuse an unsuitable model size.
    with searches.ranks.aborting(ProblemError):
        return measured_error.on_first_vectors(setup, searches.facts)


def _with_learning_rate(searches: Searches) -> Facts:
    """Return the facts with L = 1 / the best learning rate, for a loss whose smoothness is unknown. COLLECTIVE."""
    began = time.perf_counter()
    with searches.ranks.aborting(ProblemError, DivergedError):
        rate = climb.learning_rate(searches.setup, searches.facts, searches.sample())
    log.info(f"step sizes chosen in {time.perf_counter() - began:.1f} s: they reduce the loss most in the first rounds")
    return searches.facts.with_smoothness(1 / rate)


def _hardware(searches: Searches) -> Hardware:
    """Return the links and the times of the gradients that [time] describes. COLLECTIVE."""
    rates = Rates.read(searches.experiment, searches.setup.graph, searches.ranks)
    return Hardware(rates.links, searches.experiment.time.t_g / rates.speed)


def _round_seconds(searches: Searches) -> float:
    """Return the modelled seconds of a round with the searched values. COLLECTIVE."""
    setup = _with(searches, **(searches.first() or FORMULAS).numbers).setup
    with searches.ranks.aborting(ProblemError):
        plan = try_rounds(replace(setup, facts=searches.facts)).plan
    setup.hood.forget()
    return plan.seconds(_hardware(searches))


def _cheapest(searches: Searches, names: list[str]) -> Searches:
    """Set these `auto_choices` of the method to the values with the least modelled time. COLLECTIVE.

    Each field moves away from its default for as long as the time falls. Each value gets its own step-size search.
    """
    e, best, began = searches.experiment, searches, time.perf_counter()

    def seconds(option: Searches) -> float:
        if option.plan.goal is not Goal.ROUNDS:
            return np.inf
        setup, rounds = option.setup, (option.first() or FORMULAS).expected
        if rounds is None:
            return np.inf
        if e.time.has_links:
            return rounds * _round_seconds(option)
        steps, small = local_steps_of(setup.method), setup.problem.small_coefficients
        gradients = setup.oracle.estimator.cost(option.facts.samples, steps, small)
        exchanges = vector_price(setup.method, e.time.t_c, e.time.t_server) * setup.method.vectors
        return rounds * (e.time.t_g * gradients + exchanges)

    for name in names:
        values = best.setup.method.auto_choices[name]
        default = values.index(getattr(best.setup.method, name))
        for direction in (values[:default][::-1], values[default + 1 :]):
            if getattr(best.setup.method, name) != values[default]:  # the first direction was better
                break
            for value in direction:
                if not seconds(other := _with(best, **{name: value})) < GAIN * seconds(best):
                    break
                best = other
    chosen = ", ".join(f"{name} = {json.dumps(getattr(best.setup.method, name))}" for name in names)
    if seconds(best) == np.inf:
        why = searches.plan.why
        if searches.plan.goal is Goal.ROUNDS:
            why = "none of the values that were tried converges"
        log.info(
            f'using the default {chosen}: "auto" cannot choose because {why}. Use decentral tune --vary to compare values'
        )
    else:
        prices = f"time.t_g = {e.time.t_g:g} and time.t_c = {e.time.t_c:g}"
        if e.time.has_links:
            prices = f"time.t_g = {e.time.t_g:g} on {e.time.network_text(best.setup.graph.name)}"
        log.info(f"{chosen} chosen in {time.perf_counter() - began:.1f} s for the least modelled time with {prices}")
    return best


def _choose_compressor(searches: Searches) -> tuple[dict[str, Any], list[str]]:
    """Measure the candidates for compressor "auto". Return the table of the best, and a report on all. COLLECTIVE."""
    setup, facts, ranks = searches.setup, searches.facts, searches.ranks
    method: Any = setup.method
    tables, methods, excluded = compression.candidates(method, facts)
    report = list(excluded)
    if len(tables) == 1:
        report.append("identity <- chosen, because all other candidates were skipped")
        return dict(tables[0]), report
    network = method.compressor
    if searches.experiment.time.has_links and network == Auto():
        network = _hardware(searches)
    with ranks.aborting(ProblemError):
        predictions, caveat = compression.predict(setup, tables, methods, network, facts)
    if caveat:
        report.append(f"{caveat}; 8-bit quantization is assumed to need as many rounds as no compression")
    best = ranks.share(lambda: compression.choose(predictions).table)
    for prediction in predictions:
        report.append(f"{prediction} <- chosen" if prediction.table == best else str(prediction))
    return best, report
