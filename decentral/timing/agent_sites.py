"""The options at= and spread= of --network, which say at which sites of a map the agents are."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from decentral.errors import ConfigError, nearest
from decentral.graph import Graph
from decentral.state import Array

EVERYWHERE = "all"
SPREADS = ("blocks", "cyclic")


def site_names(graph: Graph) -> Sequence[str]:
    return graph.names or [str(site) for site in range(graph.n_agents)]


def sites_by_name(graph: Graph) -> dict[str, int]:
    """Return the site of each name and id. A name takes precedence over another site's id."""
    known = {name: site for site, name in enumerate(graph.node_ids)}
    return known | {name: site for site, name in enumerate(site_names(graph))}


@dataclass(frozen=True)
class AgentSites:
    """The sites that hold agents, in the order in which the agents take them.

    Attributes:
        is_cyclic: Whether consecutive agents take turns over the sites, or else share one.
    """

    sites: tuple[int, ...]
    is_cyclic: bool

    @classmethod
    def parse(cls, text: str, lists: list[str], spread: str | None, graph: Graph) -> AgentSites | None:
        """Read the values of at= and spread= in the description `text`. Return None if it has neither."""
        if spread is not None and spread not in SPREADS:
            raise ConfigError(
                f'network "{text}": spread={spread}; allowed: {", ".join(SPREADS)}{nearest(spread, SPREADS)}'
            )
        if not lists:
            if spread is not None:
                raise ConfigError(f'network "{text}": spread needs the sites, as in at=Lima+Oslo or at={EVERYWHERE}')
            return None
        known = sites_by_name(graph)
        sites: list[int] = []
        for listed in lists:
            if listed in known:
                sites.append(known[listed])
            elif listed == EVERYWHERE:
                sites += range(graph.n_agents)
            else:
                sites += [_site(text, name.strip(), known, graph) for name in listed.split("+")]
        return cls(tuple(sites), is_cyclic=spread == "cyclic")

    def of(self, agents: int) -> Array:
        """Return the site of each agent. Fewer agents than sites take the first ones."""
        numbers = np.arange(agents)
        count = len(self.sites)
        if self.is_cyclic or agents <= count:
            places = numbers % count
        else:
            places = numbers * count // agents
        sites: Array = np.array(self.sites)[places]
        return sites


def _site(text: str, name: str, known: dict[str, int], graph: Graph) -> int:
    if name not in known:
        names = site_names(graph)
        examples = "+".join(names[:2])
        raise ConfigError(
            f'network "{text}" has no node "{name}"{nearest(name, names)}. Give some of its {len(names)} nodes, '
            f"as in at={examples}, or at={EVERYWHERE}"
        )
    return known[name]
