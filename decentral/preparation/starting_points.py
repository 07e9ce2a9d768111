"""The models from which the agents start. They depend on the agent and the seed, and not on the ranks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.experiment import Experiment, starts
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.neighborhood.tags import Tag
from decentral.preparation import losses
from decentral.problems import kind_of
from decentral.random import Key, Purpose
from decentral.state import Agents, Array

log = logs.Logger(__name__)
PURPOSE = Purpose.NOISE + 16


def starting_points(e: Experiment, setup: Setup, ranks: Ranks) -> Agents:
    """Return the rows (n, d) of this rank's agents, inside the problem's constraints. COLLECTIVE."""
    problem = setup.problem
    if e.x0 == "zero":
        rows = setup.start
    elif e.x0 == problem.x0:
        rows = np.atleast_2d(np.asarray(problem.start))
    else:
        rows = _rows(e, setup, ranks)
    if (term := problem.nonsmooth_term) is not None:
        rows = ranks.together(lambda: term.apply(rows, 0.0))
    rows = np.asarray(rows, e.dtype)
    return rows if len(rows) == setup.hood.n and e.x0 == "zero" else np.broadcast_to(rows, setup.start.shape)


def _rows(e: Experiment, setup: Setup, ranks: Ranks) -> Array:
    """Return one row for all agents, or one for each of this rank."""
    random = starts.random_start(e.x0)
    if random is None:
        return _given(e, setup, ranks)
    row_of = partial(_draw, e, setup, random.scale)
    if random.common:
        return row_of(0)[None]
    if setup.method.common:
        return _mean(row_of, setup)
    return np.array([row_of(agent) for agent in setup.graph.ids[setup.hood.agents]])


def _given(e: Experiment, setup: Setup, ranks: Ranks) -> Array:
    """Rank 0 reads the given rows, and sends each to the ranks that need it. COLLECTIVE."""
    ids = setup.graph.ids
    given: Any = None

    def read() -> dict[str, Array]:
        nonlocal given
        given = starts.given_rows(e.x0, len(ids) + len(e.gone), setup.problem.d)
        if len(given) == 1:
            return {"row": np.asarray(given)}
        return {"row": _mean(given.__getitem__, setup)} if setup.method.common else {}

    if common := ranks.share(read):
        return np.asarray(common["row"])
    rows = np.empty(setup.start.shape)
    unfilled = iter(rows)
    for agent, rank in zip(ids, setup.hood.placement.tolist(), strict=True):
        if rank == ranks.rank == 0:
            next(unfilled)[:] = given[agent]
        elif ranks.rank == 0:
            ranks.comm.Ssend(np.ascontiguousarray(given[agent]), rank, Tag.LARGE_COLLECTIVE)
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
