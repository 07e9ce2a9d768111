"""Graphs as arrays of arcs.

Legend
    N agents, E edges, M = 2 E arcs. An arc a = i→j is one direction of an edge; arcs are sorted by (tail, head).
    Lap = D − A is the graph Laplacian; l_l and l_u are its extreme eigenvalues on vectors of zero mean (l_l, the second
    smallest of all, is the algebraic connectivity).

Only NumPy is imported here: a rank that receives its arcs from another starts without networkx and SciPy.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from decentral.errors import GraphError
from decentral.graph.numbering import node_order
from decentral.graph.spectrum import DENSE, extremes, rounded

if TYPE_CHECKING:
    import networkx as nx

type NetworkXGraph = nx.Graph
Ints = NDArray[np.int64]

EXACT_DIAMETER = 2000
"""The largest number of agents for which the diameter is computed exactly."""
NARROW = 8
"""Breadth-first search visits agents one at a time while its frontier is smaller than this."""
LOOP = "remove it, because every agent uses its own state anyway"


@dataclass(frozen=True)
class ListedLinks:
    """The links of a graph as its file lists them. An edge may have parallel links, and links for each direction.

    Attributes:
        arcs: The arc on which each link lies.
        attributes: A value for each link, by the attribute's name. A missing value is None.
        is_matrix: Whether the links are all entries of a matrix, apart from its diagonal.
    """

    arcs: Ints
    attributes: Mapping[str, list[Any]]
    is_matrix: bool = False


@dataclass(frozen=True)
class OwnWeights:
    """A graph file that is a mixing matrix: its path, and its dense or sparse entries."""

    path: str
    matrix: Any

    def dense(self) -> Any:
        return self.matrix if isinstance(self.matrix, np.ndarray) else self.matrix.toarray()


def check_simple(graph: nx.Graph, what: str) -> None:
    """Raise GraphError if a NetworkX graph is directed or a multigraph."""
    if graph.is_directed():
        raise GraphError(f"{what} is directed; edges must go both ways: use its to_undirected()")
    if graph.is_multigraph():
        raise GraphError(f"{what} is a multigraph; edges must be simple: networkx.Graph(g) merges them")


class Graph:
    """A connected, undirected, simple graph of the agents 0 … N−1. Each edge is stored as two opposite arcs.

    Args:
        n_agents: The number of agents N, at least 1.
        tail, head: Endpoints of the M arcs, in any order. Both directions of every edge must be given.
        name: Display name, such as "ring:16".
        positions: Optional coordinates for drawing, shape (N, 2).
        connected: Whether to reject a disconnected graph. One round of a time-varying graph may be disconnected.

    Attributes:
        n_agents, n_arcs: N and M.
        tail, head: Endpoints of the arcs, int64 of shape (M,), sorted by (tail, head).
        reverse: The index of each arc's opposite, shape (M,).
        ptr: Offsets, shape (N + 1,). The arcs that leave agent i are ``ptr[i]:ptr[i + 1]``.
        degree: The number of neighbors of each agent, shape (N,).
        changes: None for a static graph. A time-varying graph holds the union of its edges, and this function maps a
            mixing matrix on that union to the matrices of the rounds (see `decentral.graph.time_varying`).
        ids: Each agent's number before any agents were removed with `without`, shape (N,).

    Raises:
        GraphError: If an arc is out of range, duplicated, a self-loop or lacks its opposite, or the graph is disconnected.
    """

    positions: NDArray[np.float64] | None = None
    changes: Callable[[Any], Any] | None = None  # from a MixingMatrix to a MixingMatrix
    note = ""
    """A remark about the source of the graph, shown as a warning."""
    ignores_weights = False
    """Whether the source has edge weights that are not used. `note` then says so."""
    doubt = ""
    """What the file of the graph leaves open, and the parameter that settles it. New runs refuse such a graph."""
    own_weights: OwnWeights | None = None
    """The matrix in the file of the graph, if it is a mixing matrix."""
    names: tuple[str, ...] | None = None
    """The node name of each agent, or None if the nodes are called 0 … N−1. After `without` it still has the names of
    all agents, so that agent i is called ``names[ids[i]]``."""
    left_out: tuple[str, ...] = ()
    """The names of the nodes of a file that ``component="largest"`` has removed."""
    reading = ""
    """How the file of the graph was read: its format, and what was skipped or merged."""
    encoding: str | None = None
    """The encoding that the user has given for the file of the graph."""
    order: str | None = None
    """How the nodes of a file were sorted, "natural" or "text"; None where both give the same numbering."""
    edge_attributes: Mapping[str, list[Any]] = {}
    """The attributes of the source by name, each with a value for each of `edges`. A missing value is None."""
    node_attributes: Mapping[str, list[Any]] = {}
    """The same with a value for each agent."""
    listed: ListedLinks | None = None
    """The links of the graph's file, before they were merged into edges."""
    node_ids: tuple[str, ...] = ()
    """The id of each agent's node, if the file declares its nodes. `names` then has their labels."""

    def __init__(
        self,
        n_agents: int,
        tail: ArrayLike,
        head: ArrayLike,
        name: str = "graph",
        positions: ArrayLike | None = None,
        connected: bool = True,
    ) -> None:
        if n_agents < 1:
            raise GraphError(f'graph "{name}" has {n_agents} agents; it needs at least 1')
        n = int(n_agents)
        tails, heads = np.asarray(tail, np.int64).ravel(), np.asarray(head, np.int64).ravel()
        if tails.size != heads.size:
            raise GraphError(
                f'graph "{name}" has {tails.size} tails and {heads.size} heads; each arc needs one tail and one head'
            )
        outside = (tails < 0) | (tails >= n) | (heads < 0) | (heads >= n)
        if outside.any():
            i, j = _first(tails, heads, outside)
            raise GraphError(f'graph "{name}" has an arc {i}→{j}; its agents are 0 to {n - 1}')
        if (tails == heads).any():
            i, _ = _first(tails, heads, tails == heads)
            raise GraphError(f'graph "{name}" has a self loop at agent {i}; {LOOP}')
        code = np.sort(tails * n + heads)
        tails, heads = np.divmod(code, n) if code.size else (tails, heads)
        twice = np.concatenate([np.zeros(min(1, code.size), bool), code[1:] == code[:-1]])
        if twice.any():
            i, j = _first(tails, heads, twice)
            raise GraphError(f'graph "{name}" has the arc {i}→{j} twice; give each arc only once')
        opposite = heads * n + tails
        reverse = np.searchsorted(code, opposite)
        unpaired = code[np.minimum(reverse, code.size - 1)] != opposite if code.size else np.zeros(0, bool)
        if unpaired.any():
            i, j = _first(tails, heads, unpaired)
            raise GraphError(f'graph "{name}" has the arc {i}→{j} but not {j}→{i}; give both')

        self._set_arcs(n, tails, heads, reverse, name)
        self.positions = None if positions is None else np.asarray(positions, np.float64)
        if self.positions is not None and self.positions.shape != (n, 2):
            raise GraphError(f'graph "{name}" has positions of shape {self.positions.shape}; give ({n}, 2)')
        missing = np.flatnonzero(self.distances(0) < 0) if connected else np.empty(0)
        if missing.size:
            raise GraphError(
                f'graph "{name}" is not connected: {n - missing.size} of {n} agents can be reached from '
                f"agent 0, agent {missing[0]} cannot; add edges, or use another seed or a larger degree"
            )

    def _set_arcs(self, n_agents: int, tail: Ints, head: Ints, reverse: Ints, name: str) -> None:
        self.n_agents, self.n_arcs, self.name = n_agents, len(tail), name
        self.ids: Ints = np.arange(n_agents)
        self.tail, self.head, self.reverse = tail, head, reverse
        self.degree = np.bincount(tail, minlength=n_agents)
        self.ptr = np.zeros(n_agents + 1, np.int64)
        self.degree.cumsum(out=self.ptr[1:])

    def _part(self, arcs: Ints, name: str) -> Graph:
        """Return the graph of all agents and the ascending `arcs`, which include their opposites. Nothing is checked."""
        part = Graph.__new__(Graph)
        part._set_arcs(self.n_agents, self.tail[arcs], self.head[arcs], arcs.searchsorted(self.reverse[arcs]), name)
        return part

    @classmethod
    def from_networkx(cls, graph: NetworkXGraph, name: str | None = None, order: str = "natural") -> Graph:
        """Convert a NetworkX graph. Nodes are numbered in sorted order, or in their own order if they cannot be sorted.

        Strings are in natural order, with "n2" before "n10", as in a graph file. ``order="text"`` sorts them as text.
        If every node has the attribute ``pos``, it becomes `positions`. `name` defaults to the name of the graph.

        Raises:
            GraphError: If the input is not a nonempty, connected, undirected, simple NetworkX graph.
        """
        import networkx as nx

        if not isinstance(graph, nx.Graph):
            raise GraphError(f"a topology must be a networkx.Graph; this is a {type(graph).__name__}")
        name = name or graph.name or "graph"
        check_simple(graph, f'graph "{name}"')
        try:
            nodes = sorted(graph)
        except TypeError:
            nodes = list(graph)
        if order == "natural" and all(isinstance(node, str) for node in nodes):
            nodes = [nodes[i] for i in node_order(nodes)]
        index = {node: i for i, node in enumerate(nodes)}
        loop = next(nx.nodes_with_selfloops(graph), None)
        if loop is not None:  # checked here, so that the error has the node's label
            raise GraphError(f'graph "{name}" has a self loop at {loop!r}; {LOOP}')
        edges = np.array([(index[i], index[j]) for i, j in graph.edges()], np.int64).reshape(-1, 2)
        positions = [graph.nodes[node].get("pos", ()) for node in nodes]
        if nodes and nodes != list(range(len(nodes))):
            reached = nx.node_connected_component(graph, nodes[0])
            if unreached := [node for node in nodes if node not in reached]:
                raise GraphError(
                    f'graph "{name}" is not connected: {len(reached)} of {len(nodes)} agents can be reached from '
                    f"node {nodes[0]!r}, node {unreached[0]!r} cannot; add edges, or take its largest component"
                )
        result = cls(
            len(nodes),
            np.concatenate([edges[:, 0], edges[:, 1]]),
            np.concatenate([edges[:, 1], edges[:, 0]]),
            name,
            positions if all(len(point) == 2 for point in positions) else None,
        )
        result.set_names([str(node) for node in nodes])
        edge_default = graph.graph.get("edge_default", {})  # as `read_graphml` and `read_gexf` leave them
        node_default = graph.graph.get("node_default", {})
        edge_data = [edge_default | graph.edges[nodes[i], nodes[j]] for i, j in result.edges.tolist()]
        result.edge_attributes = columns_of(edge_data)
        result.node_attributes = columns_of([node_default | graph.nodes[node] for node in nodes])
        if any(np.any(weight != 1) for *_, weight in graph.edges(data="weight", default=1)):
            result.note = f'the edge weights of "{name}" are ignored: graph.weights sets the mixing matrix'
            result.ignores_weights = True
        return result

    def set_names(self, names: Sequence[str]) -> None:
        """Set `names`, unless each name is the number of its agent."""
        self.names = None if all(name == str(i) for i, name in enumerate(names)) else tuple(names)

    def to_networkx(self) -> NetworkXGraph:
        """Return a NetworkX graph with nodes 0 … N−1 and their attributes, among them ``pos`` if positions are known."""
        import networkx as nx

        graph = nx.Graph(name=self.name)
        graph.add_nodes_from(range(self.n_agents))
        graph.add_edges_from(self.edges.tolist())
        if self.positions is not None:
            nx.set_node_attributes(graph, dict(enumerate(map(tuple, self.positions.tolist()))), "pos")
        edges = [graph.edges[edge] for edge in self.edges.tolist()]
        for records, attributes in ((edges, self.edge_attributes), (graph.nodes.values(), self.node_attributes)):
            for name, values in attributes.items():
                for record, value in zip(records, values, strict=True):
                    if value is not None and name != "weight":  # NetworkX would use it in its matrices.
                        record.setdefault(name, value)
        return graph

    def __repr__(self) -> str:
        return f"Graph({self.name!r}, {self.n_agents} agents, {self.n_arcs // 2} edges)"

    @cached_property
    def edges(self) -> Ints:
        """The edges as sorted pairs i < j, shape (E, 2)."""
        ahead = self.tail < self.head
        return np.stack([self.tail[ahead], self.head[ahead]], axis=1)

    def arcs_between(self, tail: Ints, head: Ints) -> Ints:
        """Return the numbers of the arcs from `tail` to `head`, which must exist."""
        return self._arc_codes.searchsorted(tail * self.n_agents + head)

    @cached_property
    def _arc_codes(self) -> Ints:
        return self.tail * self.n_agents + self.head

    def neighbors(self, agent: int) -> Ints:
        """Return the sorted neighbors of an agent."""
        return self.head[self.ptr[agent] : self.ptr[agent + 1]]

    def without(self, lost: Sequence[int]) -> Graph:
        """Return the graph that remains after removing the given agents in order.

        The neighbors of each removed agent are joined by a path, in ascending order, so the graph stays connected,
        a ring stays a ring and a tree stays a tree.

        Raises:
            GraphError: If an agent does not exist, or none would remain.
        """
        for agent in lost:
            if not 0 <= agent < self.n_agents:
                raise GraphError(
                    f'agent {agent} cannot be lost: the agents of graph "{self.name}" are 0 to {self.n_agents - 1}'
                )
        remaining = np.setdiff1d(np.arange(self.n_agents), lost)
        if not remaining.size:
            raise GraphError(f'all {self.n_agents} agents of graph "{self.name}" are lost: leave at least one')
        near: dict[int, set[int]] = {}  # the new neighbors of each agent whose neighbors change
        for agent in lost:
            around = near[agent] if agent in near else set(self.neighbors(agent).tolist())
            near[agent] = set()
            for other in around:
                near.setdefault(other, set(self.neighbors(other).tolist())).discard(agent)
            for i, j in pairwise(sorted(around)):
                near[i].add(j)
                near[j].add(i)
        unchanged = np.isin(self.tail, list(near), invert=True)
        tail = np.concatenate([self.tail[unchanged], *[np.full(len(others), i) for i, others in near.items()]])
        head = np.concatenate([self.head[unchanged], *[np.array(sorted(others), np.int64) for others in near.values()]])
        listed = ", ".join(map(str, sorted(lost)[:4]))
        if len(lost) > 4:
            listed += ", …"
        positions = None if self.positions is None else self.positions[remaining]
        graph = Graph(
            len(remaining),
            np.searchsorted(remaining, tail),
            np.searchsorted(remaining, head),
            f"{self.name} without {listed}",
            positions,
        )
        graph.ids, graph.names, graph.reading, graph.order = self.ids[remaining], self.names, self.reading, self.order
        graph.left_out = self.left_out
        return graph

    def distances(self, source: int) -> Ints:
        """Return the number of edges on a shortest path from one agent to each agent.

        Args:
            source: The agent at which the paths start.

        Returns:
            An integer array with one entry per agent, which is −1 if that agent is unreachable.
        """
        distance = np.full(self.n_agents, -1, np.int64)
        distance[source] = 0
        front = np.array([source])
        while front.size:
            if front.size < NARROW:  # for so few agents, a Python loop is faster than NumPy
                level, found = int(distance[front[0]]) + 1, []
                for agent in front.tolist():
                    for other in self.neighbors(agent).tolist():
                        if distance[other] < 0:
                            distance[other] = level
                            found.append(other)
                front = np.array(found, np.int64)
                continue
            count = self.degree[front]
            # all arcs that leave the front: ptr[i] … ptr[i+1]−1 for each of its agents i
            arcs = np.repeat(self.ptr[front] - (np.cumsum(count) - count), count) + np.arange(count.sum())
            reached = self.head[arcs]
            level = int(distance[front[0]]) + 1
            reached = reached[distance[reached] < 0]
            distance[reached] = level
            front = reached if reached.size < 2 else _distinct(reached)
        return distance

    @cached_property
    def diameter_bounds(self) -> tuple[int, int]:
        """A lower and an upper bound of the diameter.

        They are equal for up to `EXACT_DIAMETER` agents, unless the graph has both many edges and a large diameter.

        Every search from an agent v bounds the eccentricities of all agents w: if e = ecc(v), δ = dist(v, w),
        max(δ, e − δ) ≤ ecc(w) ≤ e + δ (Takes, Kosters 2011). On symmetric graphs these bounds meet late.
        """
        if self.n_arcs == self.n_agents * (self.n_agents - 1):
            return (int(self.n_agents > 1),) * 2
        if self.degree.max() == 2:  # a ring or a path
            return ((self.n_agents // 2) if self.degree.min() == 2 else self.n_agents - 1,) * 2
        least, most = np.zeros(self.n_agents, np.int64), np.full(self.n_agents, self.n_agents - 1)
        source = 0
        for sweep in range(16):
            distance = self.distances(source)
            far = int(distance.max())
            least = np.maximum(least, np.maximum(distance, far - distance))
            most = np.minimum(most, far + distance)
            lower, upper = int(least.max()), int(most.max())
            if lower == upper:
                return lower, upper
            # Alternate between the agent with the largest upper bound and the undecided agent with the smallest lower bound.
            inner = np.where(most > lower, least, self.n_agents)
            source = int(most.argmax() if sweep % 2 == 0 else inner.argmin())
        words = self.n_arcs * (self.n_agents // 64 + 1) * lower
        if self.n_agents <= EXACT_DIAMETER and words < 1e9:  # it then takes seconds at most
            lower = upper = self._levels()
        return lower, upper

    def _levels(self) -> int:
        """The diameter by a search from all agents at once: row i has a bit for each agent that reaches i."""
        n = self.n_agents
        known = np.zeros((n, -(-n // 64) * 8), np.uint8)
        known[:, : -(-n // 8)] = np.packbits(np.eye(n, dtype=bool), axis=1)
        bits = known.view(np.uint64)
        chunk = max(1, n * 50_000 // self.n_arcs)  # bounds the copy bits[head] to about 50 000 rows
        for level in range(n):
            grown = bits.copy()
            for low in range(0, n, chunk):
                ptr = self.ptr[low : low + chunk + 1]
                heard = bits[self.head[ptr[0] : ptr[-1]]]
                grown[low : low + chunk] |= np.bitwise_or.reduceat(heard, ptr[:-1] - ptr[0], axis=0)
            if np.array_equal(grown, bits):
                return level
            bits = grown
        return n - 1

    @property
    def diameter(self) -> int:
        """The largest number of edges on a shortest path between two agents.

        It may be only a lower bound if the graph has more than 2000 agents, or both many edges and a large diameter.
        `diameter_bounds` holds a lower and an upper bound.
        """
        return self.diameter_bounds[0]

    @cached_property
    def laplacian_extremes(self) -> tuple[float, float]:
        """The second-smallest and the largest eigenvalue of the Laplacian, to about 12 digits. Both are 0 for one agent."""
        n = self.n_agents
        if n > DENSE and self.degree.max() == 2:  # 4 sin²(πk/n) on a ring, 4 sin²(πk/2n) on a path, k = 1 … n − 1
            last, period = (n // 2, n) if self.degree.min() == 2 else (n - 1, 2 * n)
            low, high = (rounded(4 * math.sin(math.pi * k / period) ** 2) for k in (1, last))
            return low, high
        return extremes(self, np.ones(self.n_arcs))


def _distinct(values: Ints) -> Ints:
    """Return the sorted distinct values. np.unique would import numpy.ma, which slows the start."""
    values = np.sort(values)
    return values[np.append(True, values[1:] != values[:-1])]


def columns_of(records: Sequence[Mapping[Any, Any]]) -> dict[str, list[Any]]:
    """Return the values of each key, with None where a record lacks it."""
    names = dict.fromkeys(name for record in records for name in record)
    return {str(name): [record.get(name) for record in records] for name in names}


def _first(tail: Ints, head: Ints, where: NDArray[np.bool_]) -> tuple[int, int]:
    arc = int(np.flatnonzero(where)[0])
    return int(tail[arc]), int(head[arc])
