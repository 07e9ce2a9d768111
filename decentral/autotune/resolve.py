"""Replace every "auto" of a method by a value, in a sequence of steps that fill one `Choice`.

`_choose` lists the steps. Each enters its values with their source, and a later step may replace those of an earlier one.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from itertools import islice
from typing import Any

from decentral import compressors, logs
from decentral._compat.run_records import former_parameters
from decentral.algorithms import reserved
from decentral.algorithms.abilities import warn_unused_weights
from decentral.algorithms.base import compressor_of, is_auto, local_steps_of, open_choices, with_defaults
from decentral.algorithms.choice import Choice, Origin, Source
from decentral.algorithms.facts import Facts
from decentral.algorithms.lt_admm_cc import LTADMMCC, unused_keys
from decentral.algorithms.lt_admm_cc_values import warn_of_plain_update
from decentral.autotune import climb, measured_error, modelled_choices, workload
from decentral.autotune.formulas import Formulas
from decentral.autotune.plan import STEP, Goal
from decentral.autotune.restarts import FORMULAS, Candidate, Ladder, Searches, candidates
from decentral.errors import DivergedError, Notice, ProblemError, Topic
from decentral.estimators import LOCAL
from decentral.estimators.oracle import Oracle
from decentral.estimators.svrg import SVRG
from decentral.experiment import Experiment, auto_rounds
from decentral.experiment.written import origin_of
from decentral.loop import Setup
from decentral.metrics.names import WORST
from decentral.neighborhood.ranks import Ranks
from decentral.registry.sources import is_reference
from decentral.roles import Role
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.run_record import AttemptEntry

log = logs.Logger(__name__)
COMPONENTS = ("compressor", "estimator")
"""The chosen parameters that are tables."""


@dataclass
class Draft:
    """A choice in the making.

    Attributes:
        searches: The setup with the values that are `settle`d so far. Its step sizes stay "auto" until the end.
        facts: The constants of the problem. Those of `searches` may have a learning rate in place of an unknown L.
        formulas: The values of the method's formulas.
        first: The step sizes of the first attempt.
    """

    searches: Searches
    facts: Facts
    choice: Choice
    formulas: dict[str, Any]
    first: Candidate = FORMULAS

    @property
    def method(self) -> Any:
        return self.searches.setup.method

    def settle(self, values: dict[str, Any], source: Source, detail: str = "") -> None:
        """Enter values of the method on which the later steps build."""
        self.searches = self.searches.with_values(values)
        self.choice.set(values, source, detail)

    def settle_compressor(self, table: dict[str, Any], origin: Origin) -> None:
        self.searches = self.searches.with_values({"compressor": compressors.build(table)})
        self.choice.set({"compressor": table}, *origin)

    def settle_estimator(self, table: dict[str, Any]) -> None:
        self.searches = workload.with_estimator(self.searches, table)
        self.facts = self.searches.facts
        self.choice.parameters["estimator"] = table


def resolve(
    searches: Searches,
    checkpoint: Checkpoint | None,
    formulas: bool,
    restart: int,
    history: Sequence[AttemptEntry] = (),
) -> Setup:
    """Return the setup with values in place of "auto", and with the record of that choice. COLLECTIVE.

    Args:
        searches: The setup and what a search needs of it.
        checkpoint: The checkpoint to resume from. Its values take precedence over a search.
        formulas: Whether to skip the search and use the default formulas of the method.
        restart: How many earlier attempts of the run have failed.
        history: The attempts so far, if they are known.
    """
    facts = replace(searches.facts, published=searches.experiment.published)
    draft = Draft(replace(searches, facts=facts), facts, Choice(), {})
    failed = {entry.restart: entry.parameters for entry in history if entry.restart < restart and entry.parameters}
    _choose(draft, checkpoint, formulas, restart, list(failed.values()))
    choice = draft.choice
    method = replace(draft.method, **_scalars(choice.parameters))
    setup = replace(
        draft.searches.setup, method=method, parameters=choice.parameters, facts=draft.facts, expected=choice.expected
    )
    setup.choice = choice
    setup.warnings = choice.warnings
    return setup


def _choose(
    draft: Draft, checkpoint: Checkpoint | None, only_formulas: bool, restart: int, failed: list[dict[str, Any]]
) -> None:
    e = draft.searches.experiment
    open_keys = [*open_choices(draft.method)]
    stored = kept_parameters(e, draft.method, checkpoint)
    _take_configuration(draft)
    _settle_snapshots(draft, stored)
    if checkpoint is not None and stored:
        _take_checkpoint(draft, checkpoint, stored, open_keys)
        ladder = Ladder(draft.method.fallback(draft.facts), failed, restart)
    else:
        _choose_compressor(draft)
        _measure(draft)
        ladder = Ladder(draft.method.fallback(draft.facts), failed, restart)
        origin = Origin(Source.RESTART, f"number {restart}, after an instability")
        takes_fallback = ladder.has_untried_fallback and _is_turn_of_fallback(draft, ladder)
        if takes_fallback:
            draft.settle(ladder.fallback_values, *origin)
        if e.has_auto_rounds:
            _choose_work_of_round(draft, open_keys, only_formulas)
        else:
            _choose_by_modelled_time(draft, open_keys, only_formulas)
            _apply_formulas(draft)
            _settle_snapshots(draft, stored)  # The local steps are known now.
            if not only_formulas:
                _search(draft)
        if restart and not takes_fallback:
            failed = failed or [dict(draft.choice.parameters)]
            _restart(draft, ladder.step, origin)
    if restart:
        draft.choice.warnings.append(ladder.description(next(iter(failed), {}), draft.choice.parameters))
    _mark_derived(draft)
    _drop_unused_keys(draft)
    _warn_of_snapshots(draft)
    _allow_restart(draft, checkpoint, ladder)


def _is_turn_of_fallback(draft: Draft, ladder: Ladder) -> bool:
    """A fallback has drawbacks, so it comes last, unless the other restarts cannot shrink the step size. COLLECTIVE."""
    if not ladder.failed:
        return False
    return not is_auto(draft.method, STEP) or not _can_shrink(draft, ladder)


def _take_configuration(draft: Draft) -> None:
    """Take the origins that the configuration has recorded. Keys such as local_steps on "auto" begin at their defaults."""
    e = draft.searches.experiment
    choice = draft.choice
    configured, estimator = e.method()
    keys = [field.name for field in fields(configured) if field.init]
    keys += ["estimator", *(f"estimator.{field.name}" for field in fields(estimator) if field.init)]
    choice.origins = {key: origin_of(e, key) for key in keys}
    if isinstance(configured, LTADMMCC) and configured.form != "D" and draft.method.form == "D":
        choice.origins["form"] = Origin(Source.FORMULA, "the only form that tolerates lost messages and changing edges")
    if e.schedule.a:
        choice.origins[STEP] = Origin(Source.GIVEN, "by schedule.a")
    draft.settle(open_choices(draft.method), Source.DEFAULT)
    if draft.facts.estimator in LOCAL and is_auto(draft.method, STEP):
        draft.settle({STEP: 1.0}, Source.DEFAULT, "the local optimizer has its own step size")


def _has_auto_snapshots(e: Experiment) -> bool:
    return isinstance(e.method()[1], SVRG) and e.algorithm["estimator"].get("every") == "auto"


def _local_steps(draft: Draft) -> int:
    """Return the local steps of a round, as far as they are chosen."""
    return local_steps_of(replace(draft.method, **_scalars(draft.choice.parameters)))


def _settle_snapshots(draft: Draft, stored: dict[str, Any]) -> None:
    """Replace estimator.every = "auto" by one snapshot per pass. A resumed run keeps the value that it began with."""
    searches = draft.searches
    e = searches.experiment
    if not _has_auto_snapshots(e):
        return
    old = searches.setup.oracle
    estimator: Any = old.estimator
    values = estimator.once_per_pass(draft.facts.samples, _local_steps(draft))
    if "estimator" in stored:
        values = {key: stored["estimator"].get(key, value) for key, value in values.items()}
    oracle = Oracle(old.problem, replace(estimator, **values), old.agents, old.seed)
    draft.searches = replace(searches, setup=replace(searches.setup, oracle=oracle))
    draft.choice.parameters["estimator"] = e.algorithm["estimator"] | values
    for key in values:
        draft.choice.origins[f"estimator.{key}"] = Origin(Source.FORMULA, "one snapshot per pass")


def _warn_of_snapshots(draft: Draft) -> None:
    """Warn if the default of estimator.every spends most gradients on snapshots, and "auto" would spend fewer."""
    setup = draft.searches.setup
    estimator = setup.oracle.estimator
    if type(estimator) is not SVRG or draft.choice.origins["estimator.every"].source is not Source.DEFAULT:
        return
    samples = draft.facts.samples
    steps = _local_steps(draft)
    share = estimator.snapshot_cost(samples) / estimator.cost(samples, steps, setup.problem.small_coefficients)
    rounds = estimator.once_per_pass(samples, steps)["every"]
    if share > 0.5 and rounds > 1:
        draft.choice.warnings.append(
            f"SVRG takes a snapshot in every round, which is {share:.0%} of this run's gradients. "
            f'algorithm.estimator.every = "auto" takes one per pass, here every {rounds} rounds'
        )


def _take_checkpoint(draft: Draft, checkpoint: Checkpoint, stored: dict[str, Any], open_keys: list[str]) -> None:
    """A resumed run keeps the values that it began with."""
    choice = draft.choice
    origin = Origin(Source.CHECKPOINT, f"of round {checkpoint.round}")
    if "compressor" in stored:
        draft.settle_compressor(stored["compressor"], origin)
    else:
        _choose_compressor(draft)
    if "estimator" in stored and not _has_auto_snapshots(draft.searches.experiment):
        draft.settle_estimator(stored["estimator"])
        for key in auto_rounds.open_estimator_keys(draft.searches.experiment):
            choice.origins[f"estimator.{key}"] = origin
    numbers = _scalars(stored)
    chosen = [name for name, value in numbers.items() if getattr(draft.method, name) != value or name in open_keys]
    if auto_rounds.chooses_local_steps(draft.searches.experiment) and "estimator" in stored:
        chosen.append("local_steps")
    draft.settle({name: numbers[name] for name in open_keys if name in numbers}, *origin)
    _apply_formulas(draft, numbers)
    choice.set({name: numbers[name] for name in chosen if name in numbers}, *origin)
    choice.parameters |= numbers
    choice.expected = checkpoint.expected
    choice.is_rough = checkpoint.is_rough
    choice.plan = checkpoint.plan or "the values of the checkpoint"


def kept_parameters(e: Experiment, method: Any, checkpoint: Checkpoint | None) -> dict[str, Any]:
    """Return the parameters that a run takes from its checkpoint. Those of the schedule come from the configuration."""
    if checkpoint is None or not checkpoint.parameters:
        return {}
    stored = checkpoint.parameters
    kept = {name: stored[name] for name in stored if e.roles.of(f"algorithm.{name}") is not Role.FROM_NOW_ON}
    if e.schedule.a:
        kept.pop(STEP, None)
    return former_parameters(method) | kept


def _choose_compressor(draft: Draft) -> None:
    """Replace the compressor "auto". COLLECTIVE."""
    if compressor_of(draft.method).name != "auto":
        return
    table, report = modelled_choices.best_compressor(draft.searches)
    for line in report:
        log.info(f"compressor auto: {line}")
    draft.choice.compressor_report = report
    draft.settle_compressor(table, Origin(Source.DERIVED, "the least time that trials predict"))


def _measure(draft: Draft) -> None:
    """Measure what the formulas need: the compressor's error, and a learning rate if L is unknown. COLLECTIVE."""
    searches = draft.searches
    setup = searches.setup
    compressor_of(setup.method).nbytes(draft.facts.d, setup.hood.dtype)  # All ranks refuse an unsuitable model size.
    with searches.ranks.aborting(ProblemError):
        draft.facts = measured_error.on_first_vectors(setup, draft.facts)
    draft.searches = searches = replace(searches, facts=draft.facts)
    if not searches.plan.finds_rate:
        return
    began = time.perf_counter()
    with searches.ranks.aborting(ProblemError, DivergedError):
        rate = climb.learning_rate(setup, draft.facts, searches.sample())
    log.info(f"step sizes chosen in {time.perf_counter() - began:.1f} s: they reduce the loss most in the first rounds")
    draft.searches = replace(searches, facts=draft.facts.with_smoothness(1 / rate), has_tried_smoothness=True)


