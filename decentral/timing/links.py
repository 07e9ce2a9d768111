"""The links of a network, and the routes of messages over them."""

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from decentral.errors import ConfigError
from decentral.graph import Graph
from decentral.neighborhood.placement import place
from decentral.state import Array
from decentral.timing.jitter import STEADY, Jitter

HOP = 1e-12
"""Added to the latency of each link in the search for paths, so that of equally fast paths the shortest wins."""
MOST_SITES = 2000
"""Paths are searched between all pairs of sites, which takes memory that is quadratic in their number."""


@dataclass(frozen=True)
class Routes:
    """The paths of F messages that travel at the same time.

    Attributes:
        latency: The seconds that each message takes along its path without its bytes, shape (F,).
        message, link: Entry k of both says that this message uses this link.
        bandwidth: The bytes per second of each link.
    """

    latency: Array
    message: Array
    link: Array
    bandwidth: Array

    def busy(self, nbytes: Array) -> Array:
        """Return the seconds for which each link is busy with messages of these sizes, shape (F,)."""
        load = np.bincount(self.link, nbytes[self.message], len(self.bandwidth))
        seconds: Array = load / self.bandwidth
        return seconds

    def transit(self, nbytes: Array, latencies: Array | float) -> Array:
        """Return the seconds of each message: so many latencies, and the time of the busiest link on its path."""
        transfer = np.zeros(len(self.latency))
        np.maximum.at(transfer, self.message, self.busy(nbytes)[self.link])
        return latencies * self.latency + transfer


@dataclass(frozen=True)
class Switch:
    """A network on which all agents reach each other, each through a link of its own.

    Attributes:
        agents: The number of agents.
        bandwidth: The bytes per second of an agent's link, in each direction.
        latency: The seconds from any agent to any other.
        jitter: How the times of the agents' gradients vary.
    """

    agents: int
    bandwidth: float
    latency: float
    jitter: Jitter = STEADY

    def routes(self, senders: Array, receivers: Array) -> Routes:
        """Return the routes of a message from each sender to its receiver."""
        messages = np.arange(len(senders))
        return Routes(
            latency=np.full(len(messages), self.latency),
            message=np.concatenate([messages, messages]),
            link=np.concatenate([senders, self.agents + receivers]),
            bandwidth=np.full(2 * self.agents, self.bandwidth),
        )


@dataclass(frozen=True)
class Cluster:
    """Nodes on a switch. The agents of a node share its link to the switch, and have their own links within it.

    Attributes:
        nodes: The node of each agent.
        bandwidth, latency: The bytes per second of a node's link in each direction, and the seconds to another node.
        inside, inside_latency: The same for an agent's link to the others on its node.
        jitter: How the times of the agents' gradients vary.
    """

    nodes: Array
    bandwidth: float
    latency: float
    inside: float = np.inf
    inside_latency: float = 0.0
    jitter: Jitter = STEADY

    @property
    def agents(self) -> int:
        return len(self.nodes)

    def routes(self, senders: Array, receivers: Array) -> Routes:
        """Return the routes of a message from each sender to its receiver."""
        is_inside = self.nodes[senders] == self.nodes[receivers]
        of_agents = np.full(self.agents, self.inside)
        of_nodes = np.full(self.nodes.max() + 1, self.bandwidth)
        one_direction = np.concatenate([of_agents, of_nodes])
        outgoing = np.where(is_inside, senders, self.agents + self.nodes[senders])
        incoming = np.where(is_inside, receivers, self.agents + self.nodes[receivers])
        return Routes(
            latency=np.where(is_inside, self.inside_latency, self.latency),
            message=np.tile(np.arange(len(senders)), 2),
            link=np.concatenate([outgoing, len(one_direction) + incoming]),
            bandwidth=np.tile(one_direction, 2),
        )


