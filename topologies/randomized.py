"""Random graph families. A graph depends only on the seed, and is redrawn until it is connected."""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from decentral.errors import GraphError

from .fixed import whole

if TYPE_CHECKING:
    import random

    import networkx as nx

TRIES = 100


def regular(agents: int, degree: int = 4, seed: int = 0) -> nx.Graph:
    """A random graph in which all agents have `degree` neighbors: an expander with high probability."""
    import networkx as nx

    whole("regular", "degree", degree, 2, agents - 1)
    if agents * degree % 2:
        degrees = [d for d in (degree - 1, degree + 1) if 2 <= d < agents]
        raise GraphError(
            f'topology "regular": {agents} agents of degree {degree} are impossible: the number of agents or the degree must be even; '
            f"use {agents - 1} or {agents + 1} agents, or degree {' or '.join(map(str, degrees))}"
        )
    return _connected("regular", lambda rng: nx.random_regular_graph(degree, agents, rng), seed, "degree")


def erdos_renyi(agents: int, p: float | None = None, seed: int = 0) -> nx.Graph:
    """Each pair of agents is joined with probability p (default 2 ln N / N, twice the connectivity threshold)."""
    import networkx as nx

    p = min(1.0, 2 * math.log(agents) / agents) if p is None else _real("erdos-renyi", "p", p, 1.0)
    return _connected("erdos-renyi", lambda rng: nx.fast_gnp_random_graph(agents, p, rng), seed, "p")


def watts_strogatz(agents: int, neighbors: int = 4, p: float = 0.1, seed: int = 0) -> nx.Graph:
    """A small-world graph: a ring lattice in which each edge is rewired with probability p.

    Before rewiring, each agent is joined to its nearest `neighbors`, which must be an even number.
    """
    import networkx as nx

    whole("watts-strogatz", "neighbors", neighbors, 2, (agents - 1) // 2 * 2)
    if neighbors % 2:
        raise GraphError(
            f'topology "watts-strogatz": neighbors = {neighbors}; allowed: an even number; '
            f"use {neighbors - 1} or {neighbors + 1}"
        )
    p = _real("watts-strogatz", "p", p, 1.0)
    return _connected(
        "watts-strogatz", lambda rng: nx.watts_strogatz_graph(agents, neighbors, p, rng), seed, "neighbors"
    )


def barabasi_albert(agents: int, attach: int = 2, seed: int = 0) -> nx.Graph:
    """Preferential attachment: each new agent links to `attach` others, favoring high degrees, so hubs form."""
    import networkx as nx

    whole("barabasi-albert", "attach", attach, 1, agents - 1)
    return _connected("barabasi-albert", lambda rng: nx.barabasi_albert_graph(agents, attach, rng), seed, "attach")


def geometric(agents: int, radius: float | None = None, seed: int = 0) -> nx.Graph:
    """Agents lie at random points in the unit square and are joined within a radius, as in a sensor network.

    The default radius √(2 ln N / π N) is √2 times the connectivity threshold. The points are kept as positions.
    """
    import networkx as nx

    if radius is None:
        radius = math.sqrt(2 * math.log(agents) / (math.pi * agents))
    radius = _real("geometric", "radius", radius, math.sqrt(2))
    return _connected("geometric", lambda rng: nx.random_geometric_graph(agents, radius, seed=rng), seed, "radius")


def _connected(family: str, draw: Callable[[random.Random], nx.Graph], seed: int, parameter: str) -> nx.Graph:
    """Draw graphs until one is connected. If none is, the error suggests increasing `parameter`."""
    import random  # imported late, to save 5 ms for deterministic families

    import networkx as nx

    rng = random.Random(seed)
    for _ in range(TRIES):
        graph = draw(rng)
        if nx.is_connected(graph):
            return graph
    raise GraphError(
        f'topology "{family}": none of {TRIES} random graphs of {len(graph)} agents was connected; increase {parameter}'
    )


def _real(family: str, name: str, value: Any, most: float) -> float:
    """Return `value` if it is a number from 0 to `most`. Otherwise raise GraphError with the nearest allowed value."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if is_number and 0 <= value <= most:
        return float(value)
    guess = ""
    if is_number and value > most:  # Below the range there is no guess, since 0 gives most families no edges.
        guess = f" (nearest: {most:.4g})"
    raise GraphError(f'topology "{family}": {name} = {value!r}; allowed: a number from 0 to {most:.4g}{guess}')
