"""A run in which each agent has a file of its own: a rank hashes and reads only the files of its own agents."""

from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.data import duplicates, sites
from decentral.data.rank_samples import DividedSamples, is_per_rank
from decentral.data.site_paths import names_of, unclaimed
from decentral.errors import ConfigError, listed
from decentral.experiment import Experiment, memory, own_data, starts
from decentral.experiment.assembly import Data, build_graph, keeps_numbers, needs_dense, notes_on_keys, with_targets
from decentral.experiment.graphs import topologies
from decentral.experiment.named_run import NamedRun
from decentral.experiment.site_files import Sites, site_digests
from decentral.graph import Graph
from decentral.neighborhood import place
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import dropped_inputs, same_code
from decentral.state import Array

log = logs.Logger(__name__)


def agreed(e: Experiment, ranks: Ranks) -> NamedRun:
    """Return the `hashed` run, once all ranks are known to have its code and the name of its folder. COLLECTIVE."""
    return same_code.require(hashed(e, ranks), ranks)


def hashed(e: Experiment, ranks: Ranks) -> NamedRun:
    """Name a run by the digests of all sites' files, or by that of a common file on rank 0. COLLECTIVE."""
    if ranks.size > 1:
        if len(set(ranks.all_gather(sites.is_per_agent(e.data)))) > 1:
            raise ConfigError("only some ranks have data.per_rank, or {agent} in data.path: give it to all of them")
        dropped_inputs.refuse(e, ranks)
    if not sites.is_per_agent(e.data):
        if ranks.size > 1 and ranks.share(lambda: bool(e.data_keys.path) or starts.is_file(e.x0)):
            with suppress(ConfigError):  # Whatever needs the file reports it.
                return NamedRun(e, agreed=ranks.share(lambda: e.canonical))
        return NamedRun(e)

    def nodes() -> tuple[Array, Array, list[str]]:
        sites.check(e.data, e.samples)
        if size := topologies.size(e.graph.topology, e.graph.agents, e.graph.params):
            memory.check_graph(*size)
        graph = build_graph(e, despite_doubt=True)
        _check_one_agent_per_rank(e, graph.n_agents, ranks)
        placement = place(graph.n_agents, ranks.size, e.transport.placement, e.seed)
        return graph.ids, placement, names_of(graph.names, graph.ids)

    agents, placement, names = ranks.share(nodes)
    own = np.flatnonzero(placement == ranks.rank).tolist()
    digests = ranks.gather(lambda: {i: site_digests(e.data, names[i], names, e.samples) for i in own})
    found = Sites(agents, placement, agents[own].tolist(), dict(zip(agents.tolist(), digests, strict=True)))
    canonical = partial(e.canonical_with, found.digest)  # It reads the other files that the configuration names.
    if ranks.share(lambda: starts.is_file(e.x0)):
        return NamedRun(e, found, ranks.share(canonical))
    return NamedRun(e, found, ranks.together(canonical))


def _check_one_agent_per_rank(e: Experiment, agents: int, ranks: Ranks) -> None:
    """Raise ConfigError if an agent would need the arrays of another rank."""
    if not is_per_rank(e.data):
        return
    if e.faults:
        raise ConfigError(
            "faults may move agents to other ranks, and with data.per_rank their samples cannot follow: remove faults"
        )
    if agents != ranks.size and not isinstance(e.samples, DividedSamples):
        raise ConfigError(
            f"data.per_rank needs one rank for each agent, but the graph has {agents} agents and the number of ranks "
            f"is {ranks.size}: start {agents} ranks, or change the graph"
        )


def staying(e: Experiment, hashes: Sites | None, ranks: Ranks) -> Experiment:
    """Place each remaining agent of a checkpoint on the rank that has its file, unless that leaves a rank without an agent."""
    if hashes is None:
        return e
    placement = hashes.ranks[~np.isin(hashes.agents, e.gone)].tolist()
    if {*placement} != {*range(ranks.size)}:
        return e
    return replace(e, transport=replace(e.transport, placement=placement))


def load(e: Experiment, hashes: Sites, ranks: Ranks, graph: Graph, placement: Array) -> Data:
    """Read the file of each of this rank's agents, and return their data. COLLECTIVE.

    Columns, classes and scaling are derived from the files of all agents with which the run began, even removed ones.
    The files are read once, unless agents have moved to other ranks.
    """
    table = own_data.with_intercept(e, e.data)
    loaded = hashes.loaded.get(repr(table))
    own = graph.ids[placement == ranks.rank]
    lacking = loaded is None or not np.isin(own, loaded.owner).all()
    if ranks.sum(np.array([float(lacking)]))[0]:
        _check_one_agent_per_rank(e, len(hashes.agents), ranks)
        readers = hashes.ranks % ranks.size
        readers[np.isin(hashes.agents, graph.ids)] = placement
        names = dict(zip(hashes.agents.tolist(), names_of(graph.names, hashes.agents), strict=True))
        numbers = e.kind.problem_class.targets == "numbers" or keeps_numbers(e)
        mine = hashes.agents[readers == ranks.rank].tolist()
        hosts = ranks.hosts()
        moved = hashes.agents[(readers == ranks.rank) & (readers != hashes.ranks)].tolist()
        ranks.together(lambda: _check_moved(e, hashes, moved, names, hosts[ranks.rank]))
        dataset, shares = sites.load(
            table, names, mine, ranks.gather, e.seed, numbers, needs_dense(e), ranks.size > 1, e.samples
        )
        notes = (*dataset.notes, *_notes_on_files(e, ranks, [*names.values()]), *notes_on_keys(e, dataset))
        holders = [
            duplicates.Site(names[agent], hosts[rank], hashes.by_agent[agent]["training"])
            for agent, rank in zip(names, readers, strict=True)
        ]
        evidence = "the content of their files"
        if is_per_rank(table):
            evidence = "their samples"
        notes += tuple(duplicates.warnings(holders, evidence))
        dataset = replace(dataset, notes=notes)
        for note in dataset.notes:
            log.warning(note)
        assert dataset.owner is not None
        split = "one file per agent"
        if is_per_rank(table):
            split = "one share per rank"
        hashes.loaded.clear()
        hashes.loaded[repr(table)] = Data(with_targets(dataset, e), dataset.owner, split, shares)
    data: Data = hashes.loaded[repr(table)]
    return data


def _check_moved(e: Experiment, hashes: Sites, moved: list[int], names: dict[int, str], host: str) -> None:
    """Raise ConfigError unless the agents that have moved to this rank find the files with which they began."""
    for agent in moved:
        if site_digests(e.data, names[agent], list(names.values()), e.samples) != hashes.by_agent[agent]:
            raise ConfigError(f"agent {names[agent]} has moved to host {host}, where its files have another content")


def _notes_on_files(e: Experiment, ranks: Ranks, names: list[str]) -> list[str]:
    """A warning if any host has files that fit data.path and belong to no node. COLLECTIVE."""
    if is_per_rank(e.data):
        return []
    hosts = ranks.gather(lambda: {ranks.rank: unclaimed(e.data, names)})
    graph = Path(e.graph.topology.removeprefix("file:")).resolve()
    files = sorted({file for host in hosts for file in host if Path(file).resolve() != graph})
    if not files:
        return []
    return [f"these files match data.path but are not read, as no agent has their name: {listed(files)}"]
