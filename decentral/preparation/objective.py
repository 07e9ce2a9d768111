"""What the defaults of an objective leave to the data: the weighting of a task, and the value of problem.l2."""

from typing import Any

import numpy as np

from decentral import problems
from decentral.data import files, site_paths
from decentral.data.rank_samples import is_per_rank
from decentral.experiment import Experiment, defaults, own_data
from decentral.experiment.assembly import Data
from decentral.experiment.defaults import Default
from decentral.experiment.digest import BY_FORMAT, POOLED
from decentral.experiment.site_files import Sites
from decentral.graph import Graph
from decentral.neighborhood.ranks import Ranks
from decentral.problems import AUTO


def weighting(e: Experiment, source: Any) -> Default:
    """Return data.weighting, given the result of `ProblemKind.load`. A task whose partition is simulated is a benchmark."""
    if e.kind.is_task and e.objective != POOLED and not source.has_sites:
        has_own_groups = e.objective == AUTO and e.data_keys.split_name == "group"
        if not has_own_groups:
            return defaults.value_of(own_data.as_benchmark(e), "data.weighting")
    return defaults.value_of(e, "data.weighting")


def by_format(e: Experiment, hashes: Sites | None, graph: Graph, ranks: Ranks) -> Experiment:
    """Return what a stored run with `Former.OBJECTIVE_BY_FORMAT` means, which only its files tell. COLLECTIVE."""
    if e.objective == BY_FORMAT and _is_libsvm(e, hashes, graph, ranks):
        return own_data.as_benchmark(e)
    return e


def _is_libsvm(e: Experiment, hashes: Sites | None, graph: Graph, ranks: Ranks) -> bool:
    """Whether the data file, or that of any agent, is LibSVM text. COLLECTIVE."""
    keys = e.data_keys
    if keys.name != "file" or is_per_rank(e.data):
        return False
    if hashes is None:
        return bool(ranks.share(lambda: files.is_libsvm(keys.path, keys.has_label)))
    names = dict(zip(hashes.agents.tolist(), site_paths.names_of(graph.names, hashes.agents), strict=True))
    paths = [site_paths.file_of(keys.path, names[agent]) for agent in hashes.own_agents]
    return any(ranks.all_gather(any(files.is_libsvm(path, keys.has_label) for path in paths)))


def l2_of(e: Experiment, data: Data, ranks: Ranks) -> float | None:
    """Return problem.l2 of a linear model. The rows of lost agents count, so a loss does not change it. COLLECTIVE."""
    if not problems.is_linear(e.problem_keys.name):
        return None
    if e.problem_keys.l2 != "auto":
        return e.problem_keys.l2
    total_weight: float = data.rows
    if data.dataset.weights is not None:
        totals = np.bincount(data.owner, data.dataset.weights)
        by_agent = {agent: totals[agent].item() for agent in np.unique(data.owner).tolist()}
        total_weight = sum(by_agent.values())
        if data.shares is not None:
            total_weight = sum(ranks.gather(lambda: by_agent))
    return own_data.default_l2(e.kind.problem_class.targets, len(data.dataset.classes), total_weight)
