"""The models from which the agents start. They depend on the agent and the seed, and not on the ranks."""

import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment import Experiment, starts
from decentral.experiment.assembly import describe
from decentral.kinds import kind_of
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import losses
from decentral.problems import Problem
from decentral.random import Key, Purpose
from decentral.state import Agents, Array
from decentral.storage.layout import Layout
from decentral.storage.records import final_rows
from decentral.transport import collectives, overhead
from decentral.transport.tags import Tag

log = logs.Logger(__name__)
PURPOSE = Purpose.NOISE + 16
ROUNDING = 1e-3
"""The relative distance up to which two initial models are the same. It allows for weights in half precision."""


def unify_start(e: Experiment, problem: Problem, ranks: Ranks) -> None:
    """Give the problem the initial model of rank 0. COLLECTIVE."""
    if problem.start is None or problem.x0 == "random":
        return
    own = np.asarray(problem.start)
    common = _of_rank_0(e, own, ranks)
    if common is not own:
        problem.start = np.require(own, requirements="W")
        problem.start[...] = common  # A module shares this memory.


def _of_rank_0(e: Experiment, own: Array, ranks: Ranks) -> Array:
    """Return the model that rank 0 has drawn. Raise ConfigError if another differs by more than rounding. COLLECTIVE."""
    if ranks.size == 1:
        return own
    drawn = ranks.all_gather((own.nbytes, crc32(np.ascontiguousarray(own).data)))
    sizes, digests = zip(*drawn, strict=True)
    if len(set(digests)) == 1:
        return own
    if len(set(sizes)) == 1:
        common = own.copy()
        collectives.broadcast(ranks.comm, common)
        if all(ranks.all_gather(bool(np.linalg.norm(own - common) <= ROUNDING * np.linalg.norm(common)))):
            log.info("the initial weights differ by rounding, as on different processors: all take those of rank 0")
            return common
    raise ConfigError(
        f"{describe(e)}: ranks start at different points. Initialize the model only with the random generator "
        "of torch, which has the same seed on all ranks"
    )


def starting_points(e: Experiment, setup: Setup, ranks: Ranks) -> Agents:
    """Return the rows (n, d) of this rank's agents, inside the problem's constraints. COLLECTIVE.

    If they come from a file with a network's statistics, the oracle starts with those.
    """
    problem = setup.problem
    if e.x0 == "zero":
        rows = setup.start
    elif e.x0 == problem.x0:
        rows = np.atleast_2d(np.asarray(problem.start))
    else:
        rows = _rows(e, setup, ranks)
    if (term := problem.nonsmooth_term) is not None:
        rows = ranks.together(lambda: term.apply(rows, 0.0))
    rows = np.asarray(rows, setup.hood.dtype)
    return rows if len(rows) == setup.hood.n and e.x0 == "zero" else np.broadcast_to(rows, setup.start.shape)


def _rows(e: Experiment, setup: Setup, ranks: Ranks) -> Array:
    """Return one row for all agents, or one for each of this rank."""
    random = starts.random_start(e.x0)
    if random is None:
        return _given(e, setup, ranks)
    row_of = partial(_draw, e, setup, random.scale)
    if random.common:
        return _of_rank_0(e, row_of(0), ranks)[None]
    if setup.method.common:
        return _of_rank_0(e, _mean(row_of, setup), ranks)
    return np.array([row_of(agent) for agent in setup.graph.ids[setup.hood.agents]])


def _given(e: Experiment, setup: Setup, ranks: Ranks) -> Array:
    """Rank 0 reads the given rows, and sends each to the ranks that need it. COLLECTIVE."""
    problem = setup.problem
    agents = setup.graph.n_agents + len(e.gone)
    x: Any = None
    statistics: Any = None

    def read() -> bool:
        nonlocal x, statistics
        if starts.has_named_weights(e.x0):
            row = kind_of(problem).read_weights(problem, Path(str(e.x0)))
            x, statistics = np.split(row[None], [problem.d], axis=1)
        else:
            statistics = _stored_statistics(e, setup, agents)
            x = starts.given_rows(e.x0, agents, problem.d)
        if len(x) > 1 and setup.method.common:
            x = _mean(x.__getitem__, setup)
        return statistics is not None and statistics.size > 0

    own_statistics = setup.oracle.statistics
    has_statistics = ranks.share(read)
    if has_statistics and own_statistics is not None:
        own_statistics[...] = _distributed(statistics, own_statistics.shape[1], setup, ranks)
    rows = _distributed(x, problem.d, setup, ranks)
    if setup.coordinates is not None:
        rows = setup.coordinates.from_original(rows)
    return rows


def _stored_statistics(e: Experiment, setup: Setup, agents: int) -> Array | None:
    """Return the statistics in a final.npz or best.npz. Raise ConfigError if the file belongs to another model."""
    layout = kind_of(setup.problem).layout(setup.problem)
    if layout is None:
        return None
    rows = []
    if starts.is_file(e.x0) and (path := Path(str(e.x0))).suffix.lower() == ".npz" and zipfile.is_zipfile(path):
        theirs = Layout.read(path.parent)
        if theirs is not None and (difference := layout.difference(theirs)):
            raise ConfigError(f'x0 = "{path}" has the weights of another model: {difference}')
        rows = list(final_rows(path, "statistics"))
    if rows and (len(rows) not in (1, agents) or len(rows[0]) != len(layout.start)):
        raise ConfigError(
            f'x0 = "{e.x0}" has {len(rows[0])} statistics for each of {len(rows)} agents, and the run needs '
            f"{len(layout.start)} for {agents}: give the weights of decentral export"
        )
    if not rows and len(layout.start) and starts.is_file(e.x0):
        log.warning(f'x0 = "{e.x0}" has no buffers, so running statistics keep their initial values')
    return np.array(rows)


def _distributed(given: Any, width: int, setup: Setup, ranks: Ranks) -> Array:
    """Return the one row that rank 0 has, or else its rows of this rank's agents. COLLECTIVE."""
    if ranks.share(lambda: len(given)) == 1:
        return ranks.share(lambda: np.asarray(given))
    rows = np.empty((setup.hood.n, width))
    unfilled = iter(rows)
    for agent, rank in zip(setup.graph.ids, setup.hood.placement.tolist(), strict=True):
        if rank == ranks.rank == 0:
            next(unfilled)[:] = given[agent]
        elif ranks.rank == 0:
            row = np.ascontiguousarray(given[agent], np.float64)
            ranks.comm.Ssend(row, rank, Tag.LARGE_COLLECTIVE)
            overhead.add(row.nbytes)
        elif ranks.rank == rank:
            ranks.comm.Recv(next(unfilled), 0, Tag.LARGE_COLLECTIVE)
    return rows


def _mean(row_of: Callable[[int], Array], setup: Setup) -> Array:
    log.info(f"{setup.method.label} keeps one model, so it starts at the mean of the agents' x0")
    return np.atleast_2d(sum(map(row_of, setup.graph.ids)) / setup.graph.n_agents)


def _draw(e: Experiment, setup: Setup, scale: float, agent: int) -> Array:
    """Return standard normal entries, or for a neural network its own initialization with another seed, times `scale`."""
    key = Key(e.seed, PURPOSE, 0, np.array([agent]))
    if not kind_of(setup.problem).initializes_by_seed(e):
        return scale * key.normal(setup.problem.d).ravel()
    reseeded = replace(e, seed=int(key.uniform(1)[0, 0] * 2**32))
    local_agent = setup.graph.ids[setup.hood.agents[0]]
    return scale * np.asarray(losses.for_model(reseeded, setup.data, local_agent).start)
