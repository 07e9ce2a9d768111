"""The two objectives of data.objective, which are sets of defaults.

                              "pooled"                 "benchmark"
    data.weighting            "samples"                "equal"
    data.intercept            "free"                   false
    data.intercept = true     is "free"                is "penalized"
    problem.l2                1/n                      0.1
    problem.precondition      "auto"                   false
    numbers as targets        stay numbers             two values become ±1

The first gives the model of scikit-learn on the pooled rows, and the second that of the papers. With "auto", the data decide.
Named and synthetic sets have the second, though diabetes gets a free intercept. So has a task that the run partitions other
than by group, which only the set-up can tell. All other data have the first.
"""

from collections.abc import Mapping
from copy import copy
from typing import Any

from msgspec.structs import replace

from decentral import problems
from decentral.data.dataset import FREE, PENALIZED, Dataset
from decentral.errors import ConfigError, unknown
from decentral.experiment.schema import BENCHMARK, BY_FORMAT, OBJECTIVE, OBJECTIVES, POOLED, Experiment
from decentral.problems import AUTO, PRECONDITION

BENCHMARK_L2 = 0.1


def pop_objective(content: dict[str, Any]) -> str:
    """Remove data.objective from a configuration, and return its value. It concerns no reader of data."""
    objective = content.get("data", {}).pop("objective", AUTO)
    if objective not in (*OBJECTIVES, BY_FORMAT):
        raise ConfigError(unknown(OBJECTIVE, objective, OBJECTIVES))
    return str(objective)


def with_defaults(e: Experiment, objective: str, given: Mapping[str, Any]) -> Experiment:
    """Return a parsed experiment with the defaults of an objective. `given` is the configuration as the user wrote it."""
    if objective == POOLED and not (e.names_data or e.is_task):
        raise ConfigError(
            f'{OBJECTIVE} = "{POOLED}" needs samples, and problem "{e.problem["name"]}" has none: remove it'
        )
    if objective == BENCHMARK or not (e.may_have_own_data or objective == POOLED):
        return as_benchmark(e)
    e = replace(e, objective=objective)
    problem = dict(e.problem)
    written = given.get("problem", {})
    if problems.is_linear(problem["name"]) and e.has_own_data:
        has_own_default = problems.load(problem["name"]).l2 != BENCHMARK_L2
        if written.get("l2") == AUTO or not ("l2" in written or has_own_default):
            problem["l2"] = AUTO
        if problems.can_precondition(problem):
            problem[PRECONDITION] = written.get(PRECONDITION, AUTO)
        elif problem["name"] not in problems.LINEAR:  # Without the key, a stored run has `Former.PLAIN_COORDINATES`.
            problem[PRECONDITION] = False
    if objective == BY_FORMAT:
        problem = without_automatic_scaling(problem)
    return replace(e, problem=problem)


def without_automatic_scaling(problem: dict[str, Any]) -> dict[str, Any]:
    """Return a table [problem] for the objective `BY_FORMAT`, which never preconditions `l1` or `box`."""
    if problem["name"] not in problems.LINEAR or not problems.has_nonsmooth_term(problem):
        return problem
    return {key: value for key, value in problem.items() if key != PRECONDITION or value is True}


def as_benchmark(e: Experiment) -> Experiment:
    """Return the experiment with the objective "benchmark"."""
    data = e.data
    if data.get("weighting") == "equal" or data.get("intercept") == PENALIZED:
        data = copy(data)  # It may hold the samples of this rank.
        if data.get("weighting") == "equal":
            del data["weighting"]
        if data.get("intercept") == PENALIZED:
            data["intercept"] = True
    problem = e.problem
    if problems.is_linear(problem["name"]):
        problem = problems.resolved(problem)
    return replace(e, objective=BENCHMARK, problem=problem, data=data)


def intercept_of(e: Experiment) -> Any:
    """Return the value of data.intercept for the readers. True is a penalized constant."""
    if e.objective == BENCHMARK or not problems.is_linear(e.problem["name"]):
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


def require_intercept(e: Experiment) -> None:
    """Raise ConfigError if a linear model with a penalty of its own would silently lack the intercept."""
    name = e.problem["name"]
    if not e.has_own_data or "intercept" in e.data or problems.is_linear(name):
        return
    if problems.is_linear_class(problems.load(name)):
        raise ConfigError(
            f'problem "{name}" replaces more than the loss, so its penalty may apply to an intercept. '
            "Set data.intercept = true for a constant feature that is penalized like the others, or false for none"
        )


def keeps_coordinates(e: Experiment) -> bool:
    """Whether problem.precondition is "auto" beside a fixed step size, and so cannot turn itself on."""
    if problems.preconditioning_of(e.problem) != AUTO:
        return False
    method, estimator = e.method()
    step_sizes = (getattr(method, "step_size", None), getattr(estimator, "step_size", AUTO))
    return bool(e.schedule.a) or any(step_size != AUTO for step_size in step_sizes)


def is_published_matrix(e: Experiment, dataset: Dataset) -> bool:
    """Whether a published run has data that are no table with named columns. Their condition number may be chosen."""
    return e.published and not (e.data.get("name") == "file" and dataset.columns)


def default_l2(targets: str, classes: int, total_weight: float) -> float:
    """Return the l2 of C = 1 and alpha = 1. For two classes, softmax has the weights ±w/2 in place of w."""
    if targets == "classes" and classes == 2:
        return 2 / total_weight
    return 1 / total_weight
