"""Run the strategy of a plan in one process. Rank 0 does that, so the result does not depend on the number of ranks."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from decentral.algorithms.base import is_auto
from decentral.autotune import climb, grid, pattern
from decentral.autotune import constants as c
from decentral.autotune.candidate import Candidate, NoValues, Result
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.own_models import Scorer
from decentral.autotune.plan import Place, Plan, Strategy, without_compression
from decentral.autotune.testbed import Subject
from decentral.estimators import Oracle
from decentral.loop import Setup
from decentral.neighborhood import InProcess

SPARSE_STEP = 0.7
"""With a biased sparsifier, LEAD and CEDAS get this share of the step size that suits uncompressed messages."""


@np.errstate(all="ignore")
def search(subject: Subject, plan: Plan) -> Result:
    """Return values for the keys on "auto", or the reason why the trials have found none."""
    if plan.strategy is Strategy.CLIMB:
        return _by_climbing(subject, plan)
    if plan.uncompressed is not None:
        return _by_uncompressed(subject, plan, plan.uncompressed)
    if plan.strategy is Strategy.GRID:
        return grid.search(subject, plan)
    return pattern.search(subject, plan)


def _by_climbing(subject: Subject, plan: Plan) -> Result:
    setup, facts = subject.setup, subject.facts
    problem = subject.losses(np.arange(facts.agents), 1)
    hood = InProcess(setup.graph, setup.weights)
    alone = Setup(setup.method, hood, Oracle(problem, setup.oracle.estimator, hood.agents))
    return climb.search(alone, facts, Scorer(alone, facts, problem, trains_on_all=True), plan)


def _by_uncompressed(subject: Subject, plan: Plan, uncompressed_plan: Plan) -> Result:
    """Take the result of long trials only if they reach the target. Otherwise search only the step size."""
    method = subject.method
    plain_setup, plain_facts = without_compression(subject.setup, subject.facts)
    uncompressed = pattern.search(replace(subject, setup=plain_setup, facts=plain_facts), uncompressed_plan)
    if isinstance(uncompressed, NoValues):
        return uncompressed
    assert uncompressed.expected is not None
    may_reach_target = (uncompressed.to_target or uncompressed.expected) <= plan.rounds
    if may_reach_target and plan.place is Place.ONE_PROCESS:
        found = grid.search(subject, plan)
        if isinstance(found, Candidate):
            return found
    settled = method
    if is_auto(method, "step_size"):
        settled = replace(method, step_size=SPARSE_STEP * uncompressed.numbers["step_size"])
    tuned = Formulas(settled, subject.facts).tuned()
    reference_rounds = c.DIGITS * math.log(10) / (2 * tuned.reference_step)
    expected = max(uncompressed.expected / SPARSE_STEP, reference_rounds)
    remark = "they could not reach the target, so the formulas for a sparsifier decided"
    numbers = open_values(method, tuned)
    return Candidate(numbers, expected, is_rough=True, remark=remark, derivation="shortened for the sparsifier")
