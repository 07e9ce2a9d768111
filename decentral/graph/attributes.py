"""Numbers from the attributes of a graph's links and nodes, such as bandwidths and speeds."""

import math
import re
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from decentral.errors import GraphError, nearest
from decentral.graph.graph import Graph, ListedLinks
from decentral.state import Array


def of_arcs(graph: Graph, name: str, key: str) -> Array:
    """Return an edge attribute for each arc, shape (M,). `key` is "time.bandwidth" or "time.latency"."""
    is_latency = key.endswith("latency")
    links = links_of(graph)
    cells = column(links.attributes, name, key, "edge")
    values = np.array([number(cell) for cell in cells])
    is_blank = np.array([cell is None for cell in cells], bool)
    merged = merge(graph, links.arcs, values, add=not is_latency)
    is_covered = is_blank & ~np.isnan(merged[links.arcs])
    valid = is_possible(values, is_latency) | is_covered
    _require(valid, cells, f'{key} = "{name}"', "edge", lambda link: ends(graph, links.arcs[link]))
    return merged


def of_agents(graph: Graph, name: str, key: str) -> Array:
    """Return a node attribute for each agent, shape (N,). `key` is the configuration key that names it."""
    cells = column(graph.node_attributes, name, key, "node")
    values = np.array([number(cell) for cell in cells])
    _require(is_possible(values, False), cells, f'{key} = "{name}"', "node", lambda agent: node_name(graph, agent))
    return values


def links_of(graph: Graph) -> ListedLinks:
    """Return the links of the graph's file, or else one link for each edge."""
    return graph.listed or ListedLinks(np.flatnonzero(graph.tail < graph.head), graph.edge_attributes)


def merge(graph: Graph, arcs: Array, values: Array, add: bool) -> Array:
    """Return for each arc of the graph the sum or the mean of the `values` of its links, which lie on `arcs`.

    NaN is no value. An arc without any takes that of its opposite, and is NaN if that has none either.
    """
    known = ~np.isnan(values)
    counts = np.bincount(arcs[known], minlength=graph.n_arcs)
    merged = np.bincount(arcs[known], values[known], graph.n_arcs).astype(float)
    if not add:
        merged /= np.maximum(counts, 1)
    merged[counts == 0] = np.nan
    return np.where(counts > 0, merged, merged[graph.reverse])


def is_possible(values: Array, allow_zero: bool) -> Array:
    possible: Array = np.isfinite(values) & ((values > 0) | (allow_zero & (values == 0)))
    return possible


def node_name(graph: Graph, agent: int) -> str:
    if graph.names:
        return f'"{graph.names[agent]}"'
    return str(agent)


def ends(graph: Graph, arc: int) -> str:
    return f"{node_name(graph, int(graph.tail[arc]))} – {node_name(graph, int(graph.head[arc]))}"


def column(columns: Mapping[str, list[Any]], name: str, key: str, kind: str) -> list[Any]:
    """Return the cells of an attribute. `kind` is "edge" or "node"."""
    if name not in columns:
        known = ", ".join(f'"{other}"' for other in columns) or "none"
        instead = {"edge": "one number for all edges", "node": "a list with a number for each agent"}[kind]
        raise GraphError(
            f'{key} = "{name}": the graph has no such {kind} attribute; it has {known}{nearest(name, list(columns))}. '
            f"Give the name of an attribute, or {instead}"
        )
    return columns[name]


def number(cell: Any) -> float:
    """Return the number in a cell, or NaN."""
    if isinstance(cell, bool):
        return math.nan
    try:
        return float(cell)
    except TypeError, ValueError, OverflowError:
        return math.nan


def described(cell: Any) -> str:
    """Return an invalid cell as an error message shows it."""
    if cell is None:
        return "no value"
    if isinstance(cell, str) and re.fullmatch(r"\d{1,3},\d{3}", cell):
        return f"{cell!r}, whose comma may separate thousands (the file's parameter decimal is comma or point)"
    return f"{cell!r:.60}"


def _require(valid: Array, cells: list[Any], given: str, kind: str, label: Callable[[int], str]) -> None:
    invalid = np.flatnonzero(~valid).tolist()
    if invalid:
        raise GraphError(
            f"{given}: {kind} {label(invalid[0])} has {described(cells[invalid[0]])}. Give each {kind} one positive "
            f"finite number, without a unit; it is lacking for {len(invalid)} of {len(cells)} {kind}s"
        )
