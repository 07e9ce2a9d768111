"""The two objectives of data.objective, which are sets of defaults. Their rules are in `defaults`.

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
from typing import Any

from msgspec.structs import replace

from decentral import problems
from decentral.data.dataset import FREE, PENALIZED, Dataset
from decentral.errors import ConfigError, unknown
from decentral.experiment import defaults
from decentral.experiment.digest import BENCHMARK, BY_FORMAT, OBJECTIVE, OBJECTIVES, POOLED
from decentral.experiment.schema import Experiment
from decentral.problems import AUTO, PRECONDITION


def pop_objective(content: dict[str, Any]) -> str:
    """Remove data.objective from a configuration, and return its value. It concerns no reader of data."""
    objective = content.get("data", {}).pop("objective", AUTO)
    if objective not in (*OBJECTIVES, BY_FORMAT):
        raise ConfigError(unknown(OBJECTIVE, objective, OBJECTIVES))
    return str(objective)


def in_normal_form(e: Experiment, given: Mapping[str, Any]) -> Experiment:
    """Return the one form of all configurations with this objective. `given` is the user's table [problem]."""
    if e.objective == POOLED and not (e.names_data or e.is_task):
        raise ConfigError(
            f'{OBJECTIVE} = "{POOLED}" needs samples, and problem "{e.problem["name"]}" has none: remove it'
        )
    if e.objective == BENCHMARK or not (e.may_have_own_data or e.objective == POOLED):
        return as_benchmark(e)
    if given.get(PRECONDITION) is False and defaults.states_coordinates(e):
        return replace(e, problem=e.problem | {PRECONDITION: False})
    return e


def without_automatic_scaling(problem: dict[str, Any]) -> dict[str, Any]:
    """Return a table [problem] for the objective `BY_FORMAT`, which never preconditions `l1` or `box`."""
    if problem["name"] not in problems.LINEAR or not problems.has_nonsmooth_term(problem):
        return problem
    return {key: value for key, value in problem.items() if key != PRECONDITION or value is True}


def as_benchmark(e: Experiment) -> Experiment:
    """Return the experiment with the objective "benchmark"."""
    data = dict(e.data)
    if data.get("weighting") == "equal":
        del data["weighting"]
    if data.get("intercept") == PENALIZED:
        data["intercept"] = True
    problem = e.problem
    if problems.is_linear(problem["name"]):
        problem = problems.resolved(problem)
    return replace(e, objective=BENCHMARK, problem=problem, data=data)


def weights_by_samples(e: Experiment) -> bool:
    """Whether the objective is the loss of the pooled samples, and not the plain mean of the agents' losses."""
    return bool(defaults.value_of(e, "data.weighting").value == "samples")


def intercept_of(e: Experiment) -> Any:
    """Return the value of data.intercept for the readers. True is a penalized constant."""
    intercept = defaults.value_of(e, "data.intercept").value
    if intercept is True and e.objective != BENCHMARK and problems.is_linear(e.problem["name"]):
        return FREE
    return intercept


def with_intercept(e: Experiment, table: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a table [data] that names the intercept of `e`."""
    table = dict(table)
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


def is_published_matrix(e: Experiment, dataset: Dataset) -> bool:
    """Whether a published run has data that are no table with named columns. Their condition number may be chosen."""
    return e.published and not (e.data.get("name") == "file" and dataset.columns)


def default_l2(targets: str, classes: int, total_weight: float) -> float:
    """Return the l2 of C = 1 and alpha = 1. For two classes, softmax has the weights ±w/2 in place of w."""
    if targets == "classes" and classes == 2:
        return 2 / total_weight
    return 1 / total_weight
