"""The objective of work that was stored before the key data.objective existed.

Up to 0.16.0 all data had the objective "benchmark", and no key said so. In 0.17.0 that was `defaults = "0.16.0"`, and what
`published = true` implied. Its `defaults = "0.17.0"` is `BY_FORMAT`: like "auto", but "benchmark" for LibSVM text and for a
task that is split by group. Such a run has the folder that a new one with "auto" would have.

Up to 0.18.0, `published = true` implied `precondition = false`, and a user's linear loss had the defaults of benchmark data.
"""

from collections.abc import Mapping
from copy import copy
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from decentral import problems
from decentral.data.dataset import PENALIZED
from decentral.errors import ConfigError
from decentral.experiment import own_data
from decentral.experiment.schema import BENCHMARK, BY_FORMAT, OBJECTIVE, Experiment, once_implied
from decentral.problems import AUTO, PRECONDITION
from decentral.roles import flat
from decentral.storage.records import read_configured


def objective_of(settings: Mapping[str, Any]) -> str:
    """Return the objective of a stored configuration with dotted keys."""
    if OBJECTIVE in settings:
        return str(settings[OBJECTIVE])
    if settings.get("defaults") == BY_FORMAT and not settings.get("published"):
        return BY_FORMAT
    return BENCHMARK


def objective_in(folder: Path) -> str:
    """Return the objective of the run in a folder."""
    return objective_of(read_configured(folder))


def with_objective(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored configuration with dotted keys, and with data.objective in place of `defaults`."""
    others = {key: value for key, value in settings.items() if key != "defaults"}
    others = {key: value for key, value in (others | once_implied(settings)).items() if value is not None}
    return others | {OBJECTIVE: objective_of(settings)}


def for_comparison(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Like `with_objective`, for a report. It has what the objective has settled, so `BY_FORMAT` makes no difference."""
    upgraded = with_objective(settings)
    if upgraded[OBJECTIVE] == BENCHMARK:
        del upgraded[OBJECTIVE]
    elif upgraded[OBJECTIVE] == BY_FORMAT:
        upgraded[OBJECTIVE] = AUTO
    return upgraded


def state_objective(table: dict[str, Any]) -> None:
    """Add data.objective to the config.toml of a run folder."""
    objective = objective_of(flat(table))
    if isinstance(table.setdefault("data", {}), dict):
        table["data"]["objective"] = objective


def replace_defaults(table: dict[str, Any]) -> None:
    """Put data.objective in place of `defaults`, which is also in the files that a study or a tuning has written."""
    if "defaults" not in table:
        return
    if table["defaults"] not in ("0.16.0", BY_FORMAT):
        raise ConfigError(f'{OBJECTIVE} has replaced the key defaults: give "pooled" or "benchmark" there')
    state_objective(table)
    del table["defaults"]


def as_in_0_18(e: Experiment) -> Experiment:
    """Return what 0.18.0 made of a configuration."""
    name = e.problem["name"]
    if not e.has_own_data or not problems.is_linear(name):
        return e
    problem = e.problem | {PRECONDITION: False}
    if name in problems.LINEAR:
        has_changed = e.published and e.problem.get(PRECONDITION) == AUTO
        return replace(e, problem=problem) if has_changed else e
    if problem["l2"] == AUTO:
        problem["l2"] = own_data.BENCHMARK_L2
    data = copy(e.data)  # It may hold the samples of this rank.
    if data.setdefault("intercept", False) is True:
        data["intercept"] = PENALIZED
    return replace(e, problem=problem, data=data)


def as_in_0_17(e: Experiment) -> Experiment:
    """Return what 0.17.0 made of a configuration that leaves the objective to the data."""
    if e.objective != AUTO:
        return e
    if e.published:
        return own_data.as_benchmark(e)
    e = as_in_0_18(e)
    return replace(e, objective=BY_FORMAT, problem=own_data.without_automatic_scaling(e.problem))


def as_in_0_16(e: Experiment) -> Experiment:
    """Return what earlier releases made of a configuration that leaves the objective to the data."""
    if e.objective != AUTO:
        return e
    return own_data.as_benchmark(e)
