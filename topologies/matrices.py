"""Mixing matrices from files. They have the forms of adjacency matrices, and their rows are matched to agents by name."""

from typing import Any

import numpy as np

from decentral.errors import GraphError, listing
from decentral.graph import Graph

from .from_file import read_matrix


def weights_for(graph: Graph, path: str) -> Any:
    """Return the matrix of a file, with its rows and columns in the order of the agents of `graph`.

    The file has the encoding of the graph's file.

    Raises:
        GraphError: The file holds no matrix, or its names are not those of the graph's nodes.
    """
    from . import memory

    if graph.own_weights and graph.own_weights.path == path:
        memory.require(memory.COPIES * 8 * graph.n_agents**2, f'the matrix of file "{path}"')
        return graph.own_weights.dense()
    try:
        matrix, labels = read_matrix(path, graph.encoding)
    except GraphError as error:
        raise GraphError(f"graph.weights: {error}") from None
    if labels is None or len(labels) != graph.n_agents:  # `mixing` refuses another size
        return matrix
    numbers = [str(i) for i in range(graph.n_agents)]
    nodes = [graph.names[i] for i in graph.ids] if graph.names else numbers
    row = {label: i for i, label in enumerate(labels)}
    if row.keys() == set(nodes):
        order = [row[node] for node in nodes]
        return matrix[np.ix_(order, order)]
    if graph.names is None or labels == numbers:  # only one of the two has names
        return matrix
    known = set(nodes)
    raise GraphError(
        f'graph.weights: "{path}" has rows for {listing([label for label in labels if label not in known])}, which are not nodes '
        f"of {graph.name}, and none for {listing([node for node in nodes if node not in row])}. "
        "Name the rows after the nodes, or remove the names"
    )
