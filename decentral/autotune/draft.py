"""The steps that fill a `Choice`. Each enters values with their source, and a later step may replace those of an earlier one."""

import json
import math
import time
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from typing import Any

from decentral import compressors, logs
from decentral.algorithms import reserved
from decentral.algorithms.abilities import warn_unused_weights
from decentral.algorithms.amplifiers import STEP, biased_gossip, fragile_key
from decentral.algorithms.base import compressor_of, is_auto, local_steps_of, open_choices
from decentral.algorithms.checks import refusal_of_overruled
from decentral.algorithms.choice import Choice, Origin, Source
from decentral.algorithms.facts import Facts
from decentral.autotune import climb, modelled_choices, progress, space, workload
from decentral.autotune.candidate import Candidate, NoValues
from decentral.autotune.formulas import Formulas
from decentral.autotune.meter import has_error_level, measures_target
from decentral.autotune.method import Method, method_of
from decentral.autotune.restarts import Ladder
from decentral.autotune.safer import safer
from decentral.autotune.searches import Searches
from decentral.errors import ConfigError, DivergedError, Notice, ProblemError, Topic
from decentral.estimators import LOCAL
from decentral.estimators.oracle import Oracle
from decentral.estimators.svrg import SVRG
from decentral.experiment import Experiment, auto_rounds
from decentral.experiment.written import origin_of
from decentral.metrics.names import VANISHING
from decentral.registry.sources import is_reference
from decentral.storage.checkpoint import Checkpoint

log = logs.Logger(__name__)
COMPONENTS = ("compressor", "estimator")
"""The chosen parameters that are tables."""


