"""The speeds of links and agents that [time] describes."""

from dataclasses import dataclass

import numpy as np

from decentral.errors import ConfigError
from decentral.experiment.network_tables import BYTES_PER_SECOND, SECONDS, TimeTable
from decentral.graph import Graph, attributes
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.timing.links import Map


@dataclass(frozen=True)
class Rates:
    """The edges of the graph as the links of a network, and the speed of each agent."""

    links: Map
    speed: Array

    @classmethod
    def read(cls, time: TimeTable, gone: list[int], graph: Graph, ranks: Ranks) -> Rates:
        """Evaluate [time] on the graph of rank 0, which alone has the attributes. COLLECTIVE."""
        bandwidth = ranks.share(lambda: _of_arcs(graph, time.bandwidth or np.inf, "time.bandwidth"))
        latency = ranks.share(lambda: _of_arcs(graph, time.latency or 0.0, "time.latency"))
        bandwidth = bandwidth * BYTES_PER_SECOND[time.bandwidth_unit]
        latency = latency * SECONDS[time.latency_unit]
        agent_bandwidth = (time.agent_bandwidth or np.inf) * BYTES_PER_SECOND[time.bandwidth_unit]
        links = Map(graph, bandwidth, latency, np.arange(graph.n_agents), agent_bandwidth)
        return cls(links, ranks.share(lambda: _speeds(time, gone, graph)))


def _of_arcs(graph: Graph, given: float | str, key: str) -> Array:
    return attributes.of_arcs(graph, given, key) if isinstance(given, str) else np.full(graph.n_arcs, given)


def _speeds(time: TimeTable, gone: list[int], graph: Graph) -> Array:
    given = time.speed
    if given is None:
        return np.ones(graph.n_agents)
    if isinstance(given, str):
        return attributes.of_agents(graph, given, "time.speed")
    agents = graph.n_agents + len(gone)
    if len(given) != agents:
        raise ConfigError(f"time.speed has {len(given)} numbers, and the graph has {agents} agents: give one for each")
    return np.array(given)[graph.ids]
