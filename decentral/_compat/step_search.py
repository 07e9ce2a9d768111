"""The functions of `decentral.steps` and `decentral.autotune.step_sizes` that only programs of earlier releases call."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from decentral.algorithms.facts import Facts
from decentral.autotune import candidate, constants, search, strategies
from decentral.autotune.climb import learning_rate, sample_stride
from decentral.autotune.plan import Goal, make_plan, seconds
from decentral.autotune.restarts import more_careful
from decentral.autotune.surrogate import Losses
from decentral.autotune.testbed import Subject
from decentral.loop import Setup
from decentral.neighborhood import InProcess

__all__ = ["SINGLE", "choose", "late", "more_careful", "raced", "searched_again", "seconds", "why_not"]

SINGLE = constants.FIELDS
late = search.biased_gossip


class Candidate(candidate.Candidate):
    """A candidate that unpacks to its first three fields."""

    def __getitem__(self, index: Any) -> Any:
        return (self.numbers, self.expected, self.to_target)[index]

    def __len__(self) -> int:
        return 3


def choose(
    made: Setup, facts: Facts, losses: Losses, target: Mapping[str, float], second: bool = False
) -> Candidate | None:
    """Return the result of `strategies.search`, or None if it has no values. `second` is ignored."""
    found = strategies.search(Subject(made, facts, losses, target), make_plan(made, facts, target))
    if isinstance(found, candidate.NoValues):
        return None
    return Candidate(**vars(found))


def why_not(made: Setup, facts: Facts, target: Mapping[str, float]) -> str:
    """Return the reason why no search can predict the rounds of the method to this target, or ""."""
    plan = make_plan(made, facts, target)
    if plan.goal is Goal.ROUNDS:
        return ""
    return plan.why


def searched_again(method: Any, facts: Facts) -> bool:
    """Always False: a failed run gets no second search."""
    return False


def raced(made: Setup, facts: Facts, losses: Losses) -> float:
    """Return the L of `learning_rate` with all agents in this process."""
    facts = facts.with_smoothness(math.nan)
    problem = losses(np.arange(facts.agents), sample_stride(facts))
    rows = made.start if len(made.start) == facts.agents else made.start[0]
    start = np.broadcast_to(rows, (problem.n, problem.d)).astype(np.float64)
    return 1 / learning_rate(
        Setup(made.method, InProcess(made.graph, made.weights), made.oracle, start), facts, problem
    )