def _choose_work_of_round(draft: Draft, open_keys: list[str], only_formulas: bool) -> None:
    """With rounds = "auto", choose the local steps, the batch and the step sizes together. COLLECTIVE."""
    work = workload.choose(draft.searches)
    draft.settle(work.steps, Source.FORMULA)
    draft.settle_estimator(work.estimator)
    for name in open_keys:
        if name not in work.steps:
            _keep_default(draft, [name], 'rounds = "auto" does not choose it. With a number of rounds, a search does')
    _apply_formulas(draft)
    if not only_formulas:
        draft.first = work.step_sizes
        draft.choice.plan = work.plan
        _take_candidate(draft, work.step_sizes, work.step_origins)
    draft.choice.origins |= work.origins


def _choose_by_modelled_time(draft: Draft, open_keys: list[str], only_formulas: bool) -> None:
    """With a number of rounds, choose the keys such as local_steps that are "auto". COLLECTIVE."""
    if not open_keys or only_formulas:
        return
    began = time.perf_counter()
    values = modelled_choices.cheapest(draft.searches, open_keys)
    if values is None and draft.searches.plan.goal is Goal.ROUNDS:
        _keep_default(
            draft, open_keys, "none of the values that were tried converges. decentral tune --vary compares more"
        )
    elif values is None:
        _keep_default(draft, open_keys, f"{draft.searches.plan.why}. decentral tune --vary compares values")
    else:
        goal = f"the least modelled time with {modelled_choices.prices(draft.searches)}"
        draft.settle(values, Source.SEARCH, goal)
        log.info(f"{_listed(values)} chosen in {time.perf_counter() - began:.1f} s for {goal}")


