"""The step sizes of a run's first attempt and of its restarts."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from functools import cached_property
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.algorithms.base import Fallback, compressor_of, is_auto
from decentral.algorithms.choice import Origin, Source
from decentral.algorithms.facts import Facts
from decentral.autotune import climb, strategies
from decentral.autotune.candidate import Candidate, NoValues, Result
from decentral.autotune.constants import MAX_DATA_ENTRIES, NEGLIGIBLE_VARIANCE, STRONG_RESTART_DIVISOR
from decentral.autotune.formulas import Formulas
from decentral.autotune.method import Method, method_of
from decentral.autotune.own_models import Scorer
from decentral.autotune.plan import REFERENCE, STEP, Place, Plan, Strategy, make_plan
from decentral.autotune.served import Service
from decentral.autotune.surrogate import Losses
from decentral.autotune.testbed import Subject
from decentral.autotune.trial import gradient_counts
from decentral.data.lazy import Rows
from decentral.errors import DivergedError, Notice, ProblemError, Topic
from decentral.experiment import Experiment
from decentral.experiment.assembly import without_data
from decentral.experiment.factors import FACTORS
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems import Problem
from decentral.problems.pooled import with_mean_size
from decentral.state import Array

FORMULAS = Candidate({})
RESTART_FACTORS = (0.5, 0.125)
"""Factors of the step size in successive restarts. The last resort is the formulas."""
OVER_RELAXED_FACTORS = (1.0, 0.25)
"""The same if the first restart only takes back an unsafe over-relaxation."""
UNSAFE = 1.05
"""A mixing step is unsafe from this multiple of the safe one on. Taking back less would repeat the failure."""


@dataclass(frozen=True)
class Searches:
    """Runs step-size searches for one setup.

    `cache` holds the results of earlier searches with the same graph, data and problem.
    `has_tried_smoothness` says that the L of the `facts` comes from trials, because the problem has none.
    """

    experiment: Experiment
    setup: Setup
    facts: Facts
    ranks: Ranks
    cache: dict[str, Any]
    has_tried_smoothness: bool = False

    @property
    def problem_facts(self) -> Facts:
        if self.has_tried_smoothness:
            return self.facts.with_smoothness(math.nan)
        return self.facts

    @cached_property
    def plan(self) -> Plan:
        return make_plan(self.setup, self.problem_facts, self.experiment.target)

    def with_values(self, values: Mapping[str, Any]) -> Searches:
        """Return the searches for the same method with other values of some keys."""
        method = method_of(self.setup)
        setup = dataclasses.replace(self.setup, method=dataclasses.replace(method, **values))
        return dataclasses.replace(self, setup=setup)

    @property
    def has_floor(self) -> bool:
        return bool(self.setup.method.floor) or self.facts.estimator == "sgd"

    def first(self) -> Result:
        """Return the step sizes of the first attempt, or the reason why the formulas stay. COLLECTIVE."""
        if self.plan.place is None:
            return NoValues.NO_TRIALS
        e, method = self.experiment, self.setup.method
        # The canonical form covers the content of users' files. With an error floor, the search depends on the rounds.
        table = json.loads(e.essence)["algorithm"]
        if e.factors:  # They act after the search, so one search serves them all.
            del table[FACTORS]
        key = f"{method} {table} {self.facts.estimator} {e.target} {self.plan}"
        if self.has_floor:
            key += f" {self.setup.rounds}"
        if e.published:
            key += " published"
        if self.plan.place is Place.RANKS:  # These trials depend on the seed and the starting points.
            key += e.essence
        elif e.x0 != "zero":
            key += repr(self.facts.compression_error)
        if key not in self.cache:
            self.cache[key] = self._search()
        found: Result = self.cache[key]
        return found

    def account(self, found: Result) -> str:
        """Return the plan in a line, with what became of it."""
        if isinstance(found, NoValues) and found is not NoValues.NO_TRIALS:
            return f"{self.plan}; {found.value}, so the formulas stayed"
        if isinstance(found, Candidate) and found.remark:
            return f"{self.plan}; {found.remark}"
        return str(self.plan)

    def origins(self, found: Candidate) -> dict[str, Origin]:
        """Return the origin of each value of `first` that its trials have varied. The others follow from the formulas."""
        plan = self.plan
        if found.remark and plan.fallback:
            plan = plan.fallback
        origin = Origin(Source.SEARCH, plan.summary)
        if found.derivation:
            origin = Origin(Source.DERIVED, f"from {plan.summary}, {found.derivation}")
        return dict.fromkeys(plan.keys, origin)

    def _search(self) -> Result:
        """Run the trials of the plan. COLLECTIVE."""
        if self.plan.place is Place.RANKS:
            scorer = Scorer(self.setup, self.problem_facts, self.sample(), trains_on_all=self.facts.stochastic)
            with self.ranks.aborting(ProblemError, DivergedError):
                return climb.search(self.setup, self.facts, scorer, self.plan)

        def as_plain_data(losses: Losses) -> Any:
            found = strategies.search(Subject(self.setup, self.facts, losses, self.experiment.target), self.plan)
            if isinstance(found, NoValues):
                return found.value
            return astuple(found)

        sent = self.on_rank_zero(as_plain_data)
        if isinstance(sent, str):
            return NoValues(sent)
        return Candidate(*sent)

    def sample(self) -> Problem:
        """Return the losses of this rank's agents on the samples that the trials of `climb` score."""
        setup = self.setup
        stride = climb.sample_stride(self.problem_facts)
        if setup.data is not None:
            stride = setup.data.safe_stride(stride)
        if setup.data is None or stride == 1 or (setup.problem.convex and self.problem_facts.L > 0):
            return setup.problem
        problem = setup.data.problem(self.experiment, setup.graph.ids[setup.hood.agents], stride)
        return with_mean_size(problem, setup.problem, stride)

    def on_rank_zero(self, search: Callable[[Losses], Any]) -> Any:
        """Call `search` on rank 0 with the losses of all agents, and return its result on every rank. COLLECTIVE.

        If each agent has its own data file, or a large file is mapped, the other ranks compute their agents' gradients for rank 0.
        """
        if self._is_mapped_and_large():
            mapped = Service(self.setup, self.ranks, self.losses, gradient_counts)

            def losses(agents: Array, every: int) -> Problem:
                return mapped.losses(agents, every) if every == 1 else self.losses(agents, every)

            return mapped.run(lambda _: search(losses))
        if self.setup.data is None or self.setup.data.shares is None:
            return self.ranks.share(lambda: search(self.losses))
        service = Service(self.setup, self.ranks, self.losses, gradient_counts)
        return service.run(search)

    def _is_mapped_and_large(self) -> bool:
        """Whether rank 0 should read only the subsample for the surrogate. Only full gradients are served."""
        data = self.setup.data
        if self.facts.stochastic and self.plan.place is Place.ONE_PROCESS:
            return False
        if self.ranks.size == 1 or data is None or data.shares or self.setup.problem.nonsmooth_term:
            return False
        return isinstance(data.dataset.X, Rows) and data.dataset.X.size > 2 * MAX_DATA_ENTRIES

    def losses(self, agents: Array, every: int) -> Problem:
        """Build the float64 losses of these agents in this process, keeping one sample in `every`."""
        e, setup = self.experiment, self.setup
        if every == 1 and e.dtype == "float64" and np.array_equal(agents, setup.hood.agents):
            return setup.problem
        exact, ids = replace(e, dtype="float64"), setup.graph.ids[agents]
        if setup.data is None:
            return without_data(exact, ids, setup.graph.n_agents + len(e.gone))
        problem = setup.data.problem(exact, ids, every, in_file=len(agents) > setup.hood.n)
        return with_mean_size(problem, setup.problem, every)


