"""From the nodes and links that a file lists to a `Graph`: numbering, merging, and the largest component."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from decentral.errors import GraphError, listing
from decentral.graph import Graph
from decentral.graph.graph import ListedLinks
from decentral.graph.numbering import node_order
from decentral.graph.weights import is_mixing

from .attributes import merged_values, value_of
from .changing import Timing, listed

WHOLE = re.compile(r"-?\d{1,30}(\.0*)?|-?\d(\.\d+)?[eE][+-]\d\d?")
SYMMETRIZE = "set graph.params.symmetrize = true to make one-way links undirected"
ENTRIES = "weight"
"""The attribute that holds the entries of a network's matrix, or the third column of a list without a header."""
COORDINATES = "coordinates"
"""In `Options.measured`, it says that the lengths of the links follow from the nodes' latitudes and longitudes."""
LATITUDES = ("latitude", "lat")
LONGITUDES = ("longitude", "lon", "long", "lng")
WEIGHTS_IGNORED = "weights ignored"
MIXING_MATRIX = "a mixing matrix"
MEASURED_MATRIX = "matrix of measurements"
MOST_ROWS = 2000
"""The largest matrix of measurements. Each of its entries is a link."""


@dataclass(frozen=True)
class Options:
    """The parameters of a graph file; see docs/graphs.md.

    Attributes:
        encoding_key: Where the user sets `encoding`, or None for a file that takes no parameters.
        is_format_assumed: Whether `format` follows from the name of the file, and the user has not set it.
        measured: For the file of a network, the attributes in which 0 or an empty cell does not remove a link.
        most_nodes: For the file of a network, the largest allowed number of nodes.
    """

    component: str | None = None
    symmetrize: bool = False
    order: str = "natural"
    format: str | None = None
    header: bool | None = None
    index: bool | None = None
    source: str | int | None = None
    target: str | int | None = None
    mask: str | int | None = None
    time: str | int | None = None
    interval: float | None = None
    separator: str | None = None
    decimal: str | None = None
    spelling: str | None = None
    encoding: str | None = None
    encoding_key: str | None = "graph.params.encoding"
    is_format_assumed: bool = False
    measured: tuple[str, ...] = ()
    most_nodes: int | None = None


@dataclass
class Links:
    """The content of a graph file, before its nodes are numbered.

    Attributes:
        format: What the file was read as.
        nodes: The keys of the nodes, which determine the numbering.
        pairs: Indices into `nodes`, shape (E, 2). They may include repetitions and self-loops.
        names: What users call the nodes. The default is their keys.
        directed: Whether each link needs a reverse link.
        twice: Whether the format lists each edge in both directions.
        ordered: Whether the nodes are numbered in the order in which they are listed.
        notes: The reader's other decisions. They go into `Graph.reading`, which is compared when a run resumes.
        warning: What the user should check.
        doubt: What the file leaves open. See `Graph.doubt`.
        is_masked: Whether the links that a column marks as absent were removed.
        positions: The coordinates of the nodes, if the file has them.
        matrix: The entries, dense or sparse, if the file is a matrix.
        labeled: Whether that matrix names its rows.
        edge_data, node_data: The named attributes, each with a value for each pair or node.
        ids: The ids of the nodes, if the file declares them.
        unmasked: The `edge_data` of all links, if absent ones were removed.
        time: The attribute that certainly says when each link exists, "" if that is open, or None if none does.
        timing: The links of each round, if the graph is time-varying.
    """

    format: str
    nodes: list[str]
    pairs: Any
    names: list[str] | None = None
    directed: bool = False
    twice: bool = False
    ordered: bool = False
    notes: list[str] = field(default_factory=list)
    warning: str = ""
    doubt: str = ""
    is_masked: bool = False
    positions: list[Any] | None = None
    matrix: Any = None
    labeled: bool = False
    edge_data: dict[str, list[Any]] = field(default_factory=dict)
    node_data: dict[str, list[Any]] = field(default_factory=dict)
    ids: list[str] | None = None
    unmasked: dict[str, list[Any]] | None = None
    time: str | None = ""
    timing: Timing | None = None

    def warn(self, text: str) -> None:
        """Add a warning to those that the file already has."""
        self.warning = f"{self.warning}\n{text}" if self.warning else text

    @classmethod
    def between(cls, format: str, edges: Iterable[Sequence[str]], nodes: Iterable[str] = (), **more: Any) -> Links:
        """Build links from pairs of names. If all names are integers, 1 and 1.0 are the same node."""
        ends = [end for edge in edges for end in edge]
        spelled = list(dict.fromkeys([*nodes, *ends]))
        values: list[Any] = whole_numbers(spelled) or spelled
        first: dict[Any, str] = {}
        for text, value in zip(spelled, values, strict=True):
            first.setdefault(value, text if text.isdecimal() and text.isascii() else str(value))
        place = {value: i for i, value in enumerate(first)}
        index = {text: place[value] for text, value in zip(spelled, values, strict=True)}
        return cls(format, [*first.values()], np.array([index[end] for end in ends], np.int64).reshape(-1, 2), **more)