@dataclass(kw_only=True)
class Draft(Choice):
    """A choice in the making. `resolve` calls its steps in their order.

    Attributes:
        searches: The setup with the values that are `settle`d so far. Its step sizes stay "auto" until the end.
        facts: The constants of the problem. Those of `searches` may have a learning rate in place of an unknown L.
        formulas: The values of the method's formulas.
        first: The step sizes of the first attempt.
    """

    searches: Searches
    facts: Facts
    formulas: dict[str, Any] = field(default_factory=dict)
    first: Candidate = field(default_factory=lambda: Candidate({}))

    @property
    def method(self) -> Method:
        return method_of(self.searches.setup)

    def finished(self) -> Choice:
        return Choice(**{one.name: getattr(self, one.name) for one in fields(Choice)})

    def settle(self, values: dict[str, Any], source: Source, detail: str = "") -> None:
        """Enter values of the method on which the later steps build."""
        self.searches = self.searches.with_values(values)
        self.set(values, source, detail)

    def settle_compressor(self, table: dict[str, Any], origin: Origin) -> None:
        self.searches = self.searches.with_values({"compressor": compressors.build(table)})
        self.set({"compressor": table}, *origin)

    def settle_estimator(self, table: dict[str, Any]) -> None:
        self.searches = workload.with_estimator(self.searches, table)
        self.facts = self.searches.facts
        self.parameters["estimator"] = table

    def take_configuration(self) -> None:
        """Take the origins that the configuration has recorded. Keys such as local_steps on "auto" begin at their defaults."""
        e = self.searches.experiment
        configured, estimator = e.method()
        keys = [one.name for one in fields(configured) if one.init]
        keys += ["estimator", *(f"estimator.{one.name}" for one in fields(estimator) if one.init)]
        self.origins = {key: origin_of(e, key) for key in keys}
        is_for_failing_edges = getattr(configured, "form", None) != getattr(self.method, "form", None)
        if is_for_failing_edges:
            why = "the only form that tolerates lost messages and changing edges"
            self.origins["form"] = Origin(Source.FORMULA, why)
        if e.schedule.a:
            self.origins[STEP] = Origin(Source.GIVEN, "by schedule.a")
        self.settle(open_choices(self.method), Source.DEFAULT)
        if self.facts.estimator in LOCAL and is_auto(self.method, STEP):
            self.settle({STEP: 1.0}, Source.DEFAULT, "the local optimizer has its own step size")

    def settle_snapshots(self, stored: dict[str, Any]) -> None:
        """Replace estimator.every = "auto" by one snapshot per pass. A resumed run keeps the value that it began with."""
        searches = self.searches
        e = searches.experiment
        if not _has_auto_snapshots(e):
            return
        old = searches.setup.oracle
        estimator: Any = old.estimator
        values = estimator.once_per_pass(self.facts.samples, self._local_steps())
        if "estimator" in stored:
            values = {key: stored["estimator"].get(key, value) for key, value in values.items()}
        oracle = Oracle(old.problem, replace(estimator, **values), old.agents, old.seed)
        self.searches = replace(searches, setup=replace(searches.setup, oracle=oracle))
        self.parameters["estimator"] = e.method_keys.estimator | values
        for key in values:
            self.origins[f"estimator.{key}"] = Origin(Source.FORMULA, "one snapshot per pass")

    def take_checkpoint(self, checkpoint: Checkpoint, stored: dict[str, Any], open_keys: list[str]) -> None:
        """A resumed run keeps the values that it began with."""
        origin = Origin(Source.CHECKPOINT, f"of round {checkpoint.round}")
        if "compressor" in stored:
            self.settle_compressor(stored["compressor"], origin)
        else:
            self.choose_compressor()
        if "estimator" in stored and not _has_auto_snapshots(self.searches.experiment):
            self.settle_estimator(stored["estimator"])
            for key in auto_rounds.open_estimator_keys(self.searches.experiment):
                self.origins[f"estimator.{key}"] = origin
        numbers = scalars(stored)
        chosen = [name for name, value in numbers.items() if getattr(self.method, name) != value or name in open_keys]
        if auto_rounds.chooses_local_steps(self.searches.experiment) and "estimator" in stored:
            chosen.append("local_steps")
        self.settle({name: numbers[name] for name in open_keys if name in numbers}, *origin)
        self.apply_formulas(numbers)
        self.set({name: numbers[name] for name in chosen if name in numbers}, *origin)
        self.parameters |= numbers
        self.expected = checkpoint.expected
        self.is_rough = checkpoint.is_rough
        self.restore_search(checkpoint.search, self.searches.experiment.target)
        self.plan = checkpoint.plan or "the values of the checkpoint"

    def choose_compressor(self) -> None:
        """Replace the compressor "auto". COLLECTIVE."""
        if compressor_of(self.method).name != "auto":
            return
        table, report = modelled_choices.best_compressor(self.searches)
        for line in report:
            log.info(f"compressor auto: {line}")
        self.compressor_report = report
        self.settle_compressor(table, Origin(Source.DERIVED, "the least time that trials predict"))

    def measure(self) -> None:
        """Measure what the formulas need: the compressor's error, and a learning rate if L is unknown. COLLECTIVE."""
        setup = self.searches.setup
        compressor_of(setup.method).nbytes(self.facts.d, setup.hood.dtype)  # All ranks refuse an unsuitable model size.
        self.measure_compressor()
        searches = self.searches
        if not searches.plan.finds_rate:
            return
        progress.add_keys((STEP, *searches.plan.keys))
        began = time.perf_counter()
        with searches.ranks.aborting(ProblemError, DivergedError):
            rate = climb.learning_rate(setup, self.facts, searches.sample())
        log.info(
            f"step sizes chosen in {time.perf_counter() - began:.1f} s: they reduce the loss most in the first rounds"
        )
        self.searches = replace(searches, facts=self.facts.with_smoothness(1 / rate), has_tried_smoothness=True)

    def measure_compressor(self) -> None:
        """Enter the compressor's error if the formulas of the method, as it is settled now, need it. COLLECTIVE."""
        self.searches = self.searches.with_measured_error()
        self.facts = replace(self.facts, compression_error=self.searches.facts.compression_error)

    def hold_recursion(self, open_keys: list[str]) -> list[str]:
        """In a sweep, take the recursion that the method has with the defaults of the varied keys. COLLECTIVE.

        Returns the `open_keys` that trials may still choose.
        """
        searches = self.searches
        varied = [one for one in fields(self.method) if one.name in searches.experiment.sweep]
        if not varied:
            return open_keys
        usual = replace(self.method, **{one.name: one.default for one in varied if one.default is not MISSING})
        facts = searches.facts
        if math.isnan(facts.L):  # The formulas need some value, on which the recursion does not depend.
            facts = facts.with_smoothness(1.0)
        values = searches.ranks.share(lambda: formula_values(usual, facts, str(searches.setup.hood.dtype)))
        recursion = {name: value for name, value in values.items() if isinstance(value, str) and is_auto(usual, name)}
        self.settle(recursion, Source.FORMULA, "the same for all step sizes of the study")
        if forms := [name for name in open_keys if isinstance(values[name], str)]:
            self._keep_default(forms, "the study varies step sizes, and must not vary the recursion with them")
        return [name for name in open_keys if name not in forms]

    def choose_work_of_round(self, open_keys: list[str], only_formulas: bool) -> None:
        """With rounds = "auto", choose the local steps, the batch and the step sizes together. COLLECTIVE."""
        work = workload.choose(self.searches)
        self.settle(work.steps, Source.FORMULA)
        self.settle_estimator(work.estimator)
        for name in open_keys:
            if name not in work.steps:
                self._keep_default([name], 'rounds = "auto" does not choose it. With a number of rounds, a search does')
        self.apply_formulas()
        if not only_formulas:
            self.first = work.step_sizes
            self.plan = work.plan
            self._take_candidate(work.step_sizes, work.step_origins)
        self.origins |= work.origins

    def choose_by_modelled_time(self, open_keys: list[str], only_formulas: bool) -> None:
        """With a number of rounds, choose the keys such as local_steps that are "auto". COLLECTIVE."""
        if not open_keys or only_formulas:
            return
        began = time.perf_counter()
        values = modelled_choices.cheapest(self.searches, open_keys)
        if values is None and self.searches.plan.counts_rounds:
            self._keep_default(
                open_keys, "none of the values that were tried converges. decentral tune --vary compares more"
            )
        elif values is None:
            plan = self.searches.plan
            why = "the method has an error floor" if plan.has_noise_floor else plan.why
            self._keep_default(open_keys, f"{why}. decentral tune --vary compares values")
        else:
            goal = f"the least modelled time with {modelled_choices.prices(self.searches)}"
            self.settle(values, Source.SEARCH, goal)
            log.info(f"{_listed(values)} chosen in {time.perf_counter() - began:.1f} s for {goal}")

    def apply_formulas(self, stored: dict[str, Any] | None = None) -> None:
        """Enter all scalar parameters, with the method's formulas for "auto", and check them against its theory. COLLECTIVE."""
        searches = self.searches
        hood = searches.setup.hood
        method = replace(self.method, **stored or {})
        self.formulas = searches.ranks.share(lambda: formula_values(method, searches.facts, str(hood.dtype)))
        self.parameters = self.formulas | {name: table for name, table in self.parameters.items() if name in COMPONENTS}
        for name, value in self.formulas.items():
            is_replaced = value != getattr(method, name)
            if name == STEP and is_auto(method, name) and searches.has_tried_smoothness:
                self.origins[name] = Origin(Source.DERIVED, "from short trials for the learning rate, with a margin")
            elif is_auto(method, name) or (is_replaced and not searches.facts.published):
                self.origins[name] = Origin(Source.FORMULA)
            elif is_replaced:  # The method itself follows `published`.
                self.origins[name] = Origin(Source.PAPER)
        self.plan = str(searches.plan)
        tuned = replace(method, **self.formulas)
        self.warnings += theory_warnings(self.method, tuned, searches.facts)  # Searched values are not checked.
        self.warnings += warn_unused_weights(method, hood.mixing.name)
        self.warnings += method.check_mixing(hood.mixing)

    def search(self) -> None:
        """Run the trials of the plan, if it has any. COLLECTIVE."""
        began = time.perf_counter()
        searches = self.searches
        found = searches.first()
        if found is NoValues.NO_TRIALS:
            return
        self.plan = searches.account(found)
        if found is NoValues.TOO_COSTLY:
            return
        if isinstance(found, NoValues):
            self.search_failed = True
            self.warnings.append(Notice.of(Topic.SPEED, _failure(self.method, bool(searches.experiment.target))))
            return
        self.first = found
        self._report(time.perf_counter() - began)
        self._take_candidate(found, searches.origins(found))

    def restart(self, step: int, origin: Origin) -> None:
        """Replace the step sizes of the first attempt by those that are so many steps more careful."""
        searches = self.searches
        numbers = searches.ranks.share(lambda: safer(self.method, searches.facts, self.parameters, step)) or {}
        slowdown = 2.0**step
        if STEP in numbers:
            slowdown = max(slowdown, self.parameters[STEP] / numbers[STEP])
        expected = self.expected and self.expected * slowdown
        self._take_candidate(Candidate(numbers, expected, is_rough=True), dict.fromkeys(numbers, origin))
        self.first = replace(self.first, derivation="before the restart changed other values")

    def apply_factors(self) -> None:
        """Multiply the chosen values by algorithm.factors. The others stay as chosen."""
        factors = {name: factor for name, factor in self.searches.experiment.factors.items() if factor != 1}
        if not factors:
            return
        for name, factor in factors.items():
            chosen = self.parameters[name]
            try:
                replace(self.method, **{name: factor * chosen})
            except ConfigError as error:
                raise ConfigError(f"algorithm.factors.{name} = {factor:g} multiplies {chosen:.3g}: {error}") from None
            self.set({name: factor * chosen}, Source.SCALED, f"{factor:g} times {chosen:.3g}")
        self.first = replace(self.first, derivation="before algorithm.factors changed other values")
        self.forecast = ""
        self.is_rough = True
        if self.expected is not None:
            self.expected /= min(1.0, *factors.values())

    def note_varied_keys(self) -> None:
        """Enter which of the step sizes on "auto" the trials have varied."""
        varied = set(self.first.varied)
        if self.searches.has_tried_smoothness:
            varied.add(STEP)
        self.varied = {name: name in varied for name in space.open_keys(self.method, self.facts.d)}

    def mark_derived(self) -> None:
        """A value has the source "search" only if a trial has run it together with all other values of the run."""
        if not self.first.derivation:
            return
        origins = self.origins
        for name, (source, detail) in origins.items():
            if source is Source.SEARCH:
                origins[name] = Origin(Source.DERIVED, f"from {detail}, {self.first.derivation}")

    def enter_overruled_keys(self, has_begun: bool) -> None:
        """Enter the values that run in place of those that cannot hold. Refuse a given one, unless the run has begun."""
        method = replace(self.method, **scalars(self.parameters))
        for key, (value, reason) in method.overruled_keys(self.facts).items():
            if self.origins[key].source is Source.GIVEN and not has_begun:
                raise refusal_of_overruled(method, key, reason)
            self.set({key: value}, Source.FORMULA, reason)

    def drop_unused_keys(self) -> None:
        """A key that the method's form does not use has no origin, and so is not shown."""
        for key in self.method.unused_keys():
            source, _ = self.origins.pop(key, Origin(Source.DEFAULT))  # `check_properties` configures another method.
            value = self.parameters[key]
            if key == "relaxation" and source is Source.GIVEN and value != 0.5:
                self.warnings.append(f"relaxation = {value:g} has no effect, because this form does not use it")

    def warn_of_snapshots(self) -> None:
        """Warn if the default of estimator.every spends most gradients on snapshots, and "auto" would spend fewer."""
        setup = self.searches.setup
        estimator = setup.oracle.estimator
        if type(estimator) is not SVRG or self.origins["estimator.every"].source is not Source.DEFAULT:
            return
        samples = self.facts.samples
        steps = self._local_steps()
        share = estimator.snapshot_cost(samples) / estimator.cost(samples, steps, setup.problem.small_coefficients)
        rounds = estimator.once_per_pass(samples, steps)["every"]
        if share > 0.5 and rounds > 1:
            self.warnings.append(
                f"SVRG takes a snapshot in every round, which is {share:.0%} of this run's gradients. "
                f'algorithm.estimator.every = "auto" takes one per pass, here every {rounds} rounds'
            )

    def allow_restart(self, checkpoint: Checkpoint | None, ladder: Ladder) -> None:
        """Decide whether this attempt has a successor. In a sweep or with factors, an instability is the result. COLLECTIVE."""
        if self.searches.experiment.sweep or self.searches.experiment.factors:
            return
        successor = ladder.after(self.parameters)
        is_last_resort = ladder.is_fallback(self.parameters) and is_auto(self.method, STEP)
        can_shrink = not is_last_resort and self._can_shrink(successor)
        self.may_restart = can_shrink or successor.has_untried_fallback
        is_biased = biased_gossip(self.method, self.facts.d)
        self.may_damp_noise = (can_shrink and is_auto(self.method, STEP)) or (self.may_restart and is_biased)
        is_searched_network = math.isnan(self.facts.L) and STEP in self.searches.plan.keys
        begins_untrained = _begins_untrained(self.searches.experiment, checkpoint)
        self.restarts_if_untrained = can_shrink and is_searched_network and begins_untrained and ladder.restart == 0

    def is_turn_of_fallback(self, ladder: Ladder) -> bool:
        """A fallback has drawbacks, so it comes last, unless the other restarts cannot shrink the step size. COLLECTIVE."""
        if not ladder.failed:
            return False
        return not is_auto(self.method, STEP) or not self._can_shrink(ladder)

    def _local_steps(self) -> int:
        """Return the local steps of a round, as far as they are chosen."""
        return local_steps_of(replace(self.method, **scalars(self.parameters)))

    def _keep_default(self, names: list[str], why: str) -> None:
        values = {name: getattr(self.method, name) for name in names}
        self.set(values, Source.DEFAULT, '"auto" cannot choose it here')
        self.warnings.append(ignored_auto(values, why))

    def _take_candidate(self, candidate: Candidate, origins: dict[str, Origin]) -> None:
        """Enter the values of a candidate. One that stays as it was, or has no entry in `origins`, keeps its origin."""
        for name, value in candidate.numbers.items():
            if name in origins and value != self.parameters[name]:
                self.origins[name] = origins[name]
            self.parameters[name] = value
        self.expected = candidate.expected
        self.is_rough = candidate.is_rough
        if measures_target(self.searches.experiment.target):
            self.rounds_to_target = candidate.rounds

    def _report(self, seconds: float) -> None:
        """Log the result of the search. Enter the rounds of its best trial, if that has reached the target."""
        found = self.first
        e = self.searches.experiment
        done = f"step sizes chosen in {seconds:.1f} s"
        if found.rounds is None or (found.is_rough and self.searches.plan.rounds):
            log.info(f"{done}: they had the lowest error at the end of the trials")
            return
        if found.is_rough or e.factors:
            log.info(done)
            return
        goal = "an error reduction by a factor of 1e10"
        if has_error_level(e.target):
            goal = ", ".join(f"{name} = {level:g}" for name, level in e.target.items() if name in VANISHING)
        self.forecast = f"{found.rounds:.0f} rounds for {goal}"
        log.info(f"{done}: the search expects {self.forecast}")

    def _can_shrink(self, ladder: Ladder) -> bool:
        """Whether this restart can have smaller step sizes than the last one that had. COLLECTIVE."""
        return ladder.step <= self.searches.plan.restarts and _has_other_values(self.searches, ladder.last_step_sizes)


