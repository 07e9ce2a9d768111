"""Turn a networkx graph, a matrix, a data frame or a list of edges into a file and the table [graph] that names it.

The file keeps the names of the nodes, so that rows of data and of weights find their nodes as with a file of the user.
"""

import json
import math
import re
from collections.abc import Sequence, Sized
from dataclasses import dataclass
from hashlib import sha256
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, GraphError
from decentral.experiment import graph_frames
from decentral.experiment.graphs import topologies
from decentral.experiment.object_files import write_once
from decentral.graph import Graph
from decentral.graph.attributes import of_agents, of_arcs
from decentral.graph.graph import check_simple
from decentral.graph.numbering import node_order
from decentral.graph.weights import is_mixing
from decentral.state import Array
from decentral.storage.folder import write_text

log = logs.Logger(__name__, stderr=True)
UNSTABLE_NAME = re.compile(r" at 0x[0-9a-f]+>|frozenset\(")
"""Marks the text of a node that differs from one process to the next."""
MOST_SPARSE_ROWS = 5000
"""The largest sparse matrix that is accepted as an object, which is made dense."""


def table_of_graph(graph: Any, out: Path, names: bool, attributes: dict[str, str]) -> Any:
    """Return the table [graph]. A graph object and an array of weights are saved to files.

    `attributes` has the attributes to save with the graph, by the key of [time] that names them.
    """
    table = dict(graph) if isinstance(graph, dict) else {"topology": graph}
    topology, weights = table.get("topology", ""), table.get("weights")
    if weights is None and (a := _matrix(topology)) is not None:
        if is_mixing(a):
            weights = topology
        elif not np.isin(np.triu(a, 1) + np.tril(a, -1), (0, 1)).all():
            log.warning("the entries of the graph's matrix are not used as weights, because its rows do not sum to 1")
    matrix = weights.get("matrix") if isinstance(weights, dict) else weights
    if matrix is not None and not isinstance(matrix, str):
        table["weights"] = {"name": "given", "matrix": _saved_weights(matrix, out)}
    if hasattr(topology, "adj") and hasattr(topology, "is_directed") and (name := str(topology.name or "").split()):
        table.setdefault("label", " ".join(name))
    if isinstance(topology, str):
        return table
    if graph_frames.is_frame(topology) and _matrix(topology) is None:
        text = graph_frames.as_csv(topology)
        table["topology"] = "file:" + _saved(out / f"graph-{sha256(text.encode()).hexdigest()[:16]}.csv", text)
        return table
    content = _content(topology, attributes, table.get("params", {}))
    text = json.dumps(content, default=lambda number: number.item())
    table["topology"] = "file:" + _saved(out / topologies.from_file.name_by_content(text.encode()), text)
    if isinstance(content, dict) and content["nodes"][0]["id"] != 0:
        ids = [node["id"] for node in content["nodes"]]
        is_natural = node_order(ids) == list(range(len(ids)))
        table["params"] = {"order": "natural" if is_natural else "listed"} | table.get("params", {})
    return table


def _saved(path: Path, text: str) -> str:
    return write_once(path, lambda: write_text(path, text))


def _saved_weights(weights: Any, out: Path) -> str:
    """Save a mixing matrix, with the labels of a frame, and return the path."""
    rows = _mixing_matrix(weights)
    if not graph_frames.is_frame(weights):
        text = "".join(" ".join(map(repr, row)) + "\n" for row in rows.tolist())
        return _saved(out / f"weights-{sha256(rows.tobytes()).hexdigest()[:16]}.csv", text)
    names, rows = graph_frames.labeled(weights, rows)
    text = json.dumps({"nodes": names, "matrix": rows.tolist()})
    return _saved(out / f"weights-{sha256(text.encode()).hexdigest()[:16]}.json", text)


def _mixing_matrix(weights: Any) -> Array:
    """Return the value of `weights` as a square array, or raise ConfigError."""
    allowed = "give the name of a mixing matrix, or an (N, N) array for N agents. It does not weight samples or classes"
    try:
        rows = np.asarray(_cells(weights), np.float64)
    except TypeError, ValueError:
        raise ConfigError(f"weights is the mixing matrix of the graph, and is no array of numbers: {allowed}") from None
    if rows.ndim != 2 or rows.shape[0] != rows.shape[1]:
        raise ConfigError(f"weights is the mixing matrix of the graph, and has shape {rows.shape}: {allowed}")
    return rows