def whole_numbers(words: Sequence[str]) -> list[int] | None:
    """The values of the words, if all are integers, as in 7, 7.0 or 7.000e+00."""
    if not all(map(WHOLE.fullmatch, words)) or not all(
        float(word).is_integer() for word in words if "e" in word.lower()
    ):
        return None
    return [int(float(word)) if "e" in word.lower() else int(word.partition(".")[0]) for word in words]


def components(n: int, pairs: Any) -> Any:
    """(n,) the number of the connected component of each node."""
    from scipy.sparse import coo_array, csgraph

    matrix = coo_array((np.ones(len(pairs), bool), tuple(pairs.T)), shape=(n, n))
    return csgraph.connected_components(matrix, directed=False)[1]


def assemble(links: Links, options: Options, what: str) -> Graph:
    """Return the simple graph of the links, with `names` and `reading` set. `what` names the file in a GraphError."""
    n, notes = len(links.nodes), [links.format, *links.notes]
    if not n:
        raise GraphError(f"{what} has 0 agents: it lists no node and no edge")
    how = "listed" if links.ordered else options.order
    order = node_order(links.nodes, how)
    names = [(links.names or links.nodes)[i] for i in order]
    tail, head = np.argsort(order)[links.pairs].T
    loops = tail == head
    tail, head = tail[~loops], head[~loops]
    arcs = np.unique(tail * n + head)
    opposite = arcs % n * n + arcs // n
    alone = arcs[~np.isin(opposite, arcs)]
    if links.directed and alone.size and not options.symmetrize:
        i, j = divmod(int(alone[0]), n)
        raise GraphError(
            f'{what} is directed: {alone.size} of its {arcs.size} links have no reverse link, such as "{names[i]}" → "{names[j]}". '
            f"Edges must go both ways; {SYMMETRIZE}"
        )
    merged = {
        "self loop{} dropped": int(loops.sum()),
        "parallel link{} merged": tail.size - arcs.size,
        "edge{} given in both directions merged": 0 if links.twice else (arcs.size - alone.size) // 2,
        "one-way link{} made undirected": alone.size if links.directed or links.twice else 0,
    }
    if links.timing is None:
        notes += [f"{count} {text.format('' if count == 1 else 's')}" for text, count in merged.items() if count]
    tail, head = np.divmod(np.union1d(arcs, opposite), n)
    kept = np.ones(n, bool)
    if (Graph(n, tail, head, connected=False).distances(0) < 0).any():
        part = components(n, np.stack([tail, head], axis=1))
        kept = part == np.bincount(part).argmax()
        others = listing([names[i] for i in np.flatnonzero(~kept)])
        if options.component is None:
            raise GraphError(
                f"{what} is not connected: {kept.sum()} of {n} agents are in the largest of its {part.max() + 1} components, with "
                f'"{names[kept.argmax()]}"; outside: {others}. Add edges, or keep only the largest with graph.params.component = '
                f'"largest", or in `decentral show` with ",component=largest" after the path. Read as: {"; ".join(notes)}'
            )
        notes.append(f"cut to the largest component, {kept.sum()} of {n} nodes, without {others}")
    number = np.cumsum(kept) - 1
    inside = kept[tail]
    agents = np.flatnonzero(kept).tolist()
    places = links.positions and [links.positions[order[i]] for i in agents]
    graph = Graph(len(agents), number[tail[inside]], number[head[inside]], positions=places)
    _attach_attributes(graph, links, [order[i] for i in agents])
    graph.set_names([names[i] for i in agents])
    graph.left_out = tuple(names[i] for i in np.flatnonzero(~kept))
    if how != "listed" and order != node_order(links.nodes, "text" if how == "natural" else "natural"):
        graph.order = options.order
        notes.append(
            "names in natural order (2 before 10)" if graph.order == "natural" else "names in text order (10 before 2)"
        )
    graph.reading, graph.note = "; ".join(notes), links.warning
    graph.doubt = links.doubt
    if WEIGHTS_IGNORED in links.notes and not links.warning:
        graph.note = "the edge weights of the graph file are ignored: graph.weights sets the mixing matrix"
        graph.ignores_weights = True
    return graph


