"""Read a list with a graph for each round: its edges, its neighbor lists or its matrix."""

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any

import numpy as np

from decentral.errors import GraphError
from decentral.graph import Graph
from decentral.graph.weights import FLOAT32_ERROR, is_mixing, of_entries

from .changing import Timing
from .links import Links, Options, neighbors

IGNORED_WEIGHTS = (
    "the weights of the rounds are ignored, because they are no mixing weights: those of an agent's edges are below 1 "
    "and sum to at most 1, and the rows of a matrix sum to 1"
)
AMBIGUOUS = (
    'the rounds may list edges, or the neighbors of each agent: set graph.params.format = "edges" or "neighbors"'
)
MOST_AGENTS = 10_000_000


def of_lists(rounds: Sequence[Any], options: Options, kind: str = "JSON") -> Links:
    """Read nested lists, or an array with three axes. A round may also be an object with the neighbors of each node."""
    formats = formats_of(rounds, "edges" if options.is_format_assumed else options.format)
    if formats == ["matrix"]:
        found = [matrix_edges(np.asarray(one), k) for k, one in enumerate(rounds)]
        links = _of_edges(f"{kind} matrix of each round", [edges for edges, _ in found], range(len(rounds[0])))
        if any(ignores_weights for _, ignores_weights in found):
            links.warn(IGNORED_WEIGHTS)
    elif formats == ["neighbors"]:
        lists = [one if isinstance(one, dict) else dict(enumerate(one)) for one in rounds]
        edges = [[(node, other) for node, others in one.items() for other in others] for one in lists]
        links = _of_edges(f"{kind} neighbor lists of each round", edges, dict.fromkeys(chain(*lists)))
    else:
        links = _of_edges(f"{kind} edges of each round", rounds)
    if len(formats) > 1:
        links.doubt = AMBIGUOUS
    return links


def formats_of(rounds: Sequence[Any], given: str | None) -> list[str]:
    """Return what the rounds may be: "matrix", "neighbors", "edges", or both of the latter."""
    if any(isinstance(one, dict) for one in rounds):
        return ["neighbors"]
    if given is not None:
        return [{"matrix": "matrix", "edges": "edges"}.get(given, "neighbors")]
    agents = len(rounds[0])
    if any(len(one) != agents for one in rounds):
        return ["edges"]
    widths = {len(row) for one in rounds for row in one}
    if widths == {agents} and (agents > 3 or all(map(_is_small_matrix, rounds))):
        return ["matrix"]
    if not widths <= {2, 3}:
        return ["neighbors"]
    return ["edges", "neighbors"] if all(map(_are_mutual_neighbors, rounds)) else ["edges"]


def _is_small_matrix(rows: Any) -> bool:
    """Whether two or three rows of that length cannot be different edges."""
    a = np.asarray(rows)
    return a.dtype.kind in "biuf" and bool(a.max() <= 1 or (len(a) == 3 and (a == a.T).all()))


def _are_mutual_neighbors(rows: Any) -> bool:
    arcs = {(str(agent), str(other)) for agent, row in enumerate(rows) for other in row}
    return all((head, tail) in arcs for tail, head in arcs)


def matrix_edges(a: Any, k: int) -> tuple[list[list[Any]], bool]:
    """Return the edges of round k, with their weights if `a` is a mixing matrix, and whether other weights are ignored."""
    joined = neighbors(a, f"round {k}")
    tail, head = np.nonzero(joined)
    pairs = np.column_stack([tail, head])[tail < head]
    if not is_mixing(a):
        return pairs.tolist(), bool((a[joined] != 1).any())
    a = a.astype(np.float64)
    if (a != a.T).any() or np.abs(a.sum(axis=1) - 1).max() > FLOAT32_ERROR:
        try:
            a = of_entries(Graph(len(a), tail, head, connected=False), a).dense()
        except GraphError as error:
            raise GraphError(f"graph, round {k}: {error}") from None
    return [[i, j, weight] for (i, j), weight in zip(pairs.tolist(), a[tuple(pairs.T)].tolist(), strict=True)], False


def _of_edges(format: str, rounds: Sequence[Any], nodes: Iterable[Any] = ()) -> Links:
    """Return the links of edges (i, j) or (i, j, w_ij). If the agents count from 0, none may be skipped."""
    edges = list(chain(*rounds))
    numbers = np.repeat(np.arange(len(rounds)), [len(one) for one in rounds])
    for k, edge in zip(numbers.tolist(), edges, strict=True):
        if not isinstance(edge, list | tuple) or len(edge) < 2 or not {type(edge[0]), type(edge[1])} <= {int, str}:
            raise GraphError(f"round {k}: {edge!r:.60} is not an edge; give two agents, and optionally a weight")
        if len(edge) > 2 and not np.isfinite(float(edge[2])):
            raise GraphError(f"round {k} has a weight that is not a finite number")
    ends = {end for edge in edges for end in edge[:2]}
    if not nodes and 0 in ends and all(type(end) is int and end < MOST_AGENTS for end in ends):
        nodes = range(max(ends) + 1)
    links = Links.between(format, ((str(edge[0]), str(edge[1])) for edge in edges), map(str, nodes))
    weights = np.array([edge[2] if len(edge) > 2 else np.nan for edge in edges], np.float64)
    links.timing = Timing(len(rounds), links.pairs, numbers, weights).merged()
    return links