@dataclass(frozen=True)
class Ladder:
    """The position of an attempt among the restarts of its run. One of them may try the method's `fallback`.

    Attributes:
        failed: The parameters of the earlier attempts. They are unknown if a program asks for a restart by its number.
        restart: The number of this attempt, from 0.
    """

    fallback: Fallback | None
    failed: Sequence[Mapping[str, Any]]
    restart: int

    @property
    def fallback_values(self) -> dict[str, Any]:
        if self.fallback is None:
            return {}
        return self.fallback.values

    @property
    def has_untried_fallback(self) -> bool:
        if self.fallback is None or len(self.failed) < self.restart:
            return False
        return not any(map(self._has_fallback_values, self.failed))

    @property
    def step(self) -> int:
        """The index of this attempt in `candidates`."""
        return self.restart - sum(map(self.is_fallback, self.failed))

    @property
    def last_step_sizes(self) -> Mapping[str, Any]:
        """The parameters of the last attempt that took one of the `candidates`."""
        return [parameters for parameters in self.failed if not self.is_fallback(parameters)][-1]

    def is_fallback(self, parameters: Mapping[str, Any]) -> bool:
        """Whether an attempt has the values of the fallback, which the first one lacked."""
        if not self.failed or self._has_fallback_values(self.failed[0]):
            return False
        return self._has_fallback_values(parameters)

    def after(self, parameters: Mapping[str, Any]) -> Ladder:
        """Return the position of the next attempt, if this one fails with these parameters."""
        return Ladder(self.fallback, [*self.failed, parameters], self.restart + 1)

    def description(self, first: Mapping[str, Any], now: Mapping[str, Any]) -> str:
        """Return the warning for a run that has restarted."""
        if self.fallback is not None and self.is_fallback(now):
            return f"{describe(first, now)}. {self.fallback.drawback}"
        return Notice.of(Topic.RESTART, describe(first, now))

    def _has_fallback_values(self, parameters: Mapping[str, Any]) -> bool:
        return self.fallback_values.items() <= parameters.items()