def _keep_default(draft: Draft, names: list[str], why: str) -> None:
    values = {name: getattr(draft.method, name) for name in names}
    draft.choice.set(values, Source.DEFAULT, '"auto" cannot choose it here')
    draft.choice.warnings.append(_ignored_auto(values, why))


def _ignored_auto(values: dict[str, Any], why: str) -> str:
    return Notice.of(Topic.IGNORED_AUTO, f'using the default {_listed(values)} in place of "auto"', f", because {why}")


def _apply_formulas(draft: Draft, stored: dict[str, Any] | None = None) -> None:
    """Enter all scalar parameters, with the method's formulas for "auto", and check them against its theory. COLLECTIVE."""
    searches = draft.searches
    choice = draft.choice
    hood = searches.setup.hood
    method = replace(draft.method, **stored or {})
    draft.formulas = searches.ranks.share(lambda: _formulas(method, searches.facts, str(hood.dtype)))
    choice.parameters = draft.formulas | {
        name: table for name, table in choice.parameters.items() if name in COMPONENTS
    }
    for name, value in draft.formulas.items():
        is_replaced = value != getattr(method, name)
        if name == STEP and is_auto(method, name) and searches.has_tried_smoothness:
            choice.origins[name] = Origin(Source.DERIVED, "from short trials for the learning rate, with a margin")
        elif is_auto(method, name) or (is_replaced and not searches.facts.published):
            choice.origins[name] = Origin(Source.FORMULA)
        elif is_replaced:  # The method itself follows `published`.
            choice.origins[name] = Origin(Source.PAPER)
    choice.plan = str(searches.plan)
    tuned = replace(method, **draft.formulas)
    choice.warnings += _theory_warnings(draft.method, tuned, searches.facts)  # Searched values are not checked.
    choice.warnings += warn_unused_weights(method, hood.mixing.name)
    choice.warnings += method.check_mixing(hood.mixing)


