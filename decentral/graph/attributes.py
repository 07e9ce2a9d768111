"""Positive numbers from the attributes of a graph's edges and nodes, such as bandwidths and speeds."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from decentral.errors import GraphError, nearest
from decentral.graph.graph import Graph
from decentral.state import Array


def of_arcs(graph: Graph, name: str, key: str) -> Array:
    """Return an edge attribute for each arc, shape (M,). `key` is the configuration key that names it."""

    def ends(edge: int) -> str:
        return " – ".join(_node_name(graph, agent) for agent in graph.edges[edge])

    forward = np.flatnonzero(graph.tail < graph.head)
    values = np.empty(graph.n_arcs)
    values[forward] = _positive(graph.edge_attributes, name, key, "edge", ends)
    values[graph.reverse[forward]] = values[forward]
    return values


def of_agents(graph: Graph, name: str, key: str) -> Array:
    """Return a node attribute for each agent, shape (N,). `key` is the configuration key that names it."""
    return _positive(graph.node_attributes, name, key, "node", lambda agent: _node_name(graph, agent))


def _node_name(graph: Graph, agent: int) -> str:
    return f'"{graph.names[agent]}"' if graph.names else str(agent)


def _positive(columns: Mapping[str, list[Any]], name: str, key: str, kind: str, label: Callable[[int], str]) -> Array:
    given = f'{key} = "{name}"'
    if name not in columns:
        known = ", ".join(f'"{other}"' for other in columns) or "none"
        instead = "one number for all edges" if kind == "edge" else "a list with a number for each agent"
        raise GraphError(
            f"{given}: the graph has no such {kind} attribute; it has {known}{nearest(name, list(columns))}. "
            f"Give the name of an attribute, or {instead}"
        )
    cells = columns[name]
    numbers = np.array([_number(cell) for cell in cells])
    invalid = np.flatnonzero(~(np.isfinite(numbers) & (numbers > 0))).tolist()
    if invalid:
        cell = cells[invalid[0]]
        found = "no value" if cell is None else f"{cell!r:.60}"
        raise GraphError(
            f"{given}: {kind} {label(invalid[0])} has {found}. Give each {kind} one positive finite number, "
            f"without a unit; it is lacking for {len(invalid)} of {len(cells)} {kind}s"
        )
    return numbers


def _number(cell: Any) -> float:
    try:
        return math.nan if isinstance(cell, bool) else float(cell)
    except (TypeError, ValueError, OverflowError):
        return math.nan