@dataclass(frozen=True)
class Map:
    """A network of sites and the links between them. A site without an agent only forwards messages.

    Attributes:
        graph: The sites and the links.
        bandwidth, latency: The bytes per second and the seconds of each arc of the graph.
        sites: The site of each agent. A message within a site uses only the agents' own links.
        agent_bandwidth: The bytes per second between an agent and its site, in each direction.
        jitter: How the times of the agents' gradients vary.
        within: The latency between two agents of the same site, for each site or for all.
    """

    graph: Graph
    bandwidth: Array
    latency: Array
    sites: Array
    agent_bandwidth: float = np.inf
    jitter: Jitter = STEADY
    within: Array | float = 0.0

    @property
    def agents(self) -> int:
        return len(self.sites)

    def _latency_within(self, senders: Array, receivers: Array) -> Array:
        """Return the latency of each message that stays at its site, and 0 for the others."""
        starts = self.sites[senders]
        stays = (starts == self.sites[receivers]) & (senders != receivers)
        return np.where(stays, np.broadcast_to(self.within, self.graph.n_agents)[starts], 0.0)

    @cached_property
    def shortest_paths(self) -> tuple[Array, Array]:
        """The latency from site i to site j, and the site before j on that path."""
        from scipy.sparse import csgraph, csr_matrix

        graph = self.graph
        if graph.n_agents > MOST_SITES:
            raise ConfigError(
                f"{graph.name} has {graph.n_agents:,} nodes, and messages can be routed over at most {MOST_SITES:,}: "
                "time the finished run on a switch, as with --network 200mbit,1ms"
            )
        lengths = csr_matrix((self.latency + HOP, (graph.tail, graph.head)), (graph.n_agents, graph.n_agents))
        latency, before = csgraph.dijkstra(lengths, return_predecessors=True)
        return latency, before.astype(np.int64)

    def routes(self, senders: Array, receivers: Array) -> Routes:
        """Return the routes of a message from each sender to its receiver: their link, or else the shortest path."""
        graph = self.graph
        starts = self.sites[senders]
        ends = self.sites[receivers]
        is_link = np.isin(starts * graph.n_agents + ends, graph.tail * graph.n_agents + graph.head)
        messages = [np.flatnonzero(is_link)]
        arcs = [graph.arcs_between(starts[is_link], ends[is_link])]

        # All other paths are followed backward together, one hop at a time.
        under_way = np.flatnonzero(~is_link & (starts != ends))
        while len(under_way):
            _, before = self.shortest_paths
            previous = before[starts[under_way], ends[under_way]]
            messages.append(under_way)
            arcs.append(graph.arcs_between(previous, ends[under_way]))
            ends[under_way] = previous
            under_way = under_way[previous != starts[under_way]]

        message = np.concatenate(messages)
        arc = np.concatenate(arcs)
        own = Switch(self.agents, self.agent_bandwidth, 0.0).routes(senders, receivers)
        return Routes(
            latency=np.bincount(message, self.latency[arc], len(senders)) + self._latency_within(senders, receivers),
            message=np.concatenate([message, own.message]),
            link=np.concatenate([arc, graph.n_arcs + own.link]),
            bandwidth=np.concatenate([self.bandwidth, own.bandwidth]),
        )

    def all_to_all(self, nbytes: Array) -> tuple[float, Array]:
        """Return the largest latency and each link's busy seconds, if agent i sends `nbytes[i, j]` to each other j.

        The paths are those of `routes`. They are not listed, which could take memory that is cubic in the agents.
        """
        graph = self.graph
        latency, before = self.shortest_paths
        flow = np.zeros(latency.shape)
        np.add.at(flow, np.ix_(self.sites, self.sites), nbytes)
        np.fill_diagonal(flow, 0)
        to_others = nbytes * ~np.eye(self.agents, dtype=bool)
        own = np.concatenate([to_others.sum(axis=1), to_others.sum(axis=0)])
        load = flow[graph.tail, graph.head]
        flow[graph.tail, graph.head] = 0
        longest = max(self.latency[load > 0].max(initial=0), latency[flow > 0].max(initial=0))
        longest = self._latency_within(*np.nonzero(to_others)).max(initial=longest)

        # From the farthest site inward, what a source sends to a site or beyond also passes the site before it.
        sources = np.flatnonzero(flow.any(axis=1))
        for ends in np.argsort(-latency[sources], axis=1).T[:-1]:
            flow[sources, before[sources, ends]] += flow[sources, ends]
        starts, ends = np.nonzero((flow > 0) & (before >= 0))
        load += np.bincount(graph.arcs_between(before[starts, ends], ends), flow[starts, ends], graph.n_arcs)
        return float(longest), np.concatenate([load / self.bandwidth, own / self.agent_bandwidth])


Links = Switch | Cluster | Map


def only(links: Links, agents: list[int]) -> Links:
    """Return the links of some of the agents. The sites of the others still forward messages."""
    if isinstance(links, Switch):
        return replace(links, agents=len(agents))
    if isinstance(links, Cluster):
        return replace(links, nodes=links.nodes[agents])
    part = replace(links, sites=links.sites[agents])
    vars(part)["shortest_paths"] = links.shortest_paths  # They are not searched again.
    return part


def placed(links: Links, placement: str | list[int], seed: int) -> Links:
    """Return the links under transport.placement: the agents fill a cluster's nodes in the order of their ranks.

    Each agent has a rank of its own, unless the placement is a list.
    """
    if not isinstance(links, Cluster):
        return links
    count = links.agents
    if isinstance(placement, list):
        count = len(set(placement))
    by_rank = np.argsort(place(links.agents, count, placement, seed), kind="stable")
    return replace(links, nodes=links.nodes[np.argsort(by_rank)])
