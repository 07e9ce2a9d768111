"""The defaults for a user's own data. They give the model of scikit-learn on the pooled rows.

                              own data                 benchmark data, and published = true
    data.weighting            "samples"                "equal"
    data.intercept            "free"                   false; "free" for diabetes
    data.intercept = true     is "free"                is "penalized"
    problem.l2                1/n                      0.1
    problem.precondition      "auto"                   false
    numbers as targets        stay numbers             two values become ±1

Benchmark data are the named sets, LibSVM text, and a task that the run partitions. Only the set-up can tell the last two
from own data. So a configuration has `defaults` = CURRENT and leaves these keys open, and the functions here read them.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any

from msgspec.structs import replace

from decentral import problems
from decentral.data.dataset import FREE, PENALIZED
from decentral.experiment.schema import CURRENT, FORMER, Experiment
from decentral.problems import AUTO, PRECONDITION


def with_defaults(e: Experiment, given: Mapping[str, Any]) -> Experiment:
    """Return a parsed experiment with the defaults for its data. `given` is the configuration as the user wrote it."""
    if not e.may_have_own_data or given.get("defaults") == FORMER:
        return with_former_defaults(e)
    problem = dict(e.problem)
    written = given.get("problem", {})
    if problem["name"] in problems.LINEAR and not e.is_on_named_data:
        if written.get("l2", AUTO) == AUTO:
            problem["l2"] = AUTO
        if problems.can_precondition(problem):
            problem[PRECONDITION] = written.get(PRECONDITION, AUTO)
    return replace(e, defaults=CURRENT, problem=problem)


def with_former_defaults(e: Experiment) -> Experiment:
    """Return the experiment with the defaults of benchmark data, which all data had up to 0.16.0. It has that release's digest."""
    data = e.data
    if data.get("weighting") == "equal" or data.get("intercept") == PENALIZED:
        data = copy(data)  # It may hold the samples of this rank.
        if data.get("weighting") == "equal":
            del data["weighting"]
        if data.get("intercept") == PENALIZED:
            data["intercept"] = True
    problem = e.problem
    if problem["name"] in problems.LINEAR:
        problem = problems.resolved(problem)
    return replace(e, defaults=FORMER, problem=problem, data=data)


def intercept_of(e: Experiment) -> Any:
    """Return the value of data.intercept for the readers. True is a penalized constant."""
    if e.defaults == FORMER or e.problem["name"] not in problems.LINEAR:
        return e.data.get("intercept", False)
    intercept = e.data.get("intercept", FREE)
    if intercept is True:
        return FREE
    return intercept


def with_intercept(e: Experiment, table: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a table [data] that names the intercept of `e`."""
    table = copy(table)
    if intercept := intercept_of(e):
        table["intercept"] = intercept
    return table


def has_free_intercept(e: Experiment) -> bool:
    return bool(intercept_of(e) == FREE)


def default_l2(problem_name: str, classes: int, total_weight: float) -> float:
    """Return the l2 of C = 1 and alpha = 1. For two classes, softmax has the weights ±w/2 in place of w."""
    if problem_name == "softmax" and classes == 2:
        return 2 / total_weight
    return 1 / total_weight
