"""Turn a networkx graph, a matrix or a list of edges into a file and the table [graph] that names it."""

from __future__ import annotations

import json
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, listed
from decentral.experiment.graphs import name_by_content, topologies
from decentral.experiment.object_files import write_once
from decentral.graph import Graph
from decentral.graph.attributes import of_agents, of_arcs
from decentral.state import Array
from decentral.storage.folder import write_text

log = logs.Logger(__name__, stderr=True)


def table_of_graph(graph: Any, out: Path, names: bool, attributes: dict[str, str]) -> Any:
    """Return the table [graph]. A graph object is saved to a file, which has the names of its nodes if `names` is true.

    `attributes` has the attributes to save with it, by the key of [time] that names them.
    """
    table = dict(graph) if isinstance(graph, dict) else {"topology": graph}
    topology, weights = table.get("topology", ""), table.get("weights")
    if (
        weights is None
        and (a := _matrix(topology)) is not None
        and topologies.from_file.adjacency_matrix(a, "the array").note
    ):
        weights = a  # it is a mixing matrix
    matrix = weights.get("matrix") if isinstance(weights, dict) else weights
    if matrix is not None and not isinstance(matrix, str):
        rows = _mixing_matrix(matrix)
        place = out / f"weights-{sha256(rows.tobytes()).hexdigest()[:16]}.csv"
        text = "".join(" ".join(map(repr, row)) + "\n" for row in rows.tolist())
        table["weights"] = {"name": "given", "matrix": write_once(place, lambda: write_text(place, text))}
    if hasattr(topology, "adj") and (name := " ".join(str(topology.name or "").split())):  # a graph of networkx
        table.setdefault("label", name)
    if not isinstance(topology, str):
        text = json.dumps(content := _content(topology, names, attributes))
        path = out / name_by_content(text.encode())
        table["topology"] = "file:" + write_once(path, lambda: write_text(path, text))
        if isinstance(content, dict) and content["nodes"][0]["id"] != 0:
            table["params"] = _order(path, [node["id"] for node in content["nodes"]]) | table.get("params", {})
    return table


def _mixing_matrix(weights: Any) -> Array:
    """Return the value of `weights` as a square array, or raise ConfigError."""
    allowed = "give the name of a mixing matrix, or an (N, N) array for N agents. It does not weight samples or classes"
    try:
        rows = np.asarray(weights, np.float64)
    except (TypeError, ValueError):
        raise ConfigError(f"weights is the mixing matrix of the graph, and is no array of numbers: {allowed}") from None
    if rows.ndim != 2 or rows.shape[0] != rows.shape[1]:
        raise ConfigError(f"weights is the mixing matrix of the graph, and has shape {rows.shape}: {allowed}")
    return rows


def _order(path: Path, names: list[str]) -> dict[str, str]:
    """The parameter with which a graph file is read with its agents in this order."""
    for order in ("natural", "text"):
        if topologies.from_file.read(str(path), order=order).names == tuple(names):
            return {"order": order}
    raise ConfigError(
        f"graph: the data refer to nodes by name, and {listed(names, 5)} cannot be ordered: use strings as the names of all nodes"
    )


def _content(topology: Any, names: bool, attributes: dict[str, str]) -> Any:
    """Return a graph as JSON values: adjacency lists, named nodes and links, or the edges of each round if it is time-varying."""
    import networkx as nx

    graph = topology
    if (a := _matrix(topology)) is not None:
        graph = topologies.from_file.adjacency_matrix(a, "the array")
    elif (edges := _edges(topology)) is not None:
        graph = nx.Graph([edge[:2] for edge in edges])
    elif isinstance(topology, list | tuple) and topology:
        return [_round(one) for one in topology]
    if not hasattr(graph, "edges"):
        allowed = 'a networkx graph, an adjacency matrix, a list of edges, or a name such as "ring:16"'
        raise ConfigError(f"graph = {topology!r:.50}: give {allowed}")
    if not isinstance(graph, Graph):
        graph = Graph.from_networkx(graph)
        if graph.note:
            log.warning(graph.note)
    if attributes or (names and graph.names):
        nodes: list[Any] = list(range(graph.n_agents))
        if names and graph.names:
            nodes = [graph.names[i] for i in graph.ids]
        links = [{"source": nodes[i], "target": nodes[j]} for i, j in graph.edges.tolist()]
        records = [{"id": name} for name in nodes]
        for key, name in attributes.items():
            if key == "speed":
                owners = records
                values = of_agents(graph, name, "time.speed")
            else:
                owners = links
                values = of_arcs(graph, name, f"time.{key}")[graph.tail < graph.head]
            for owner, value in zip(owners, values.tolist(), strict=True):
                owner[name] = value
        return {"nodes": records, "links": links}
    return [graph.neighbors(i).tolist() for i in range(graph.n_agents)]


def _round(graph: Any) -> list[Any]:
    """The edges of a round, with their weights where a mixing matrix or a list gives them."""
    if (a := _matrix(graph)) is not None:
        joined, mixes = topologies.from_file.neighbors(a, "the array")
        pairs = np.argwhere(np.triu(joined)).tolist()
        return [[i, j, float(a[i, j])] for i, j in pairs] if mixes and np.diag(a).any() else pairs
    edges = [*graph.edges] if hasattr(graph, "edges") else _edges(graph) if len(graph) else []
    if edges is None:
        raise ConfigError(f"graph: invalid round {graph!r:.50}: give edges, an adjacency matrix or a networkx graph")
    return [list(edge) for edge in edges]


def _matrix(value: Any) -> Array | None:
    """Return an array, frame or nested list as an adjacency matrix. Return None for an edge list, even a square one."""
    rows = _rows(value)
    if rows is None or rows.dtype.kind not in "biuf":
        return None
    square, few = rows.shape[0] == rows.shape[1], rows.shape[1] < 4
    if few and (not square or (rows != rows.T).any() or len(rows) == 2 and not np.mod(rows, 1).any()):
        return None
    return rows


def _edges(value: Any) -> list[Any] | None:
    """Pairs of agents, maybe with weights, as lists; None for something else."""
    if (rows := _rows(value)) is not None:
        return rows.tolist() if rows.shape[1] in (2, 3) else None
    if not isinstance(value, list | tuple) or not value:
        return None
    pairs = all(isinstance(edge, list | tuple) and len(edge) in (2, 3) for edge in value)
    return [*value] if pairs and not any(np.ndim(end) for edge in value for end in edge[:2]) else None


def _rows(value: Any) -> Array | None:
    """Return the value as a non-empty 2-D array, or None if it is not one, such as edges of which only some have weights."""
    if not isinstance(value, np.ndarray | list | tuple) and not hasattr(value, "to_numpy"):
        return None
    if isinstance(value, list | tuple) and any(hasattr(one, "edges") for one in value):  # NumPy would look into them
        return None
    try:
        found = np.asarray(value)
    except ValueError:
        return None
    return found if found.ndim == 2 and found.size else None
