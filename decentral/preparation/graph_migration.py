"""Rebuild the graph with which a run began, if its graph file is read in another way now.

The digest of a run covers the bytes of the file and not how they are read. Its run.json has the resulting graph.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.errors import ConfigError, GraphError
from decentral.experiment import Experiment
from decentral.experiment.assembly import build_graph
from decentral.experiment.graphs import topologies
from decentral.graph import Graph
from decentral.neighborhood.ranks import Ranks
from decentral.releases import Former
from decentral.storage.checkpoint import Checkpoint, kept
from decentral.storage.records import read_run_record
from decentral.storage.run_record import GraphFacts

log = logs.Logger(__name__)
FORMATS = {"edge list": "edges", "neighbor lists": "neighbors", "adjacency matrix": "matrix"}
"""The value of graph.params.format for the first clause of `Graph.reading`."""


@dataclass(frozen=True)
class StoredGraph:
    """What a run has recorded about the graph from its file.

    Attributes:
        folder: The run folder.
        facts: The entry "graph" of run.json. Only "order" is certain: large graphs lack "arcs", and run.json may be lost.
        gone: The agents that the recorded graph lacks, in order of removal.
        ignores_times: Whether only the release of the run tells that a table of contacts was a static graph.
    """

    folder: Path
    facts: GraphFacts
    gone: list[int]
    ignores_times: bool = False

    @classmethod
    def read(cls, e: Experiment, own_folder: Path, ranks: Ranks, checkpoint: Checkpoint | None) -> StoredGraph:
        """Read the record of the run of `checkpoint`, or else that in `own_folder`. COLLECTIVE."""

        def read_entries() -> tuple[str, dict[str, Any], list[int]]:
            folder = checkpoint.path.parents[1] if checkpoint else own_folder
            record = read_run_record(folder)
            return str(folder), record.graph.content, record.lost_agents

        folder, graph, lost = ranks.share(read_entries)
        facts = GraphFacts.of(graph)
        version = checkpoint.first_version if checkpoint else None
        is_first_version = facts.read is None if facts else Former.FIRST_READERS.holds_in(version)
        if is_first_version:
            facts.order = "text"
        lost_later = checkpoint.lost_agents if checkpoint else []
        never_there = [agent for agent in e.gone if agent not in lost_later]
        return cls(
            Path(folder), facts, never_there + lost, not facts.agents and Former.STATIC_CONTACTS.holds_in(version)
        )

    def with_order(self, e: Experiment) -> Experiment:
        """Return the experiment with the recorded numbering."""
        return _with_params(e, {"order": "text"}) if self.facts.order == "text" else e

    def build(self, e: Experiment) -> Graph:
        """Return the graph of the run, without the agents `e.gone`. Raise ConfigError if it cannot be rebuilt."""
        if not self.facts.agents:
            return build_graph(_with_params(e, {"time": False}) if self.ignores_times else e)
        graph = self._from_file(e)
        if graph is None:
            # The file comes first, because only it has the edges of lost agents and the nodes of other components.
            graphs = (self._from_file(_with_params(e, params)) for params in self._earlier_readings())
            graph = next(filter(None, graphs), None) or self._from_edges(e)
            graph.reading = self.facts.read or graph.reading
            log.warning(
                f"the run keeps the graph with which it began, although {e.graph.topology} is read differently now. "
                f"{self.folder / 'run.json'} describes that graph"
            )
        elif graph.order == "text":
            log.info("the run keeps the numbering with which it began, with the names of the nodes sorted as text")
        return graph.without(e.gone) if e.gone else graph

    def _earlier_readings(self) -> Iterator[dict[str, Any]]:
        """Yield graph.params that settle what earlier releases decided by themselves. They recorded no UTF-16."""
        encodings = ["cp1252"] if "Windows-1252" in (self.facts.read or "") else ["utf-8", "utf-16"]
        layouts: list[dict[str, Any]] = [{}, {"mask": False}, self._layout(), {"format": "neighbors"}]
        layouts.append({"format": "edges"})
        for encoding, decimal, layout in product(encodings, [{}, {"decimal": "point"}], layouts):
            yield {"encoding": encoding, "spelling": "exact", "time": False} | decimal | layout

    def _layout(self) -> dict[str, Any]:
        """Return the graph.params that select the recorded format and columns."""
        reading = self.facts.read or "edge list"
        layout: dict[str, Any] = {"format": FORMATS.get(reading.partition(";")[0], "edges")}
        if layout["format"] != "edges":
            return layout
        columns = re.search(r'columns (".*?"|\d+) and (".*?"|\d+) used', reading)
        for key, column in zip(("source", "target"), columns.groups() if columns else ("1", "2"), strict=True):
            layout[key] = int(column) if column.isdecimal() else column[1:-1]
        if "without an edge" not in reading:
            layout["mask"] = False
        return layout

    def _from_file(self, e: Experiment) -> Graph | None:
        """Return the graph of all agents, if reading the file with the parameters of `e` gives the recorded one."""
        with suppress(GraphError):
            graph = build_graph(replace(e, faults=[]), despite_doubt=True)
            if self._matches(graph.without(self.gone) if self.gone else graph):
                return graph
        return None

    def _matches(self, graph: Graph) -> bool:
        facts = self.facts
        if (facts.messages is None) != (graph.changes is None):
            return False
        if facts.names and list(facts.names) != list(graph.names or ()):
            return False
        if facts.arcs is not None and facts.arcs != graph.edges.tolist():
            return False
        recorded = (facts.agents, facts.edges, facts.degree_min, facts.degree_max)
        found = (graph.n_agents, graph.n_arcs // 2, graph.degree.min(), graph.degree.max())
        return all(stored in (None, value) for stored, value in zip(recorded, found, strict=True))

    def _from_edges(self, e: Experiment) -> Graph:
        """Return the graph of the recorded edges. Each lost agent is a leaf, whose removal changes no other edge."""
        has_listed_rounds = self.facts.messages is not None and "active" not in e.graph.params
        if self.facts.arcs is None or has_listed_rounds or not set(self.gone) <= set(e.gone):
            raise ConfigError(
                f"{self.folder} was computed on {self.facts.agents} agents and {self.facts.edges} edges. "
                f"{e.graph.topology} is now read as another graph, and run.json does not list all edges: continue the "
                f"run with the version that began it. {kept(self.folder / 'checkpoint')}"
            )
        agents = self.facts.agents + len(self.gone)
        ids = np.setdiff1d(np.arange(agents), self.gone)
        edges = [(ids[i], ids[j]) for i, j in self.facts.arcs]
        edges += [(ids[0], agent) for agent in self.gone]
        tails = [i for i, _ in edges]
        heads = [j for _, j in edges]
        graph = Graph(agents, tails + heads, heads + tails, e.graph.topology)
        graph.names = tuple(self.facts.names) or None
        graph.reading = self.facts.read or ""
        graph.order = self.facts.order
        if "active" not in e.graph.params:
            return graph
        seed = e.graph.params.get("seed", e.seed if e.graph.seed is None else e.graph.seed)
        return topologies.changing.activated(graph, e.graph.params["active"], seed)


def _with_params(e: Experiment, params: dict[str, Any]) -> Experiment:
    return replace(e, graph=replace(e.graph, params=e.graph.params | params))
