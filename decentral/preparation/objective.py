"""Settle what the defaults of `experiment.own_data` leave to the set-up, and describe the resulting objective."""

from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import problems
from decentral.data import files, site_paths
from decentral.data.dataset import FREE, PENALIZED
from decentral.data.rank_samples import is_per_rank
from decentral.experiment import Experiment, own_data
from decentral.experiment.assembly import Data
from decentral.experiment.own_data import keeps_coordinates as keeps_coordinates
from decentral.experiment.schema import BENCHMARK, BY_FORMAT, POOLED, with_essence
from decentral.experiment.site_files import SiteTable
from decentral.graph import Graph
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems import AUTO, PRECONDITION
from decentral.problems.pooled import weights_of
from decentral.registry import named


def for_source(e: Experiment, source: Any, graph: Graph, ranks: Ranks) -> Experiment:
    """Settle the objective, if only the source of the data tells it. COLLECTIVE."""
    if e.objective == BENCHMARK:
        return e
    if e.kind.is_task:
        return for_task(e, source)
    if e.objective == BY_FORMAT and _is_libsvm(e, graph, ranks):
        return _in_same_folder(own_data.as_benchmark(e), e)
    return e


def for_task(e: Experiment, task: Any) -> Experiment:
    """Give the objective "benchmark" to a task whose partition is simulated. Sites and groups are the user's own."""
    if not e.kind.is_task or e.objective == POOLED or task.has_sites:
        return e
    if e.objective == AUTO and named(e.data.get("split", {}), "data.split").get("name") == "group":
        return e
    return _in_same_folder(own_data.as_benchmark(e), e)


def with_problem(e: Experiment, table: dict[str, Any]) -> Experiment:
    """Return the experiment with settled values in [problem]."""
    if table == e.problem:
        return e
    return _in_same_folder(replace(e, problem=table), e)


def _in_same_folder(settled: Experiment, e: Experiment) -> Experiment:
    """A host that lacks the data files could not compute a digest."""
    if "essence" in vars(e):
        return with_essence(settled, e.essence)
    return settled


def _is_libsvm(e: Experiment, graph: Graph, ranks: Ranks) -> bool:
    """Whether the data file, or that of any agent, is LibSVM text. COLLECTIVE."""
    if e.data.get("name") != "file" or is_per_rank(e.data):
        return False
    if not isinstance(e.data, SiteTable):
        return bool(ranks.share(lambda: files.is_libsvm(e.data.get("path"), "label" in e.data)))
    names = dict(zip(e.data.agents.tolist(), site_paths.names_of(graph.names, e.data.agents), strict=True))
    paths = [site_paths.file_of(e.data["path"], names[agent]) for agent in e.data.own_agents]
    return any(ranks.all_gather(any(files.is_libsvm(path, "label" in e.data) for path in paths)))


def with_l2(e: Experiment, data: Data, ranks: Ranks) -> Experiment:
    """Replace problem.l2 = "auto". The rows of lost agents count, so a loss does not change the penalty. COLLECTIVE."""
    if not problems.is_linear(e.problem["name"]) or e.problem["l2"] != AUTO:
        return e
    total_weight: float = data.rows
    if data.dataset.weights is not None:
        totals = np.bincount(data.owner, data.dataset.weights)
        by_agent = {agent: totals[agent].item() for agent in np.unique(data.owner).tolist()}
        total_weight = sum(by_agent.values())
        if data.shares is not None:
            total_weight = sum(ranks.gather(lambda: by_agent))
    l2 = own_data.default_l2(problems.load(e.problem["name"]).targets, len(data.dataset.classes), total_weight)
    return with_problem(e, e.problem | {"l2": l2})


def settled_keys(e: Experiment, setup: Setup) -> dict[str, Any]:
    """Return the values that the run uses for the keys whose defaults depend on the data, by dotted key."""
    keys: dict[str, Any] = {"data.weighting": "equal"}
    if weights_of(setup.problem) is not None:
        keys["data.weighting"] = "samples"
    if setup.data is None or not problems.is_linear(e.problem["name"]):
        return keys
    intercept = setup.data.dataset.parameters.get("intercept", False)
    if intercept is True:
        intercept = PENALIZED
    keys["data.intercept"] = intercept
    keys["problem.l2"] = setup.data.l2
    keys["problem.precondition"] = setup.coordinates is not None
    return keys


def describe(e: Experiment, setup: Setup) -> str:
    """Return the objective of a run in one line."""
    keys = settled_keys(e, setup)
    table = {key: keys.get(f"problem.{key}", value) for key, value in e.problem.items()}
    if keys.get("problem.precondition") is False:
        table.pop(PRECONDITION, None)
    parts = [e.kind.describe(table)]
    if "data.intercept" in keys:
        words = {FREE: "free intercept", PENALIZED: "penalized intercept", False: "no intercept"}
        parts.append(words[keys["data.intercept"]])
    if setup.data is not None or e.kind.is_task:
        parts.append(weighting_in_words(keys["data.weighting"] == "samples"))
    return ", ".join(parts)


def weighting_in_words(by_samples: bool) -> str:
    if by_samples:
        return "agents weighted by samples"
    return "agents weighted equally"
