"""The rule for files that do not declare their format: one reading must explain every cell, and no other may."""

from dataclasses import dataclass, replace

import numpy as np

from decentral.errors import GraphError, counted
from decentral.graph import Graph

from .links import Links, Options, assemble


@dataclass
class Reading:
    """One way to read a file.

    Attributes:
        keys: The entries of graph.params that select it.
        exact: Whether it explains every cell, with nothing to drop, merge or complete.
        objection: Why it cannot be accepted as it is. It still counts against other readings.
    """

    keys: str
    links: Links
    exact: bool
    objection: str = ""


def choose(readings: list[Reading], options: Options, what: str) -> Links:
    """Return the links of the only reading, or of the first of several that give the same graph.

    Readings that are not exact, or not connected, count only if none is both.

    Raises:
        GraphError: The readings give different graphs, or there is an objection to each.
    """
    if len(readings) > 1:
        found = [(reading, _connected_graph(reading.links, options)) for reading in readings]
        best: list[tuple[Reading, Graph | None]]
        best = [(reading, graph) for reading, graph in found if reading.exact and graph]
        best = best or [(reading, graph) for reading, graph in found if reading.exact or graph] or found[:1]
        if all(reading.objection for reading, _ in best):
            raise GraphError("\n".join(dict.fromkeys(reading.objection for reading, _ in best)))
        if len({graph and graph.edges.tobytes() for _, graph in best}) > 1:
            choices = "".join(f"\n  {_described(reading, graph)}" for reading, graph in best)
            raise GraphError(f"{what} is ambiguous. Set one of these:{choices}")
        readings = sorted((reading for reading, _ in best), key=lambda reading: bool(reading.objection))
    if readings[0].objection:
        raise GraphError(readings[0].objection)
    return readings[0].links


def _connected_graph(links: Links, options: Options) -> Graph | None:
    try:
        return assemble(links, replace(options, symmetrize=True), "")
    except GraphError:
        return None


def _described(reading: Reading, graph: Graph | None) -> str:
    size = f"{counted(graph.n_agents, 'agent')} and {counted(len(graph.edges), 'edge')}" if graph else "not connected"
    return f"graph.params = {{ {reading.keys} }}: {reading.links.format}, {size}"


def reversed_share(links: Links) -> float:
    """Return the fraction of the links between two nodes whose opposite is listed too."""
    tail, head = links.pairs[links.pairs[:, 0] != links.pairs[:, 1]].T
    n = len(links.nodes)
    return float(np.isin(head * n + tail, tail * n + head).sum() / max(1, tail.size))


def is_consistent(links: Links) -> bool:
    """Return whether all edges are listed once or all in both directions, and no node or each has a self-loop."""
    tail, head = links.pairs.T
    n = len(links.nodes)
    repeats = np.unique(tail * n + head).size < tail.size
    return n > 1 and not repeats and (tail == head).sum() in (0, n) and reversed_share(links) in (0, 1)