def _content(topology: Any, attributes: dict[str, str], params: dict[str, Any]) -> Any:
    """Return a graph as JSON values: adjacency lists, named nodes and links, or the edges of each round if it is time-varying.

    The links keep the attribute that the parameter "mask" names, and weights of which one is 0, so that the reader decides which are edges.
    """
    graph = _graph(topology)
    if graph is None:
        return _rounds(list(topology), params.get("format"))
    kept = {name: values for name, values in graph.edge_attributes.items() if name == params.get("mask")}
    weights = graph.edge_attributes.get("weight", [])
    if any(isinstance(weight, Real) and weight == 0 for weight in weights):
        kept["weight"] = weights
    has_names = graph.names is not None and not any(map(UNSTABLE_NAME.search, graph.names))
    if not (attributes or kept or has_names):
        return [graph.neighbors(i).tolist() for i in range(graph.n_agents)]
    nodes: list[Any] = list(range(graph.n_agents))
    if graph.names and has_names:
        nodes = [graph.names[i] for i in graph.ids]
    links = [{"source": nodes[i], "target": nodes[j]} for i, j in graph.edges.tolist()]
    records = [{"id": name} for name in nodes]
    for name, cells in kept.items():
        for link, cell in zip(links, cells, strict=True):
            link[name] = None if cell is None else str(cell)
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


def _graph(topology: Any) -> Graph | None:
    """Return the graph of an object, or None for a list with a graph for each round."""
    import networkx as nx

    if isinstance(topology, Graph):
        return topology
    if (a := _matrix(topology)) is not None:
        names: list[str] = []
        if graph_frames.is_frame(topology):
            names, a = graph_frames.labeled(topology, a)
        tail, head = np.nonzero(topologies.from_file.neighbors(a, "the array"))
        graph = Graph(len(a), tail, head)
        graph.set_names(names)
        return graph
    if (edges := _edges(topology)) is not None:
        topology = nx.Graph(map(_with_attributes, edges))
    elif (isinstance(topology, list | tuple) or getattr(topology, "ndim", 0) == 3) and len(topology):
        return None
    if not hasattr(topology, "edges"):
        allowed = 'a networkx graph, an adjacency matrix, a list of edges, or a name such as "ring:16"'
        raise ConfigError(f"graph = {topology!r:.50}: give {allowed}")
    graph = Graph.from_networkx(topology)
    if graph.note and edges is None:
        log.warning(graph.note)
    return graph


def _with_attributes(edge: list[Any]) -> tuple[Any, Any, dict[str, Any]]:
    """Return an edge as NetworkX takes it. An array with weights holds the numbers of its nodes as floats."""
    tail, head = (int(end) if isinstance(end, float) and end.is_integer() else end for end in edge[:2])
    if len(edge) == 2:
        return tail, head, {}
    return tail, head, edge[2] if isinstance(edge[2], dict) else {"weight": edge[2]}


def _rounds(rounds: list[Any], format: str | None) -> list[Any]:
    """Return the edges of each round. A node without any gets a self-loop, so that the reader knows of it."""
    if all(map(_is_nested, rounds)):
        formats = topologies.rounds.formats_of(rounds, format)
        if len(formats) > 1:
            raise GraphError(f"graph: {topologies.rounds.AMBIGUOUS}")
        if formats == ["neighbors"]:
            lists = (one.items() if isinstance(one, dict) else enumerate(one) for one in rounds)
            return [{str(node): sorted(map(str, others)) for node, others in one} for one in lists]
    found = [_round(one, k) for k, one in enumerate(rounds)]
    edges = [one.edges for one in found]
    weights = [weight for one in found for weight in one.attributes]
    if _can_mix(found):
        edges = [[[*edge, weight] for edge, weight in zip(one.edges, one.attributes, strict=True)] for one in found]
    elif any(one.ignores_weights for one in found) or any(weight != 1 for weight in weights):
        log.warning(topologies.IGNORED_WEIGHTS)
    linked = {end for one in edges for edge in one for end in edge[:2]}
    isolated = dict.fromkeys(node for one in found for node in one.nodes if node not in linked)
    edges[0] += [[node, node] for node in isolated]
    return edges


def _is_nested(value: Any) -> bool:
    """Whether a round is a list or a dictionary of collections."""
    rows = list(value.values()) if isinstance(value, dict) else value
    collection = list | tuple | set | dict | np.ndarray
    return isinstance(rows, list | tuple) and all(isinstance(row, collection) for row in rows)