def _search(draft: Draft) -> None:
    """Run the trials of the plan, if it has any. COLLECTIVE."""
    began = time.perf_counter()
    searches = draft.searches
    found = searches.first()
    if found is None:
        return
    draft.first = found
    draft.choice.plan = searches.account(found)
    draft.choice.search_failed = not found.numbers
    _report(draft, time.perf_counter() - began)
    _take_candidate(draft, found, searches.origins(found))


def _take_candidate(draft: Draft, candidate: Candidate, origins: dict[str, Origin]) -> None:
    """Enter the values of a candidate. One that stays as it was, or has no entry in `origins`, keeps its origin."""
    choice = draft.choice
    for name, value in candidate.numbers.items():
        if name in origins and value != choice.parameters[name]:
            choice.origins[name] = origins[name]
        choice.parameters[name] = value
    choice.expected = candidate.expected
    choice.is_rough = candidate.is_rough


def _restart(draft: Draft, step: int, origin: Origin) -> None:
    """Replace the step sizes of the first attempt by those that are so many steps more careful."""
    *_, candidate = islice(candidates(draft.searches, draft.first, draft.formulas), step + 1)
    numbers = {name: draft.formulas[name] for name in draft.first.numbers} | candidate.numbers
    _take_candidate(draft, replace(candidate, numbers=numbers), dict.fromkeys(numbers, origin))
    draft.first = replace(draft.first, derivation="before the restart changed other values")


