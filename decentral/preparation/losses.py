"""The data of a run and the local losses on them."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from decentral import problems
from decentral.experiment import Experiment, defaults, memory, own_data
from decentral.experiment.assembly import Data, build_graph, without_data
from decentral.experiment.site_files import Sites
from decentral.graph import Graph
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import common_data, feature_scales, objective, preconditioning, sites, weights
from decentral.preparation.reading import Reading
from decentral.problems import AUTO, Problem
from decentral.problems.coordinates import Coordinates, DeviceCoordinates
from decentral.problems.pooled import can_pool
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.kernels.devices import Device

LARGE_DATA = 1 << 20
"""A device takes part in the set-up if the samples have at least this many entries."""


@dataclass(frozen=True)
class Losses:
    """The losses of some agents.

    Attributes:
        data: None if the problem brings its own.
        warnings: Those about badly scaled features.
    """

    data: Data | None
    problem: Problem
    warnings: list[str] = field(default_factory=list)


def of_rank(
    e: Experiment,
    hashes: Sites | None,
    source: Any,
    ranks: Ranks,
    hood: Neighborhood,
    reading: Reading,
    by_samples: bool,
) -> Losses:
    """Return the losses of this rank's agents, ready for a run. COLLECTIVE.

    Args:
        source: The result of `ProblemKind.load`.
        by_samples: Whether the agents should count by their samples, and the method allows it.
    """
    graph = hood.graph
    own = graph.ids[hood.agents]
    data = _data(e, hashes, ranks, graph, hood.placement, reading.first_reader)
    if data is None:
        problem = ranks.together(lambda: without_data(e, own, graph.n_agents + len(e.gone), source))
        losses = Losses(None, problem)
    else:
        losses = _on_data(e, weights.normalized(e, data, own, ranks), own, ranks, reading, hood.device)
    problem = losses.problem
    if by_samples and can_pool(problem):
        samples = hood.sum(np.array([float(problem.sizes.sum())]))[0]
        problem.mean_size = float(samples) / graph.n_agents
    if reading.begun_by:
        e.kind.continue_run_of(reading.begun_by, problem)
    e.kind.prepare(problem, e, ranks, hood.device)
    return losses


def is_large(data: Data | None) -> bool:
    return data is not None and data.rows * data.dataset.X.shape[1] >= LARGE_DATA


def _on_data(e: Experiment, data: Data, own: Array, ranks: Ranks, reading: Reading, device: Device | None) -> Losses:
    """Return the losses on these data, in the coordinates that problem.precondition chooses. COLLECTIVE."""
    data = replace(data, l2=reading.l2 or objective.l2_of(e, data, ranks))
    is_preconditioned = _is_preconditioned(e, data, reading)
    if is_preconditioned:
        data = preconditioning.applied(e, data, own, ranks, reading)
    source = data
    coordinates = data.coordinates
    if device is not None and isinstance(coordinates, Coordinates) and coordinates.is_rotated and is_large(data):
        source = replace(data, coordinates=DeviceCoordinates(coordinates, device))
    problem = ranks.together(lambda: source.problem(e, own))
    if is_preconditioned:
        return Losses(data, problem)
    warnings = feature_scales.warnings(data, problem, ranks, problems.can_precondition(e.problem))
    return Losses(data, problem, warnings)


def _is_preconditioned(e: Experiment, data: Data, reading: Reading) -> bool:
    """Apply problem.precondition. "auto" is true, unless the user has chosen a step size or a condition number."""
    asked = problems.preconditioning_of(e.problem)
    if asked != AUTO:
        return bool(asked)
    if reading.is_continued:  # The state is in the coordinates with which the run began.
        return reading.coordinates is not None
    return not (defaults.keeps_coordinates(e) or own_data.is_published_matrix(e, data.dataset))


def of_first_agent(e: Experiment) -> Losses:
    """Return the loss of one agent on the samples of [data], in this process alone."""
    graph = build_graph(e)
    ranks = Ranks()
    if hashes := sites.hashed(e, ranks).sites:
        data = sites.load(e, hashes, ranks, graph, np.zeros(graph.n_agents, np.int64))
    else:
        data = Data.load(e, graph.n_agents + len(e.gone), graph=graph)
    data = replace(data, l2=objective.l2_of(e, data, ranks))
    return Losses(data, data.problem(e, graph.ids[:1]))


def for_model(e: Experiment, data: Data | None = None, agent: int = 0) -> Problem:
    """Return a problem of which only the model is needed, from as few samples as possible: none, or those of `agent`."""
    if not e.names_data:
        return without_data(e, np.zeros(0, np.int64), 1, e.kind.load(e, Ranks()))
    if data is None:
        return of_first_agent(e).problem
    return data.problem(e, np.array([agent]))


def _data(
    e: Experiment, hashes: Sites | None, ranks: Ranks, graph: Graph, placement: Array, first_reader: bool
) -> Data | None:
    """Load the data set that [data] names, if any. COLLECTIVE."""
    if not e.names_data:
        return None
    if hashes is None:
        return common_data.load(e, ranks, graph, first_reader)
    hosts = ranks.hosts()
    data = sites.load(e, hashes, ranks, graph, placement)
    ranks_here = hosts.count(hosts[ranks.rank])
    ranks.together(
        lambda: memory.check(e, graph.n_agents, graph.n_arcs, ranks.size, ranks_here, data.dataset, bool(graph.changes))
    )
    return data
