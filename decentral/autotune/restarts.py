"""The step sizes of a run's first attempt and of its restarts."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.algorithms.facts import Facts
from decentral.autotune import direct, nonconvex, step_sizes
from decentral.autotune.constants import MAX_DATA_ENTRIES, STRONG_RESTART_DIVISOR, STRONG_RESTARTS
from decentral.autotune.long_trials import Goal, is_strong, mixing_field
from decentral.autotune.own_models import Scorer
from decentral.autotune.served import Service
from decentral.autotune.surrogate import Losses
from decentral.autotune.trial import gradient_counts
from decentral.data.lazy import Rows
from decentral.errors import DivergedError, ProblemError
from decentral.experiment import Experiment
from decentral.experiment.assembly import without_data
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems import Problem
from decentral.problems.pooled import with_mean_size
from decentral.state import Array

log = logs.Logger(__name__)
MAX_RESTARTS = 3


class Candidate(NamedTuple):
    """The step sizes of one attempt.

    Attributes:
        numbers: Values for the fields that are "auto". If it is empty, the default formulas of the method apply.
        expected: The predicted rounds for the error to fall by a factor of 1e10, or None.
        to_target: The predicted rounds to reach the target, or None.
        seconds: The duration of the search.
    """

    numbers: dict[str, Any]
    expected: float | None = None
    to_target: float | None = None
    seconds: float = 0.0


FORMULAS = Candidate({})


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

    @property
    def varied_keys(self) -> list[str]:
        """The keys that the long trials of `nonconvex` vary."""
        return nonconvex.varied_keys(self.setup, self.problem_facts)

    @property
    def goal(self) -> Goal | None:
        return step_sizes.goal_of(self.setup, self.facts, self.experiment.target)

    @property
    def has_floor(self) -> bool:
        return bool(self.setup.method.floor) or self.facts.estimator == "sgd"

    def first(self) -> Candidate | None:
        """Return the step sizes of the first attempt. COLLECTIVE.

        The result is `FORMULAS` if nothing converged, and None if the method gets no search (see `step_sizes.why_not`).
        """
        has_surrogate = not step_sizes.why_not(self.setup, self.facts, self.experiment.target) or self.goal is not None
        if not has_surrogate and not self.varied_keys:
            return None
        e, method = self.experiment, self.setup.method
        # The canonical form covers the content of users' files. With an error floor, the search depends on the rounds.
        key = f"{method} {json.loads(e.essence)['algorithm']} {self.facts.estimator} {e.target} {self.goal}"
        if self.has_floor:
            key += f" {self.setup.rounds}"
        if e.published:
            key += " published"
        if self.varied_keys:  # These trials depend on the seed and the starting points.
            key += e.essence
        elif e.x0 != "zero":
            key += repr(self.facts.compression_error)
        if key not in self.cache:
            began = time.perf_counter()
            best = self._search()
            seconds = time.perf_counter() - began
            self.cache[key] = Candidate(best[0], best[1] and float(best[1]), best[2], seconds) if best else FORMULAS
        candidate: Candidate = self.cache[key]
        return candidate

    def _search(self) -> Any:
        """Return what `step_sizes.choose` does, on every rank. COLLECTIVE."""
        if self.varied_keys:
            scorer = Scorer(self.setup, self.problem_facts, self.sample(), trains_on_all=self.facts.stochastic)
            with self.ranks.aborting(ProblemError, DivergedError):
                return nonconvex.refine(self.setup, self.facts, scorer, self.varied_keys), None, None
        if step_sizes.exceeds_one_rank(self.setup, self.facts):
            log.info("the problem is large, so trials choose only step_size; decentral tune searches the other keys")
            with self.ranks.aborting(ProblemError, DivergedError):
                return direct.choose(self.setup, self.facts)
        target = self.experiment.target
        return self.on_rank_zero(lambda losses: step_sizes.choose(self.setup, self.facts, losses, target))

    def sample(self) -> Problem:
        """Return the losses of this rank's agents on the samples that the trials of `nonconvex` score."""
        setup = self.setup
        stride = nonconvex.sample_stride(self.problem_facts)
        if setup.data is None or stride == 1:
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
        if self.ranks.size > 1 and self.facts.stochastic and self.goal is None:
            log.warning(
                f"the step-size search sends minibatch gradients (batch = {self.facts.batch}) to rank 0, and they can "
                'reveal samples: to avoid this, set the step sizes to numbers in place of "auto"'
            )
        service = Service(self.setup, self.ranks, self.losses, gradient_counts)
        return service.run(search)

    def _is_mapped_and_large(self) -> bool:
        """Whether rank 0 should read only the subsample for the surrogate. The proximal search cannot be served."""
        data = self.setup.data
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


def candidates(searches: Searches, first: Candidate, formulas: Mapping[str, Any]) -> Iterator[Candidate]:
    """The step sizes of successive attempts: `first`, and then ever smaller ones.

    `formulas` has the values of the method's own formulas.
    """
    yield first
    method, d = searches.setup.method, searches.facts.d
    if mixing := _fragile_mixing(searches):
        values = {**formulas, **first.numbers}
        for restart in range(1, STRONG_RESTARTS + 1):
            smaller = {mixing: values[mixing] / STRONG_RESTART_DIVISOR**restart}
            if "step_size" in first.numbers:  # Only the gradient steps damp the errors, so they shrink less.
                least = formulas["step_size"]
                if searches.has_floor or searches.varied_keys:
                    least = min(least, values["step_size"])
                smaller["step_size"] = max(values["step_size"] / 1.5**restart, least)
            yield Candidate(first.numbers | smaller, first.expected and first.expected * 2**restart)
        return
    if first.expected is None:
        if searches.varied_keys:
            yield FORMULAS
        return
    for restart in range(1, MAX_RESTARTS + 1):
        smaller = step_sizes.more_careful(first.numbers, method, d, restart)
        if not smaller:
            yield FORMULAS
            return
        slowdown = max(first.numbers[name] / value for name, value in smaller.items())
        yield Candidate(first.numbers | smaller, first.expected * slowdown if restart < MAX_RESTARTS else None)


def _fragile_mixing(searches: Searches) -> str:
    """Return the field on "auto" that amplifies the errors of strong compression, or "". It needs no search."""
    method = searches.setup.method
    return mixing_field(method) if is_strong(method, searches.facts.d) else ""


def may_restart(searches: Searches, chosen: Candidate, restart: int) -> bool:
    """Whether `candidates` has another after `chosen`, which is that of this restart."""
    if _fragile_mixing(searches):
        return restart < STRONG_RESTARTS
    if searches.varied_keys:
        return restart == 0
    return chosen.expected is not None and restart < MAX_RESTARTS


def describe(first: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """The warning for a run that has restarted, from the parameters of its first and of its current attempt."""
    changes = [
        f"{name} = {value:.3g} in place of {first[name]:.3g}"
        for name, value in now.items()
        if isinstance(value, float) and isinstance(first.get(name), float) and value != first[name]
    ]
    values = ", ".join(changes) or "other values"
    return f"the automatically chosen step sizes failed, so the run restarted with {values}, from round 0"