def _mark_derived(draft: Draft) -> None:
    """A value has the source "search" only if a trial has run it together with all other values of the run."""
    if not draft.first.derivation:
        return
    origins = draft.choice.origins
    for name, (source, detail) in origins.items():
        if source is Source.SEARCH:
            origins[name] = Origin(Source.DERIVED, f"from {detail}, {draft.first.derivation}")


def _drop_unused_keys(draft: Draft) -> None:
    """A key that the method's form does not use has no origin, and so is not shown."""
    choice = draft.choice
    for key in unused_keys(draft.method):
        source, _ = choice.origins.pop(key, Origin(Source.DEFAULT))  # `check_properties` configures another method.
        value = choice.parameters[key]
        if key == "relaxation" and source is Source.GIVEN and value != 0.5:
            choice.warnings.append(f"relaxation = {value:g} has no effect, because this form does not use it")


def _allow_restart(draft: Draft, checkpoint: Checkpoint | None, ladder: Ladder) -> None:
    """Decide whether this attempt has a successor. COLLECTIVE."""
    choice = draft.choice
    successor = ladder.after(choice.parameters)
    is_last_resort = ladder.is_fallback(choice.parameters) and is_auto(draft.method, STEP)
    can_shrink = not is_last_resort and _can_shrink(draft, successor)
    choice.may_restart = can_shrink or successor.has_untried_fallback
    choice.may_shorten_step = can_shrink and is_auto(draft.method, STEP)
    is_searched_network = math.isnan(draft.facts.L) and STEP in draft.searches.plan.keys
    begins_untrained = _begins_untrained(draft.searches.experiment, checkpoint)
    choice.restarts_if_untrained = can_shrink and is_searched_network and begins_untrained and ladder.restart == 0


def _can_shrink(draft: Draft, ladder: Ladder) -> bool:
    """Whether this restart can have smaller step sizes than the last one that had. COLLECTIVE."""
    return ladder.step <= draft.searches.plan.restarts and _has_other_values(draft.searches, ladder.last_step_sizes)


def _has_other_values(searches: Searches, numbers: Mapping[str, Any]) -> bool:
    """Whether a restart would change these values. Its last resort is the formulas. COLLECTIVE."""
    if searches.plan.fragile_key or searches.plan.finds_rate:
        return True
    setup = searches.setup
    formulas = searches.ranks.share(lambda: _formulas(setup.method, searches.facts, str(setup.hood.dtype)))
    return any(numbers.get(name) != value for name, value in formulas.items() if is_auto(setup.method, name))


def _begins_untrained(e: Experiment, checkpoint: Checkpoint | None) -> bool:
    """Whether the attempt is known to start from a random initialization. A user's module may be pretrained."""
    if checkpoint is not None and checkpoint.lost:
        return False
    is_built_in = "model" in e.problem and not is_reference(e.problem["model"])
    return e.x0 == "random" or (e.x0 == "model" and is_built_in)