def candidates(searches: Searches, first: Candidate, formulas: Mapping[str, Any]) -> Iterator[Candidate]:
    """The step sizes of successive attempts: `first`, and then ever smaller ones.

    `formulas` has the values of the method's own formulas.
    """
    yield first
    plan = searches.plan
    if plan.fragile_key == REFERENCE:
        for restart in range(1, plan.restarts + 1):
            yield _with_slower_reference(searches, first, formulas, restart)
        return
    if mixing := plan.fragile_key:
        values = {**formulas, **first.numbers}
        for restart in range(1, plan.restarts + 1):
            smaller = {mixing: values[mixing] / STRONG_RESTART_DIVISOR**restart}
            if "step_size" in first.numbers:  # Only the gradient steps damp the errors, so they shrink less.
                least = formulas["step_size"]
                if searches.has_floor or plan.strategy in (Strategy.CLIMB, Strategy.BALANCE):
                    least = min(least, values["step_size"])
                smaller["step_size"] = max(values["step_size"] / 1.5**restart, least)
            yield Candidate(first.numbers | smaller, first.expected and first.expected * 2**restart, is_rough=True)
        return
    method = dataclasses.replace(method_of(searches.setup), **{**formulas, **first.numbers})
    for restart in range(1, plan.restarts):
        smaller = more_careful(first.numbers, method, searches.facts, restart)
        if not smaller:
            break
        slowdown = max(first.numbers[name] / value for name, value in smaller.items())
        yield Candidate(first.numbers | smaller, first.expected and first.expected * slowdown, is_rough=True)
    yield FORMULAS


def more_careful(numbers: dict[str, Any], method: Method, facts: Facts, restart: int) -> dict[str, Any]:
    """Return smaller values for some of the searched `numbers`, which `method` has, for restart 1 or 2.

    An empty result means that the default formulas apply. Mixing amplifies compression noise, so it shrinks too.
    """
    mixing_step = numbers.get("mixing_step", 0.0)
    safe = method.safe_mixing_step(facts)
    factor = RESTART_FACTORS[restart - 1]
    if safe is not None and mixing_step > UNSAFE * safe:
        factor = OVER_RELAXED_FACTORS[restart - 1]
    omega = compressor_of(method).omega(facts.d)
    names = [STEP]
    if omega is None or omega > NEGLIGIBLE_VARIANCE:
        names += ["mixing_step", "dual_step"]
    smaller = {name: numbers[name] * factor for name in names if name in numbers}

    # A safe over-relaxation stays at first, because on a dense graph it allows a much larger step size.
    most_mixing = 1.0
    if safe is not None and restart == 1:
        most_mixing = safe
    if smaller.get("mixing_step", mixing_step) > most_mixing:
        smaller["mixing_step"] = most_mixing
    return smaller


def _with_slower_reference(
    searches: Searches, first: Candidate, formulas: Mapping[str, Any], restart: int
) -> Candidate:
    """Halve the reference step beyond what the smaller step sizes need. Less mixing alone would damp less."""
    method = method_of(searches.setup)
    values = {**formulas, **first.numbers}
    smaller = {name: values[name] / 1.25**restart for name in (STEP, "mixing_step") if is_auto(method, name)}
    stable = Formulas(dataclasses.replace(method, **smaller), searches.facts).tuned().reference_step
    smaller[REFERENCE] = min(stable, values[REFERENCE]) / 2**restart
    return Candidate(first.numbers | smaller, first.expected and first.expected * 2**restart, is_rough=True)


def describe(first: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """The warning for a run that has restarted, from the parameters of its first and of its current attempt."""
    changes = [
        f"{name} = {value:.3g} in place of {first[name]:.3g}"
        for name, value in now.items()
        if isinstance(value, float) and isinstance(first.get(name), float) and value != first[name]
    ]
    has_other_numbers = bool(changes)
    changes += [
        f'{name} = "{value}" in place of "{first[name]}"'
        for name, value in now.items()
        if isinstance(value, str) and value != first.get(name, value)
    ]
    values = ", ".join(changes) or "other values"
    failure = "the automatically chosen step sizes failed"
    if changes and not has_other_numbers:
        failure = "the first attempt was unstable"
    return f"{failure}, so the run restarted with {values}, from round 0"