def _has_auto_snapshots(e: Experiment) -> bool:
    return isinstance(e.method()[1], SVRG) and "estimator.every" in e.method_keys.on_auto


def ignored_auto(values: dict[str, Any], why: str) -> str:
    return Notice.of(Topic.IGNORED_AUTO, f'using the default {_listed(values)} in place of "auto"', f", because {why}")


def _has_other_values(searches: Searches, numbers: Mapping[str, Any]) -> bool:
    """Whether these values deserve a restart. Those of the formulas do only where they are a guess. COLLECTIVE."""
    if fragile_key(method_of(searches.setup), searches.facts) or searches.plan.finds_rate:
        return True
    setup = searches.setup
    formulas = searches.ranks.share(lambda: formula_values(method_of(setup), searches.facts, str(setup.hood.dtype)))
    return any(numbers.get(name) != value for name, value in formulas.items() if is_auto(setup.method, name))


def _begins_untrained(e: Experiment, checkpoint: Checkpoint | None) -> bool:
    """Whether the attempt is known to start from a random initialization. A user's module may be pretrained."""
    if checkpoint is not None and checkpoint.lost:
        return False
    is_built_in = bool(e.problem_keys.model) and not is_reference(e.problem_keys.model)
    return e.x0 == "random" or (e.x0 == "model" and is_built_in)


