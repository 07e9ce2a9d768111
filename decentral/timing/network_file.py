"""The links of a network from a file of measurements, distances or coordinates."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, GraphError, nearest
from decentral.experiment.graphs import topologies
from decentral.experiment.paths import expanded
from decentral.graph import Graph, attributes
from decentral.graph.graph import ListedLinks
from decentral.state import Array
from decentral.timing.agent_sites import AgentSites, site_names
from decentral.timing.links import Map
from decentral.timing.options import unit_of
from decentral.timing.quantities import COORDINATES, KM_PER_MS, Quantity, quantities

log = logs.Logger(__name__, stderr=True)
KEYS = ("agent", "speed", "times", "na", "missing", "km_per_ms", "at", "spread", "bandwidths")
TIMES = ("one-way", "round-trip")
NO_LINK = "no-link"
EXAMPLES = {"bandwidth": "1gbit", "latency": "50ms"}
MOST_NODES = 10_000
"""A larger file takes too long to read. Messages that are forwarded have the lower limit `links.MOST_SITES`."""
EARTH_RADIUS_KM = 6371.0


@dataclass(frozen=True)
class Description:
    """What the text of --network says about a file.

    Attributes:
        given: The "bandwidth" and the "latency" of the links.
        substitutes: The same for links that lack a value.
        drops_missing: Whether a link that still lacks a value is no link.
        marks: The cells that stand for a missing value, apart from empty ones.
        times: One of `TIMES`, or None if the text does not say.
        agent_bandwidth: The bytes per second between an agent and its site.
        speed: The node attribute with the agents' speeds.
        params: The parameters of the graph file.
        bandwidths: The path of a second file, a matrix with the bandwidths, or None.
        at, spread: The values of these options.
    """

    text: str
    given: dict[str, Quantity]
    substitutes: dict[str, Quantity]
    drops_missing: bool
    marks: list[str]
    times: str | None
    km_per_ms: float
    agent_bandwidth: float
    speed: str | None
    params: dict[str, Any]
    bandwidths: str | None
    at: list[str]
    spread: str | None

    @classmethod
    def parse(cls, text: str, parts: list[str]) -> Self:
        """Parse the parts of `text` that follow the path."""
        known = [*KEYS, *topologies.from_file.PARAMETERS]
        options: dict[str, str] = {}
        lists: dict[str, list[str]] = {"missing": [], "na": [], "at": []}
        for part in parts:
            key, equals, value = (word.strip() for word in part.partition("="))
            if not equals:
                continue
            if key not in known:
                raise ConfigError(
                    f'network "{text}": unknown option "{key}"; a file takes {", ".join(known)}{nearest(key, known)}'
                )
            if key in lists:
                lists[key].append(value)
            elif options.setdefault(key, value) != value:
                raise ConfigError(f'network "{text}" has more than one value of {key}: give one')

        km_per_ms = attributes.number(options.pop("km_per_ms", KM_PER_MS))
        if not 0 < km_per_ms < math.inf:
            raise ConfigError(f'network "{text}": km_per_ms must be a positive number, such as {KM_PER_MS:g}')
        amounts = [part for part in parts if "=" not in part]
        bandwidths = None
        if "bandwidths" in options:
            amounts.append(options.pop("bandwidths"))
            bandwidths = _file_of_bandwidths(text, amounts[-1])
        given = quantities(text, amounts, True, km_per_ms)

        times = options.pop("times", None)
        if times is not None and times not in TIMES:
            raise ConfigError(f'network "{text}": times={times}; allowed: {", ".join(TIMES)}{nearest(times, TIMES)}')
        if times and ("latency" not in given or given["latency"].unit == "km"):
            raise ConfigError(f'network "{text}" has no times, so times={times} has no effect: leave it out')

        agent_bandwidth = math.inf
        if "agent" in options:
            agent = quantities(text, [options.pop("agent")])
            if "bandwidth" not in agent:
                raise ConfigError(f'network "{text}": give the bandwidth of an agent\'s link, such as agent=200mbit')
            agent_bandwidth = agent["bandwidth"].factor

        speed = options.pop("speed", None)
        spread = options.pop("spread", None)
        return cls(
            text=text,
            given=given,
            substitutes=_substitutes(text, lists["missing"], given, km_per_ms),
            drops_missing=NO_LINK in lists["missing"],
            marks=lists["na"],
            times=times,
            km_per_ms=km_per_ms,
            agent_bandwidth=agent_bandwidth,
            speed=speed,
            params={key: topologies.parameter_value(value) for key, value in options.items()},
            bandwidths=bandwidths,
            at=lists["at"],
            spread=spread,
        )


def _file_of_bandwidths(text: str, value: str) -> str:
    path, _, unit = value.rpartition(":")
    kind, _ = unit_of(unit) or ("", 0)
    if not path or kind != "bandwidth":
        raise ConfigError(
            f'network "{text}": bandwidths={value}. Give a matrix and its unit, as in bandwidths=mbps.csv:mbit'
        )
    return path


def _substitutes(text: str, parts: list[str], given: dict[str, Quantity], km_per_ms: float) -> dict[str, Quantity]:
    try:
        substitutes = quantities(text, [part for part in parts if part != NO_LINK], km_per_ms=km_per_ms)
    except ConfigError:
        raise ConfigError(
            f'network "{text}": missing takes one bandwidth such as 1gbit, one latency such as 50ms, or {NO_LINK}. '
            "To say how the file marks a missing value, use na, as in na=0"
        ) from None
    for kind in substitutes:
        if kind not in given or given[kind].attribute is None:
            raise ConfigError(f'network "{text}" takes no {kind} from the file, so none is missing: leave it out')
    return substitutes


def read(text: str, path: str, parts: list[str]) -> tuple[Map, Array | None, AgentSites | None]:
    """Return a map with an agent at each site, their speeds if it has any, and the chosen sites. Log what was assumed."""
    description = Description.parse(text, parts)
    graph = _graph(path.removeprefix("file:"), description)
    agent_sites = AgentSites.parse(text, description.at, description.spread, graph)
    reader = _Reader(graph, description, attributes.links_of(graph))
    bandwidth, latency = reader.of_arcs()
    within = reader.within_sites()
    speed = None
    if description.speed is not None:
        if not graph.node_attributes or reader.links.is_matrix:
            raise ConfigError(
                f'network "{text}": speed={description.speed} names an attribute of the nodes, and this file has none. '
                f"Use GML, GraphML or JSON, or a table of sites with {COORDINATES}"
            )
        speed = attributes.of_agents(graph, description.speed, "speed")

    kept = ~np.isnan(bandwidth + latency)
    linked = Graph(graph.n_agents, graph.tail[kept], graph.head[kept], graph.name, connected=False)
    linked.names = graph.names
    linked.node_ids = graph.node_ids
    if unreached := np.flatnonzero(linked.distances(0) < 0).tolist():
        raise ConfigError(
            f'network "{text}": with missing={NO_LINK}, no path leads from node {attributes.node_name(graph, 0)} to '
            f"{attributes.node_name(graph, unreached[0])}. Give a value instead, as in missing=50ms or missing=1gbit"
        )
    if reader.assumed:
        log.warning(f'network "{path}": {"; ".join(reader.assumed)}')
    sites = np.arange(graph.n_agents)
    return (
        Map(linked, bandwidth[kept], latency[kept], sites, description.agent_bandwidth, within=within),
        speed,
        agent_sites,
    )


def _graph(path: str, description: Description) -> Graph:
    entries = topologies.ENTRIES
    named = {kind: quantity.attribute for kind, quantity in description.given.items() if quantity.attribute}
    if description.bandwidths is not None:
        del named["bandwidth"]
    explains_gaps = description.marks or description.substitutes or description.drops_missing
    # Otherwise a bandwidth of 0 in a list of all pairs means no link, as in any graph file.
    measured = tuple(name for kind, name in named.items() if kind == "latency" or name == entries or explains_gaps)
    as_matrix = f"If the file is a matrix of measurements, its entries are called {entries}, as in {entries}:ms"
    try:
        graph = topologies.from_file.read_network(path, measured, MOST_NODES, description.params)
    except GraphError as error:
        if entries not in measured and _is_matrix(path, description):
            raise GraphError(f"{error}. {as_matrix}") from None
        if Path(path).is_file():
            raise GraphError(
                f"{error}. In a network, graph.params follow the path, as in sites.csv,header=true"
            ) from None
        raise

    what = f'network "{description.text}"'
    if graph.changes is not None:
        raise ConfigError(f"{what}: its links change from round to round. Give a static graph")
    columns = attributes.links_of(graph).attributes
    if not columns and set(named.values()) - {COORDINATES, entries}:
        raise ConfigError(f"{what}: its links have no attributes. {as_matrix}")
    if not description.given:
        known = as_matrix
        if columns:
            known = f"Its links have the attributes {', '.join(columns)}"
        raise ConfigError(
            f"{what}: add the latency or the bandwidth of its links, each as a number such as 1gbit, or as an "
            f"attribute with its unit such as delay:ms or distance:km, or add {COORDINATES}. {known}"
        )
    if graph.note and not graph.ignores_weights:
        log.warning(graph.note)
    return graph


def _is_matrix(path: str, description: Description) -> bool:
    """Whether the file can be read as a matrix of measurements."""
    try:
        graph = topologies.from_file.read_network(path, (topologies.ENTRIES,), MOST_NODES, description.params)
    except GraphError:
        return False
    return topologies.ENTRIES in attributes.links_of(graph).attributes


def _links_of_bandwidths(graph: Graph, path: str, description: Description) -> ListedLinks:
    """Return each arc of a graph with its entry in a matrix of bandwidths, as the attribute `path`."""
    entries = topologies.ENTRIES
    encoding = {key: value for key, value in description.params.items() if key == "encoding"}
    matrix = topologies.from_file.read_network(expanded(path, "bandwidths"), (entries,), MOST_NODES, encoding)
    if matrix.note:
        log.warning(matrix.note)
    links = attributes.links_of(matrix)
    cells = attributes.column(links.attributes, entries, "bandwidths", "edge")
    names, own_names = site_names(matrix), site_names(graph)
    if stray := [name for name in names if name not in own_names]:
        raise ConfigError(
            f'network "{description.text}": "{path}" has the node "{stray[0]}", which the first file lacks'
            f"{nearest(stray[0], own_names)}. Give the nodes of both files the same names"
        )
    ends = _named_ends(matrix)
    by_ends = {ends[arc]: cell for arc, cell in zip(links.arcs.tolist(), cells, strict=True)}
    column = list(map(by_ends.get, _named_ends(graph)))
    return ListedLinks(np.arange(graph.n_arcs), {path: column}, is_matrix=True)


def _named_ends(graph: Graph) -> list[tuple[str, str]]:
    names = site_names(graph)
    return [(names[tail], names[head]) for tail, head in zip(graph.tail.tolist(), graph.head.tolist(), strict=True)]


class _Reader:
    """Turns the cells of a file into bytes per second and seconds, and collects in `assumed` what that took."""

    def __init__(self, graph: Graph, description: Description, links: ListedLinks) -> None:
        self.graph = graph
        self.description = description
        self.links = links
        self.assumed: list[str] = []

    def of_arcs(self) -> tuple[Array, Array]:
        """Return the bandwidth and the latency of each arc. One of them is NaN if the arc is no link."""
        arcs = self.links.arcs
        if self.links.is_matrix:
            self.assumed.append(f"a matrix of {self.graph.n_agents} nodes, from row to column")
        elif np.isin(self.graph.reverse[arcs], arcs).any():
            self.assumed.append("a link that is listed both ways is one link, with a value for each direction")
        if repeated := int((np.bincount(arcs) > 1).sum()):
            self.assumed.append(
                f"repeated links are parallel, with their total bandwidth and mean latency (pairs of nodes: {repeated})"
            )
        bandwidth = self._bandwidths()
        latency = self._of_links("latency", 0.0)
        if self.description.times == "round-trip":
            latency = latency / 2
        self._note_latency()
        return bandwidth, attributes.merge(self.graph, arcs, latency, add=False)

    def within_sites(self) -> Array | float:
        """Return the latency within each site, from the diagonal of a matrix. It matters only if agents share sites."""
        quantity = self.description.given.get("latency")
        if not (self.description.at and self.links.is_matrix and quantity and quantity.attribute == topologies.ENTRIES):
            return 0.0
        cells = self.graph.node_attributes[topologies.ENTRIES]
        values = np.array([attributes.number(str(cell).removesuffix(quantity.unit)) for cell in cells])
        is_marked = np.isin(values, [attributes.number(mark) for mark in self.description.marks])
        values[is_marked | ~attributes.is_possible(values, allow_zero=True)] = 0.0
        if values.any():
            self.assumed.append("the diagonal is the latency within a site, or 0 where it has no number")
        if self.description.times == "round-trip":
            values /= 2
        return values * quantity.factor

    def _bandwidths(self) -> Array:
        """Return the bandwidth of each arc, from this file or from the second."""
        reader = self
        if path := self.description.bandwidths:
            reader = _Reader(self.graph, self.description, _links_of_bandwidths(self.graph, path, self.description))
            reader.assumed = self.assumed
        return attributes.merge(self.graph, reader.links.arcs, reader._of_links("bandwidth", np.inf), add=True)

    def _note_latency(self) -> None:
        latency = self.description.given.get("latency")
        if latency is None:
            return
        if latency.unit == "km":
            self.assumed.append(f"a signal travels {self.description.km_per_ms:g} km in 1 ms (km_per_ms)")
        elif self.description.times == "round-trip":
            self.assumed.append("a message takes half of a round trip")
        elif latency.attribute and self.description.times is None:
            self.assumed.append("times are taken as one-way (add times=one-way, or times=round-trip for pings)")

    def _of_links(self, kind: str, default: float) -> Array:
        quantity = self.description.given.get(kind, Quantity("", default))
        if quantity.attribute is None:
            return np.full(len(self.links.arcs), quantity.factor)
        if quantity.attribute == COORDINATES and quantity.unit == "km":
            values = self._great_circles()
        else:
            values = self._numbers(kind, quantity.attribute, quantity.unit)
        return self._completed(kind, quantity.attribute, values * quantity.factor)

    def _numbers(self, kind: str, attribute: str, unit: str) -> Array:
        """Return an attribute of each link, with NaN where it is missing."""
        marks = self.description.marks
        cells = attributes.column(self.links.attributes, attribute, kind, "edge")
        values = np.array([attributes.number(cell) for cell in cells])
        is_missing = np.isin(values, [attributes.number(mark) for mark in marks])
        for link in np.flatnonzero(np.isnan(values)).tolist():
            cell = cells[link]
            if cell is None or isinstance(cell, float) or cell in marks:
                is_missing[link] = True
            elif isinstance(cell, str):
                values[link] = attributes.number(cell.removesuffix(unit))
        values[is_missing] = np.nan

        invalid = ~is_missing & ~attributes.is_possible(values, allow_zero=kind == "latency")
        if invalid.any():
            cell = cells[int(invalid.argmax())]
            advice = f"Give a {kind} in {unit}, without thousands separators"
            if "," not in str(cell):
                advice += f", or add na={cell!s:.60} if this marks a missing value"
            raise self._refusal(invalid, f'an invalid "{attribute}"', f"It has {attributes.described(cell)}. {advice}")

        zeros = values == 0
        if zeros.any() and not marks:
            if self.links.is_matrix:
                advice = "Add na=0 if 0 marks a missing value, or na=none if it is a measurement"
                raise self._refusal(zeros, "the value 0", advice)
            self.assumed.append(f"0 is a latency on {self._share(zeros)} (add na=0 if it marks a missing value)")
        return values

    def _completed(self, kind: str, attribute: str, values: Array) -> Array:
        """Fill in the missing values. Those that the other direction has, and those of no link, stay NaN."""
        arcs = self.links.arcs
        is_missing = np.isnan(values)
        known = arcs[~is_missing]
        mirrored = np.isin(self.graph.reverse[arcs], known) & ~np.isin(arcs, known)
        if mirrored.any():
            self.assumed.append(f"{self._share(mirrored)} take the {kind} of the other direction")
        is_missing &= ~mirrored
        if not is_missing.any():
            return values
        if kind in self.description.substitutes:
            self.assumed.append(f'{self._share(is_missing)} lack "{attribute}" and take the {kind} of missing=')
            return np.where(is_missing, self.description.substitutes[kind].factor, values)
        if self.description.drops_missing:
            self.assumed.append(f'{self._share(is_missing)} lack "{attribute}" and are left out')
            return values
        advice = f"Give their {kind}, as in missing={EXAMPLES[kind]}, or leave them out with missing={NO_LINK}"
        raise self._refusal(is_missing, f'no "{attribute}"', advice)

    def _great_circles(self) -> Array:
        """Return the length of each link in km, by the haversine formula. It is NaN if a node has no coordinates."""
        latitude = self._radians(topologies.links.LATITUDES, 90)
        longitude = self._radians(topologies.links.LONGITUDES, 360)
        tail = self.graph.tail[self.links.arcs]
        head = self.graph.head[self.links.arcs]
        north = np.sin((latitude[head] - latitude[tail]) / 2) ** 2
        east = np.sin((longitude[head] - longitude[tail]) / 2) ** 2
        haversine = north + np.cos(latitude[tail]) * np.cos(latitude[head]) * east
        self.assumed.append("links follow great circles")
        lengths: Array = 2 * EARTH_RADIUS_KM * np.arcsin(np.sqrt(np.minimum(haversine, 1)))
        return lengths

    def _radians(self, names: tuple[str, ...], most_degrees: float) -> Array:
        what = f'network "{self.description.text}"'
        columns = self.graph.node_attributes
        name = next((name for name in columns if name.lower() in names), None)
        if name is None:
            raise ConfigError(
                f"{what}: {COORDINATES} needs the node attribute {' or '.join(names)}; "
                f"the nodes have {', '.join(columns) or 'none'}"
            )
        degrees = np.array([attributes.number(cell) for cell in columns[name]])
        if outside := np.flatnonzero(np.abs(degrees) > most_degrees).tolist():
            raise ConfigError(
                f"{what}: node {attributes.node_name(self.graph, outside[0])} has the {name} "
                f"{degrees[outside[0]]:g}. Give degrees between -{most_degrees} and {most_degrees}"
            )
        radians: Array = np.radians(degrees)
        return radians

    def _share(self, chosen: Array) -> str:
        return f"{chosen.sum():,} of {len(chosen):,} links"

    def _refusal(self, chosen: Array, fault: str, advice: str) -> ConfigError:
        first = attributes.ends(self.graph, self.links.arcs[chosen.argmax()])
        return ConfigError(
            f'network "{self.description.text}": {self._share(chosen)} have {fault}, such as {first}. {advice}'
        )