def by_formulas(method: Any, facts: Facts, ranks: Ranks, dtype: str) -> tuple[Any, list[str]]:
    """Return the method with the values of its formulas for "auto", and its warnings. It needs no losses. COLLECTIVE."""
    defaults = open_choices(method)
    method = replace(method, **defaults)
    values = ranks.share(lambda: _formulas(method, measured_error.on_random_vector(method, facts, dtype), dtype))
    tuned = replace(method, **values)
    warnings = _theory_warnings(method, tuned, facts)
    if defaults:
        warnings.append(_ignored_auto(defaults, "no trials can run on your own loop"))
    return with_defaults(tuned), warnings


def _formulas(method: Any, facts: Facts, dtype: str) -> dict[str, Any]:
    """Return the scalar parameters of a method, with its own formulas in place of "auto"."""
    compressor_of(method).nbytes(facts.d, dtype)  # raises for an unsuitable model size before a run folder exists
    tuned = Formulas(method, facts).tuned()
    values = {field.name: getattr(tuned, field.name) for field in fields(tuned) if field.init}
    return {name: value for name, value in values.items() if isinstance(value, int | float | str | None)}


def _scalars(parameters: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in parameters.items() if name not in COMPONENTS}


def _listed(values: dict[str, Any]) -> str:
    return ", ".join(f"{name} = {json.dumps(value)}" for name, value in values.items())


def _theory_warnings(configured: Any, method: Any, facts: Facts) -> list[str]:
    """`method` has values for the keys that `configured` has on "auto"."""
    warnings = [*method.check(facts), *reserved.warn_of_clashes(method)]
    if isinstance(method, LTADMMCC):
        warnings += warn_of_plain_update(configured, method, facts)
    if facts.estimator == "adamw" and facts.agents > 1 and method.floor is None:
        warnings.append(
            f"{method.label} corrects for differences between the agents' gradients, but AdamW scales each agent's "
            'gradient by its own statistics: on heterogeneous data, use algorithm "primal-dual", which corrects the '
            'gradient inside AdamW, or estimator "momentum"'
        )
    return warnings


def _report(draft: Draft, seconds: float) -> None:
    """Log the result of the search. Enter its forecast, or a warning if it has failed."""
    found = draft.first
    method = draft.method
    target = draft.searches.experiment.target
    run_rounds = draft.searches.setup.rounds
    done = f"step sizes chosen in {seconds:.1f} s"
    if not found.numbers:
        draft.choice.warnings.append(Notice.of(Topic.SPEED, _failure(method, has_target=bool(target))))
        return
    if found.expected is None or draft.facts.estimator == "sgd":
        log.info(f"{done}: they had the lowest error at the end of the trials")
        return
    if found.is_rough:
        log.info(done)
        return
    goal = "an error reduction by a factor of 1e10"
    rounds = found.expected
    if found.to_target is not None:
        metrics = [*target]
        if method.floor:
            metrics = [name for mean, worst in WORST.items() for name in (worst, mean) if name in target][:1]
        goal = ", ".join(f"{name} = {target[name]:g}" for name in metrics)
        rounds = found.to_target
    if method.floor and run_rounds is not None and rounds >= run_rounds:
        log.info(
            f"{done}: {run_rounds:,} rounds are probably too few to reach {goal}, so they are chosen to come nearest to it"
        )
        return
    draft.choice.forecast = f"{rounds:.0f} rounds for {goal}"
    log.info(f"{done}: the search expects {draft.choice.forecast}")


def _failure(method: Any, has_target: bool) -> str:
    succeeds = "converges"
    if has_target:
        succeeds = "reaches the target"
    failure = f"the search found no step sizes with which the method {succeeds}"
    if getattr(method, STEP, "auto") != "auto":
        values = f'no values for the keys on "auto" with which the method {succeeds}'
        failure = f"with step_size = {method.step_size:g}, the search found {values}"
    return f"{failure}, so their defaults are used: better ones may exist"
