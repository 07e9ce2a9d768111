"""The time of a mean over all agents, by the fastest of these routings.

all-gather  Each agent sends its message to all others. This takes the latency of the longest path once.
slices      Each agent averages one slice of all messages, and sends the result to all others: that latency twice.
ring        The sum of each slice goes around a ring, and then its mean does.
two levels  The agents of a node add their slices first. The nodes then use one of the routings above.
tree        Sums go up a binomial tree, or the shortest paths to the most central agent, and the mean comes down.

Messages travel in pieces, so the way up and the way down use the links at the same time. Adding takes no time, and a
sum is as long as one message. On a switch or a cluster, no ring or tree is faster than slices in two levels.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from decentral.state import Array
from decentral.timing.links import Cluster, Links, Map, Switch


@dataclass(frozen=True)
class Routing:
    """One way to compute a mean.

    Attributes:
        latency: Its seconds without any bytes.
        up, down: The seconds for which each link is busy per byte of an agent's message, and per byte of the result.
        gathers: Whether it has an all-gather, after which several agents compute the same mean.
    """

    latency: float
    up: Array
    down: Array
    gathers: bool = False

    def seconds(self, up_bytes: float, down_bytes: float) -> float:
        busy = self.up * up_bytes + self.down * down_bytes
        return self.latency + float(busy.max())

    def around(self, inner: Routing) -> Routing:
        """Return this routing with another between its way up and its way down."""
        return Routing(self.latency + inner.latency, self.up + inner.up, self.down + inner.down, inner.gathers)


def routings(links: Links) -> list[Routing]:
    """Return the ways to compute a mean on these links."""
    if isinstance(links, Switch):
        busy = np.array([(links.agents - 1) / links.bandwidth])
        return _between_pairs(links.latency, busy, links.agents)
    if isinstance(links, Cluster):
        return _on_cluster(links)
    return list(_on_map(links))


def _between_pairs(latency: float, busy: Array, members: int) -> list[Routing]:
    """Return the all-gather and the slices. `busy` is for one byte from each member to each other."""
    all_gather = Routing(latency, busy, np.zeros_like(busy), gathers=True)
    slices = Routing(2 * latency, busy / members, busy / members)
    return [all_gather, slices]


def _on_cluster(links: Cluster) -> list[Routing]:
    """Return the routings in one level and in two. Only the busiest link of an agent and that of a node count."""
    _, sizes = np.unique(links.nodes, return_counts=True)
    nodes = len(sizes)
    largest = int(sizes.max())
    inside_latency = links.inside_latency * (largest > 1)
    latency = links.latency * (nodes > 1)
    to_own_node = np.array([(largest - 1) / links.inside, 0])
    byte_between_nodes = np.array([0, 1 / links.bandwidth])

    leaving = np.max(sizes * (links.agents - sizes))
    flat = _between_pairs(max(latency, inside_latency), to_own_node + leaving * byte_between_nodes, links.agents)
    _, inside = _between_pairs(inside_latency, to_own_node, largest)
    between = _between_pairs(latency, (nodes - 1) * byte_between_nodes, nodes)
    return flat + [inside.around(routing) for routing in between]


def _on_map(links: Map) -> Iterator[Routing]:
    from scipy.sparse import csgraph, csr_matrix

    latency, before = links.shortest_paths
    farthest = latency[np.ix_(links.sites, links.sites)].max(axis=1)
    root = int(farthest.argmin())
    yield _shortest_tree(links, root, farthest[root])
    if links.agents == 1:
        return

    # Rings and binomial trees take the agents by their numbers, or as a walk around that tree meets them.
    parents = before[links.sites[root]]
    children = np.flatnonzero(parents >= 0)
    tree = csr_matrix((np.ones(len(children)), (parents[children], children)), before.shape)
    walk = csgraph.depth_first_order(tree, links.sites[root], return_predecessors=False)
    orders = [np.arange(links.agents), np.argsort(np.argsort(walk)[links.sites], kind="stable")]
    for order in orders:
        yield _binomial_tree(links, order)
    for nodes in _possible_nodes(links):
        yield from _in_two_levels(links, nodes, orders)


def _possible_nodes(links: Map) -> list[Array]:
    """Return groupings of the agents: each alone, by the site that they are at or hang on, and by the faster links that join them."""
    from scipy.sparse import csgraph, csr_matrix

    graph = links.graph
    is_from_leaf = np.bincount(graph.tail)[graph.tail] == 1
    speed_class = np.floor(np.log2(links.bandwidth))
    faster = [speed_class > slower for slower in np.unique(speed_class)]
    alone = np.arange(links.agents)
    found = {alone.tobytes(): alone}
    for joins in [np.zeros_like(is_from_leaf), is_from_leaf, *faster]:
        joined = csr_matrix((joins[joins], (graph.tail[joins], graph.head[joins])), (graph.n_agents, graph.n_agents))
        _, components = csgraph.connected_components(joined, directed=False)
        _, nodes = np.unique(components[links.sites], return_inverse=True)
        found[nodes.tobytes()] = nodes
    return list(found.values())


def _in_two_levels(links: Map, nodes: Array, orders: list[Array]) -> Iterator[Routing]:
    """Yield the all-gather, the slices and the rings between these nodes, whose agents each look after one slice."""
    sizes = np.bincount(nodes)
    count = len(sizes)
    is_same_node = nodes[:, None] == nodes
    position = np.tril(is_same_node, -1).sum(axis=1)
    start = position / sizes[nodes]
    end = (position + 1) / sizes[nodes]
    lengths = np.minimum.outer(end, end) - np.maximum.outer(start, start)
    in_common = np.maximum(lengths, 0)

    latency, busy = links.all_to_all(is_same_node / sizes[nodes])
    inside = Routing(2 * latency, busy, busy)
    latency, busy = links.all_to_all(in_common)
    for routing in _between_pairs(latency, busy, count):
        yield inside.around(routing)
    for order in orders:
        ring = np.array(list(dict.fromkeys(nodes[order])))
        successor = np.empty_like(ring)
        successor[ring] = np.roll(ring, -1)
        is_next = successor[nodes][:, None] == nodes
        senders, receivers = np.nonzero(in_common * (is_next & ~is_same_node))
        routes = links.routes(senders, receivers)
        busy = routes.busy(in_common[senders, receivers] * (count - 1) / count)
        hops = np.zeros(count)
        np.maximum.at(hops, nodes[senders], routes.latency)
        yield inside.around(Routing(2 * (hops.sum() - hops.min()), busy, busy))


def _shortest_tree(links: Map, root: int, latency: float) -> Routing:
    _, before = links.shortest_paths
    agent_at = {site: agent for agent, site in enumerate(links.sites.tolist())}
    agent_at[links.sites[root]] = root
    children = np.delete(np.arange(links.agents), root)
    parents = np.empty_like(children)
    for position, child in enumerate(children):
        site = links.sites[child]
        while agent_at.get(site, child) == child:  # One agent of each site collects for the others there.
            site = before[links.sites[root], site]
        parents[position] = agent_at[site]
    one_byte = np.ones(len(children))
    up = links.routes(children, parents).busy(one_byte)
    down = links.routes(parents, children).busy(one_byte)
    return Routing(2 * latency, up, down)


def _binomial_tree(links: Map, order: Array) -> Routing:
    children = np.arange(1, links.agents)
    parents = children & (children - 1)  # without the lowest bit
    up = links.routes(order[children], order[parents])
    down = links.routes(order[parents], order[children])
    round_trip = np.zeros(links.agents)
    for child, parent, latency in zip(children, parents, up.latency + down.latency, strict=True):
        round_trip[child] = round_trip[parent] + latency
    one_byte = np.ones(len(children))
    return Routing(round_trip.max(), up.busy(one_byte), down.busy(one_byte))