def _attach_attributes(graph: Graph, links: Links, nodes: list[int]) -> None:
    """Give a graph the attributes of its links, and their rounds. `nodes` has the node of each agent."""
    graph.node_attributes = {name: [column[i] for i in nodes] for name, column in links.node_data.items()}
    if links.ids:
        graph.node_ids = tuple(links.ids[i] for i in nodes)
    agent_of = np.full(len(links.nodes), -1)
    agent_of[nodes] = np.arange(len(nodes))
    if links.timing is not None:
        timing = replace(links.timing, pairs=agent_of[links.timing.pairs])
        listed(graph, timing.only(timing.pairs[:, 0] >= 0))
    tail, head = agent_of[links.pairs].T
    kept = (tail >= 0) & (tail != head)
    arcs = graph.arcs_between(tail[kept], head[kept])
    values = {name: [value_of(cell) for cell in compress(cells, kept)] for name, cells in links.edge_data.items()}
    graph.listed = ListedLinks(arcs, values, links.format == MEASURED_MATRIX)
    if values and not graph.listed.is_matrix:
        forward = np.flatnonzero(graph.tail < graph.head)
        edges = np.searchsorted(forward, np.minimum(arcs, graph.reverse[arcs])).tolist()
        graph.edge_attributes = {name: merged_values(cells, edges, len(forward)) for name, cells in values.items()}


def refuse_size(nodes: int, most: int | None, what: str) -> None:
    """Raise GraphError if a network's file, which has at least so many nodes, is too large."""
    if most is not None and nodes > most:
        raise GraphError(
            f"{what} is too large for a network: it has more than {most:,} nodes. "
            "Keep only the sites that you use, or describe a switch such as 200mbit,1ms"
        )


def of_entries(rows: Any, names: list[str] | None, what: str) -> Links:
    """Return a link for each entry of a square matrix of measurements. Its diagonal belongs to the nodes."""
    n = len(rows)
    refuse_size(n, MOST_ROWS, what)
    between = ~np.eye(n, dtype=bool)
    links = Links(MEASURED_MATRIX, names or [*map(str, range(n))], np.argwhere(between), twice=True, ordered=True)
    entries = np.array(rows, object)
    links.edge_data = {ENTRIES: entries[between].tolist()}
    links.node_data = {ENTRIES: [value_of(cell) for cell in entries.diagonal()]}
    return links


def of_matrix(a: Any, file: Path | str, options: Options, names: list[str] | None = None) -> Links:
    """The links of a dense adjacency matrix. The agents are its rows."""
    if ENTRIES in options.measured and a.ndim == 2 and a.shape[0] == a.shape[1]:
        return of_entries(a, names, f'graph file "{file}"')
    joined = neighbors(a, file, options.symmetrize)
    links = Links(
        "adjacency matrix", names or [*map(str, range(len(a)))], np.argwhere(joined), twice=True, ordered=True
    )
    links.matrix, links.labeled = a, names is not None
    if is_mixing(a):
        links.notes.append(MIXING_MATRIX)
        return links
    if np.diag(a).any():
        links.notes.append("diagonal ignored")
    if (a[joined] != 1).any():
        links.notes.append(WEIGHTS_IGNORED)
    return links


def neighbors(a: Any, file: Path | str, one_way: bool = False) -> Any:
    """Return which agents are neighbors in an adjacency matrix, as booleans of shape (N, N).

    `file` may also be a description for messages. `one_way` accepts a nonzero a[i, j] where a[j, i] is zero.

    Raises:
        GraphError: The matrix is not square, has invalid entries, or has a link in only one direction.
    """
    what = f'graph file "{file}"' if isinstance(file, Path) else file
    if a.ndim != 2 or a.shape[0] != a.shape[1] or a.dtype.kind not in "biuf":
        raise GraphError(f"{what} holds {a.dtype} of shape {a.shape}; an adjacency matrix has shape (N, N) and numbers")
    off_diagonal = a[~np.eye(len(a), dtype=bool)]
    # A matrix with both signs and no zeros probably uses negative entries for missing edges.
    signed = off_diagonal.all() and off_diagonal.min(initial=0) < 0 < off_diagonal.max(initial=0) and not is_mixing(a)
    if (invalid := np.argwhere(~np.isfinite(a) | (signed & np.less(a, 0)))).size:
        i, j = invalid[0]
        raise GraphError(
            f"{what} is a matrix with a[{i}, {j}] = {a[i, j]}: give 0 where there is no edge, and 1 where there is one"
        )
    joined = a != 0
    np.fill_diagonal(joined, False)
    if (alone := np.argwhere(joined & ~joined.T)).size and not one_way:
        i, j = alone[0]
        hint = f", or {SYMMETRIZE}" if isinstance(file, Path) else ""
        raise GraphError(
            f"{what} is a matrix with a[{i}, {j}] = {a[i, j]:g} but a[{j}, {i}] = 0; edges go both ways: give both{hint}"
        )
    return joined