@dataclass(frozen=True)
class _Round:
    """One graph of a list.

    Attributes:
        edges: Its edges, with their weights where a mixing matrix or a list gives them.
        nodes: The nodes that it declares.
        attributes: For a networkx graph, the "weight" of each edge.
        ignores_weights: Whether it is a matrix with other weights.
    """

    edges: list[list[Any]]
    nodes: Sequence[Any] = ()
    attributes: Sequence[Any] = ()
    ignores_weights: bool = False


def _can_mix(rounds: list[_Round]) -> bool:
    """Whether all edges have an attribute that can be their mixing weight."""
    weights = [weight for one in rounds for weight in one.attributes]
    ends = [str(end) for one in rounds for edge in one.edges for end in edge[:2]]
    if not weights or len(ends) != 2 * len(weights) or not all(isinstance(w, Real) and w < 1 for w in weights):
        return False
    pairs = np.unique(ends, return_inverse=True)[1].reshape(-1, 2)
    numbers = np.repeat(np.arange(len(rounds)), [len(one.edges) for one in rounds])
    return topologies.changing.Timing(len(rounds), pairs, numbers, np.array(weights, np.float64)).can_mix()


def _round(graph: Any, k: int) -> _Round:
    """Read round k. A link of weight 0 in a networkx graph is no edge."""
    if (a := _matrix(graph)) is not None:
        return _round_of_matrix(graph, a, k)
    if isinstance(graph, Graph):
        return _Round(graph.edges.tolist(), range(graph.n_agents))
    if hasattr(graph, "is_directed"):
        check_simple(graph, f"round {k}")
        links = [(i, j, weight) for i, j, weight in graph.edges(data="weight", default=1) if i != j and weight != 0]
        name = {node: node if isinstance(node, Real) else str(node) for node in graph}
        return _Round([[name[i], name[j]] for i, j, _ in links], [*name.values()], [weight for *_, weight in links])
    edges = None
    if isinstance(graph, Sized):
        edges = _edges(graph) if len(graph) else []
    if edges is None:
        raise ConfigError(f"graph: invalid round {graph!r:.50}: give edges, an adjacency matrix or a networkx graph")
    return _Round([list(edge) for edge in edges])


def _round_of_matrix(value: Any, a: Array, k: int) -> _Round:
    """`a` has the entries of `value`."""
    if not graph_frames.is_frame(value):
        edges, ignores_weights = topologies.rounds.matrix_edges(a, k)
        return _Round(edges, range(len(a)), ignores_weights=ignores_weights)
    labels, a = graph_frames.labeled(value, a)
    names = [int(label) if label.isdecimal() else label for label in labels]
    edges, ignores_weights = topologies.rounds.matrix_edges(a, k)
    return _Round([[names[i], names[j], *weight] for i, j, *weight in edges], names, ignores_weights=ignores_weights)


def _matrix(value: Any) -> Array | None:
    """Return an array, frame or nested list as an adjacency matrix. Return None for an edge list, even a square one."""
    rows = _rows(value)
    if rows is None or rows.dtype.kind not in "biuf":
        return None
    square, few = rows.shape[0] == rows.shape[1], rows.shape[1] < 4
    if graph_frames.is_frame(value):
        if not square or graph_frames.names_ends(value):
            return None
        if graph_frames.has_row_labels(value):
            return rows
    if square and is_mixing(rows):
        return rows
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
    value = _cells(value)
    if not isinstance(value, np.ndarray | list | tuple) and not hasattr(value, "to_numpy"):
        return None
    if isinstance(value, list | tuple) and any(hasattr(one, "edges") for one in value):  # NumPy would look into them
        return None
    try:
        found = np.asarray(value)
    except ValueError:
        return None
    return found if found.ndim == 2 and found.size else None


def _cells(value: Any) -> Any:
    """Return a frame or a sparse matrix in a form that NumPy converts, and any other value as it is."""
    if graph_frames.is_frame(value):
        return graph_frames.cells(value)
    if not hasattr(value, "toarray"):
        return value
    if math.prod(value.shape) > MOST_SPARSE_ROWS**2:
        raise ConfigError(
            f"graph: a sparse matrix has more than {MOST_SPARSE_ROWS:,} rows. "
            "Save it with scipy.sparse.save_npz, and give the path"
        )
    return value.toarray()