def formula_values(method: Method, facts: Facts, dtype: str) -> dict[str, Any]:
    """Return the scalar parameters of a method, with its own formulas in place of "auto"."""
    compressor_of(method).nbytes(facts.d, dtype)  # raises for an unsuitable model size before a run folder exists
    tuned = Formulas(method, facts).tuned()
    values = {one.name: getattr(tuned, one.name) for one in fields(tuned) if one.init}
    return {name: value for name, value in values.items() if isinstance(value, int | float | str | None)}


def scalars(parameters: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in parameters.items() if name not in COMPONENTS}


def _listed(values: dict[str, Any]) -> str:
    return ", ".join(f"{name} = {json.dumps(value)}" for name, value in values.items())


def theory_warnings(configured: Method, method: Method, facts: Facts) -> list[str]:
    """`method` has values for the keys that `configured` has on "auto"."""
    warnings = [*method.check(facts), *reserved.warn_of_clashes(method), *configured.check_chosen_values(method, facts)]
    if facts.estimator == "adamw" and facts.agents > 1 and method.floor is None:
        warnings.append(
            f"{method.label} corrects for differences between the agents' gradients, but AdamW scales each agent's "
            'gradient by its own statistics: on heterogeneous data, use algorithm "primal-dual", which corrects the '
            'gradient inside AdamW, or estimator "momentum"'
        )
    return warnings


def _failure(method: Method, has_target: bool) -> str:
    succeeds = "converges"
    if has_target:
        succeeds = "reaches the target"
    failure = f"the search found no step sizes with which the method {succeeds}"
    if getattr(method, STEP, "auto") != "auto":
        values = f'no values for the keys on "auto" with which the method {succeeds}'
        failure = f"with step_size = {method.step_size:g}, the search found {values}"
    return f"{failure}, so their defaults are used: better ones may exist"
