"""Run the plan of a setup once, on rank 0 or on all ranks, and keep its result."""

import dataclasses
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass
from functools import cached_property
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.algorithms.choice import Origin, Source
from decentral.algorithms.facts import Facts
from decentral.autotune import climb, measured_error, prices, progress, search
from decentral.autotune.candidate import Candidate, NoValues, Result
from decentral.autotune.constants import MAX_DATA_ENTRIES
from decentral.autotune.method import method_of
from decentral.autotune.own_models import Scorer
from decentral.autotune.plan import Place, Plan, make_plan
from decentral.autotune.served import Service
from decentral.autotune.surrogate import Losses
from decentral.autotune.testbed import Subject
from decentral.data.lazy import Rows
from decentral.errors import DivergedError, ProblemError
from decentral.experiment import Experiment
from decentral.experiment.assembly import without_data
from decentral.experiment.factors import FACTORS
from decentral.experiment.named_run import NamedRun
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems import Problem
from decentral.problems.pooled import with_mean_size
from decentral.state import Array


@dataclass(frozen=True)
class Searches:
    """Runs step-size searches for one setup.

    `cache` holds the results of earlier searches with the same graph, data and problem.
    `has_tried_smoothness` says that the L of the `facts` comes from trials, because the problem has none.
    """

    experiment: Experiment
    run: NamedRun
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
        plan = make_plan(self.setup, self.problem_facts, self.experiment.target)
        if plan.seconds and self.experiment.newton_finish:  # A search must not cost more than the rounds may.
            return dataclasses.replace(plan, seconds=min(plan.seconds, prices.beside_newton(self.setup, self.facts)))
        return plan

    def with_values(self, values: Mapping[str, Any]) -> Searches:
        """Return the searches for the same method with other values of some keys."""
        method = method_of(self.setup)
        setup = dataclasses.replace(self.setup, method=dataclasses.replace(method, **values))
        return dataclasses.replace(self, setup=setup)

    def with_measured_error(self) -> Searches:
        """Return the searches whose facts have the compressor's error, if a formula needs it. COLLECTIVE."""
        with self.ranks.aborting(ProblemError):
            return dataclasses.replace(self, facts=measured_error.on_first_vectors(self.setup, self.facts))

    def first(self) -> Result:
        """Return the step sizes of the first attempt, or the reason why the formulas stay. COLLECTIVE."""
        if self.plan.place is None:
            return NoValues.NO_TRIALS
        e, method = self.experiment, self.setup.method
        # The canonical form covers the content of users' files.
        table = json.loads(self.run.canonical)["algorithm"]
        if e.factors:  # They act after the search, so one search serves them all.
            del table[FACTORS]
        key = f"{method} {table} {self.setup.oracle.estimator} {vars(self.facts)} {e.target} {self.plan!r}"
        key += f" {e.has_auto_rounds}"
        start = self._start_of_trials()
        if self.plan.place is Place.RANKS or start is not None:  # These depend on the seed and the starting points.
            key += self.run.canonical
        if key not in self.cache:
            self.cache[key] = self._search(start)
        found: Result = self.cache[key]
        return found

    def counted(self) -> Result:
        """Return the result of `first` if its trials count the rounds of the run. COLLECTIVE."""
        return self.first() if self.plan.counts_rounds else NoValues.NO_TRIALS

    def account(self, found: Result) -> str:
        """Return the plan in a line, with what became of it."""
        if isinstance(found, NoValues) and found is not NoValues.NO_TRIALS:
            return f"{self.plan}; {found.value}, so the formulas stayed"
        if isinstance(found, Candidate) and self.plan.place and found.place not in ("", self.plan.place.value):
            return f"{self.plan}; the last trials ran {found.place}"
        return str(self.plan)

    def origins(self, found: Candidate) -> dict[str, Origin]:
        """Return the origin of each value of `first` that its trials have varied. The others follow from the formulas."""
        plan = self.plan
        if plan.place is None:
            return {}
        trials = f"trials {found.place or plan.place.value}"
        origin = Origin(Source.SEARCH, trials)
        if found.derivation:
            origin = Origin(Source.DERIVED, f"from {trials}, {found.derivation}")
        return dict.fromkeys(plan.keys, origin)

    def _start_of_trials(self) -> Array | None:
        """Return the start of agent 0 for trials on rank 0, or None if they begin at zero. COLLECTIVE.

        On a nonconvex loss, zero may be a saddle point, or lead to another minimum than the run's start.
        """
        setup = self.setup
        if setup.problem.convex or self.plan.place is Place.RANKS:
            return None
        start = setup.hood.sum(setup.start[setup.hood.agents == 0].sum(axis=0, dtype=np.float64))
        return start if start.any() else None

    def _search(self, start: Array | None) -> Result:
        """Run the trials of the plan. COLLECTIVE."""
        progress.add_keys(self.plan.keys)
        if self.plan.place is Place.RANKS:
            has_target = bool(self.experiment.target)
            scorer = Scorer(self.setup, self.problem_facts, self.sample(), self.facts.stochastic, has_target)
            with self.ranks.aborting(ProblemError, DivergedError):
                return climb.search(self.setup, self.facts, scorer, self.plan)

        def as_plain_data(losses: Losses) -> Any:
            subject = Subject(self.setup, self.facts, losses, self.experiment.target, start)
            found = climb.search_alone(subject, self.plan) if self.plan.trials else search.search(subject, self.plan)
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
        if setup.data is None or stride == 1 or self.problem_facts.L > 0:
            return setup.problem
        problem = setup.data.problem(self.experiment, setup.graph.ids[setup.hood.agents], stride)
        return with_mean_size(problem, setup.problem, stride)

    def on_rank_zero(self, search: Callable[[Losses], Any]) -> Any:
        """Call `search` on rank 0 with the losses of all agents, and return its result on every rank. COLLECTIVE.

        If each agent has its own data file, or a large file is mapped, the other ranks compute their agents' gradients for rank 0.
        """
        if self._is_mapped_and_large():
            mapped = Service(self.setup, self.ranks, self.losses)

            def losses(agents: Array, every: int) -> Problem:
                return mapped.losses(agents, every) if every == 1 else self.losses(agents, every)

            return mapped.run(lambda _: search(losses))
        if self.setup.data is None or self.setup.data.shares is None:
            return self.ranks.share(lambda: search(self.losses))
        service = Service(self.setup, self.ranks, self.losses)
        return service.run(search)

    def _is_mapped_and_large(self) -> bool:
        """Whether rank 0 should read only the subsample for the surrogate. Only full gradients are served."""
        data = self.setup.data
        if self.plan.place is Place.PROBLEM or self.plan.may_check:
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
