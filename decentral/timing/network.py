"""A network as the option --network describes it."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, nearest
from decentral.experiment.graphs import topologies
from decentral.experiment.paths import expanded_graph
from decentral.graph import Graph
from decentral.state import Array
from decentral.timing import network_file
from decentral.timing.agent_sites import AgentSites, site_names, sites_by_name
from decentral.timing.links import Links, Map, Switch
from decentral.timing.options import Options
from decentral.timing.quantities import FORMS, Quantity, quantities

log = logs.Logger(__name__, stderr=True)


@dataclass(frozen=True)
class Network:
    """A switch, a cluster, or a map of sites and links.

    Attributes:
        text: The description that it was parsed from.
        bandwidth: The bytes per second of an agent's link, which all its messages share.
        latency: On a switch, the seconds from one agent to another.
        map: The sites and links of a graph file, with an agent at each site.
        speed: The speed of the agent at each site of the map, or None if the description has none.
        options: The nodes of a cluster, and the jitter.
        agent_sites: The sites of the agents, or None if their names and numbers decide.
    """

    text: str
    bandwidth: float
    latency: float
    map: Map | None = None
    speed: Array | None = None
    options: Options = Options()
    _warned: set[str] = field(default_factory=set, compare=False, repr=False)
    agent_sites: AgentSites | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a text such as "200mbit,1ms" or "sites.csv,delay:ms,1gbit". Raise ConfigError if it is invalid."""
        parts = [part.strip() for part in text.split(",")]
        parts[0] = expanded_graph(parts[0], "network")
        is_file = topologies.from_file.is_graph_file(parts[0]) or parts[0].startswith("file:")
        options, parts = Options.take(text, parts, is_file)
        if is_file:
            sites, speed, agent_sites = network_file.read(text, parts[0], parts[1:])
            return cls(text, sites.agent_bandwidth, 0.0, sites, speed, options, agent_sites=agent_sites)
        given = quantities(text, parts)
        if not given:
            raise ConfigError(f'network "{text}": add the latency or the bandwidth of its links. Give {FORMS}')
        bandwidth = given.get("bandwidth", Quantity("byte", np.inf))
        latency = given.get("latency", Quantity("s", 0.0))
        return cls(text, bandwidth.factor, latency.factor, options=options)

    def scaled(self, latency: float) -> Self:
        """Return this network with all its latencies multiplied by a factor."""
        scaled = replace(
            self,
            text=f"{self.text} with {latency:g} times the latency",
            latency=self.latency * latency,
            options=self.options.scaled(latency),
        )
        if self.map is None:
            return scaled
        return replace(
            scaled, map=replace(self.map, latency=self.map.latency * latency, within=self.map.within * latency)
        )

    def links(self, ids: Sequence[int], names: Sequence[str], all_agents: int) -> Links:
        """Return the links of the agents `ids`, which remain of `all_agents`. All of these have `names`, or none."""
        if self.map is None:
            return self.options.apply(Switch(len(ids), self.bandwidth, self.latency), ids)
        if self.agent_sites is not None:
            sites = self._chosen_sites(self.map.graph, self.agent_sites, names, all_agents)
        elif names:
            sites = self._sites_of_names(self.map.graph, names)
        else:
            sites = self._sites_of_numbers(self.map.graph, all_agents)
        return self.options.apply(replace(self.map, sites=sites[list(ids)]), ids)

    def _chosen_sites(self, graph: Graph, chosen: AgentSites, names: Sequence[str], agents: int) -> Array:
        """Return the sites under at=. Agents that are named after sites are there, and others take the sites in order."""
        known = sites_by_name(graph)
        matches = [name in known for name in names]
        # Agents that count from 1 may meet some of the sites' ids by chance.
        if any(matches) and (all(matches) or not all(name.isdecimal() for name in names)):
            sites = self._sites_of_names(graph, names)
            if outside := [name for name, site in zip(names, sites, strict=True) if site not in chosen.sites]:
                self._warn(
                    f"agents are at the sites with their names, though at= omits {topologies.links.listing(outside)}"
                )
            return sites
        sites = chosen.of(agents)
        order = [site_names(graph)[site] for site in sites]
        if names:
            order = [f"{name} at {site}" for name, site in zip(names, order, strict=True)]
        self._warn(
            f"the agents are not named after sites, and are placed by position: {topologies.links.listing(order)}"
        )
        return sites

    def _sites_of_names(self, graph: Graph, names: Sequence[str]) -> Array:
        """Return the site of each agent: the nodes with their names, or else with these ids."""
        known = site_names(graph)
        if set(names) <= set(known):
            return _positions(names, known)
        if set(names) <= set(graph.node_ids):
            self._warn("the agents are placed by the ids of the nodes, not by their labels")
            return _positions(names, graph.node_ids)
        by_either = sites_by_name(graph)
        if set(names) <= by_either.keys():
            return np.array([by_either[name] for name in names])
        name = next(name for name in names if name not in by_either)
        advice = "Give the nodes of both graphs the same names"
        if by_either.keys().isdisjoint(names):
            advice += ", or say where the agents are with at="
        raise ConfigError(f'network "{self.text}" has no node for the agent "{name}"{nearest(name, known)}. {advice}')

    def _sites_of_numbers(self, graph: Graph, agents: int) -> Array:
        """Return the sites of agents without names: the nodes with their numbers, or else all nodes in order."""
        numbers = [str(agent) for agent in range(agents)]
        known = site_names(graph)
        if set(numbers) <= set(known) or set(numbers) == set(graph.node_ids):
            if graph.n_agents > agents:
                self._warn(f"the agents are at the nodes 0 to {agents - 1}, and the other nodes only forward")
            return self._sites_of_names(graph, numbers)
        if graph.n_agents != agents:
            raise ConfigError(
                f'network "{self.text}" has {graph.n_agents} nodes, and the run has {agents} agents without names: '
                f"say where they are, as in at={'+'.join(known[:2])} or at=all"
            )
        self._warn(f"the agents have no names, and take the nodes in the order {topologies.links.listing(known)}")
        return np.arange(agents)

    def _warn(self, assumption: str) -> None:
        """Log an assumption once, however many runs are timed."""
        if assumption not in self._warned:
            self._warned.add(assumption)
            log.warning(f'network "{self.text}": {assumption}')

    def speeds(self, links: Links, otherwise: Array) -> Array:
        """Return the speed of each agent of these `links`, if the description has speeds."""
        if self.speed is None or not isinstance(links, Map):
            return otherwise
        speeds: Array = self.speed[links.sites]
        return speeds


def _positions(names: Sequence[str], among: Sequence[str]) -> Array:
    position = {name: index for index, name in enumerate(among)}
    return np.array([position[name] for name in names])
