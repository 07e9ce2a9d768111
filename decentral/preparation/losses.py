"""The data of a run and the local losses on them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.experiment import Experiment, memory
from decentral.experiment.assembly import Data, build_graph, without_data
from decentral.experiment.site_files import SiteTable
from decentral.graph import Graph
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import common_data, preconditioning, sites, weights
from decentral.preparation.reading import Reading
from decentral.problems import Problem
from decentral.state import Array


@dataclass(frozen=True)
class Losses:
    """The losses of some agents. `data` is None if the problem brings its own."""

    data: Data | None
    problem: Problem


def of_rank(e: Experiment, source: Any, ranks: Ranks, hood: Neighborhood, reading: Reading) -> Losses:
    """Return the losses of this rank's agents, ready for a run. `source` is from `ProblemKind.load`. COLLECTIVE."""
    graph = hood.graph
    own = graph.ids[hood.agents]
    data = _data(e, ranks, graph, hood.placement, reading.first_reader)
    if data is None:
        problem = ranks.together(lambda: without_data(e, own, graph.n_agents + len(e.gone), source))
    else:
        data = weights.normalized(e, data, own, ranks)
        data = preconditioning.applied(e, data, own, ranks, reading)
        problem = ranks.together(lambda: data.problem(e, own))
    if e.weights_by_samples:
        samples = hood.sum(np.array([float(problem.sizes.sum())]))[0]
        problem.mean_size = float(samples) / graph.n_agents
    e.kind.prepare(problem, e, ranks, hood.device)
    return Losses(data, problem)


def of_first_agent(e: Experiment) -> Losses:
    """Return the loss of one agent on the samples of [data], in this process alone."""
    graph = build_graph(e)
    ranks = Ranks()
    e = sites.hashed(e, ranks)
    if isinstance(e.data, SiteTable):
        data = sites.load(e, ranks, graph, np.zeros(graph.n_agents, np.int64))
    else:
        data = Data.load(e, graph.n_agents + len(e.gone), graph=graph)
    return Losses(data, data.problem(e, graph.ids[:1]))


def for_model(e: Experiment, data: Data | None = None, agent: int = 0) -> Problem:
    """Return a problem of which only the model is needed, from as few samples as possible: none, or those of `agent`."""
    if not e.names_data:
        return without_data(e, np.zeros(0, np.int64), 1, e.kind.load(e, Ranks()))
    if data is None:
        return of_first_agent(e).problem
    return data.problem(e, np.array([agent]))


def _data(e: Experiment, ranks: Ranks, graph: Graph, placement: Array, first_reader: bool) -> Data | None:
    """Load the data set that [data] names, if any. COLLECTIVE."""
    if not e.names_data:
        return None
    if not isinstance(e.data, SiteTable):
        return common_data.load(e, ranks, graph, first_reader)
    hosts = ranks.hosts()
    data = sites.load(e, ranks, graph, placement)
    ranks_here = hosts.count(hosts[ranks.rank])
    ranks.together(lambda: memory.check(e, graph.n_agents, graph.n_arcs, ranks.size, ranks_here, data.dataset))
    return data
