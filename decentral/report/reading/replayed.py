"""The seconds that a stored run takes on a network, from the totals in its trace."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np

from decentral.algorithms.abilities import exchanges_mean
from decentral.algorithms.extrapolation import SUM_BYTES
from decentral.errors import ConfigError
from decentral.experiment.graphs import topologies
from decentral.experiment.network_tables import NetworkTable
from decentral.graph import Graph, mixing
from decentral.report.reading.runs import FloatArray, Run
from decentral.report.reading.work_migration import unrecorded_work
from decentral.timing.links import placed
from decentral.timing.network import Network
from decentral.timing.replay import Replay, Traffic
from decentral.timing.timeline import Pace, Timeline
from decentral.timing.turns import Turns, left_out

LIVE = "run it with time.bandwidth and time.latency, and leave out the network"


@dataclass(frozen=True)
class Crew:
    """The agents of a run between two losses of agents.

    Attributes:
        first: The round from which they were alone. The method counts its rounds from there.
        ids: Their ids.
        gone: The agents that were lost before, in order.
        edges: The number of edges of their graph.
    """

    first: int
    ids: list[int]
    gone: list[int]
    edges: int


def seconds_on(network: Network, run: Run, t_g: float) -> FloatArray:
    """Return the modelled seconds at each recorded round."""
    crews = _crews(run)
    work = _work(run, _turns(run, crews[-1]))
    replays = [_replay(run, crew, work, network, t_g) for crew in crews]
    down_share = 0.5  # A run that has not ended has not recorded it.
    if run.run_record.down_bytes:
        down_share = min(run.run_record.down_bytes / run.column("wire_bytes")[-1], 1.0)

    # The trace need not have a row where agents are lost. Such rows are interpolated.
    recorded = run.column("round")
    firsts = [crew.first for crew in crews]
    rounds = np.union1d(recorded, firsts[1:])
    crew_of_row = np.searchsorted(firsts[1:], rounds)
    per_round = np.array([replay.turns.totals(0, 1)[1] or 1 for replay in replays])
    messages = np.cumsum(np.diff(rounds, prepend=0) * per_round[crew_of_row])
    is_recorded = np.isin(rounds, recorded)
    nbytes = np.diff(np.interp(messages, messages[is_recorded], run.column("wire_bytes")), prepend=0)
    vectors = np.diff(np.interp(rounds, recorded, run.trace.get("vectors", recorded)).round(), prepend=0)
    # The gradients of a row are a mean over its crew, which changes when unequal agents leave.
    mean_work = np.array([work[crew.ids].mean() or 1 for crew in crews])[crew_of_row]
    progress = np.interp(rounds, recorded, run.column("gradients") / mean_work[is_recorded])
    gradients = np.diff(progress, prepend=0) * mean_work

    seconds = np.zeros(len(rounds))
    for number, (crew, replay) in enumerate(zip(crews, replays, strict=True)):
        own = crew_of_row == number
        if own.any():
            costs = vectors[own], gradients[own] * len(crew.ids), nbytes[own]
            seconds[own] = seconds.max() + _seconds(replay, rounds[own] - crew.first, *costs, down_share)
    return seconds[is_recorded]


def _seconds(
    replay: Replay,
    rounds: FloatArray,
    vectors: FloatArray,
    gradients: FloatArray,
    nbytes: FloatArray,
    down_share: float,
) -> FloatArray:
    """Return the seconds after these rounds of one crew. The costs are those since the row before."""
    turns = replay.turns
    if turns.extrapolate_every:  # Its sums do not travel along the arcs.
        sums = np.diff(np.maximum(rounds // turns.extrapolate_every - 1, 0), prepend=0)
        nbytes = nbytes - 2 * SUM_BYTES * turns.graph.n_agents * sums

    # Some methods exchange before the first round, and some skip rounds. An interval without an exchange is one step.
    steps = np.maximum(np.minimum(vectors, np.diff(rounds, prepend=0)), 1).astype(np.int64)
    firsts = np.maximum(rounds - steps, 0).astype(np.int64).tolist()
    traffic = [
        Traffic.of(turns, first, int(steps[row]), gradients[row], nbytes[row], down_share)
        for row, first in enumerate(firsts)
    ]

    sizes = np.array([(one.gradients, one.nbytes) for one in traffic])
    is_same = np.isclose(sizes[1:], sizes[:-1], 1e-9, 0).all(axis=1) & (rounds[:-1] > 0)
    changes = [0, *(1 + np.flatnonzero(~is_same)), len(steps)]
    times = [replay.rounds(firsts[row], int(steps[row:end].sum()), traffic[row]) for row, end in pairwise(changes)]
    seconds: FloatArray = np.concatenate(times)[np.cumsum(steps) - 1]
    return seconds


def _crews(run: Run) -> list[Crew]:
    """Return the crews that have made a round, and the last one."""
    record = run.run_record
    if not record.graph.agents or record.graph.edges is None:
        raise ConfigError(f"{run.folder} has no record of its graph: its time on a network cannot be computed")
    crews = []
    first = 0
    gone: list[int] = []
    for loss in record.lost:
        if loss.round > first:
            ids = sorted([*record.remaining_agents, *record.lost_agents[len(gone) :]])
            crews.append(Crew(first, ids, gone, loss.edges))
        first = loss.round
        gone = [*gone, *loss.agents]
    return [*crews, Crew(first, record.remaining_agents, gone, record.graph.edges)]


def _replay(run: Run, crew: Crew, work: FloatArray, network: Network, t_g: float) -> Replay:
    record = run.run_record
    links = network.links(crew.ids, record.graph.names, len(record.graph.names) or len(work))
    if not crew.gone:
        links = placed(links, run.settings.get("transport.placement", "block"), run.settings.get("seed", 0))
    pace = Pace.of(run.built_in_method)
    if record.cost.overlap is not None:
        pace = replace(pace, overlap=record.cost.overlap, messages=record.cost.messages)
    turns = replace(_turns(run, crew), work=work[crew.ids])
    speeds = network.speeds(links, _configured_speeds(run, crew, network))
    return Replay(Timeline(turns.graph, pace, links), turns, t_g / speeds)


def _turns(run: Run, crew: Crew) -> Turns:
    """Return the turns of a crew, as if all agents had equal work."""
    record = run.run_record
    method = run.built_in_method
    failures = NetworkTable(**{key: run.settings.get(f"network.{key}", 0.0) for key in ("loss", "burst", "sleep")})
    unknown = left_out(failures, method, record.retransmits)
    if method is None and record.parameters.get("clients"):
        unknown = "algorithm.clients"
    if record.cost.has_silence:
        unknown = "silent agents"
    if unknown:
        raise ConfigError(f"{run.folder} has {unknown}, and no record of who took part in each round: {LIVE}")
    if not record.retransmits:
        failures = NetworkTable(sleep=failures.sleep)
    seed = run.settings.get("seed", 0)
    weights = mixing(_graph(run, crew))
    equal = np.ones(len(crew.ids))
    return Turns(weights, method, _averages(run), equal, seed, failures, record.cost.extrapolate_every)


def _graph(run: Run, crew: Crew) -> Graph:
    """Return the graph of a crew. One that is not listed is built again, unless that needs a file of the user."""
    record = run.run_record
    facts = record.graph
    if _averages(run):
        return Graph(len(crew.ids), [], [], connected=False)
    settings = run.settings
    topology = settings.get("graph.topology", "ring")
    family, _, params = topologies.parse(topology)
    prefix = "graph.params."
    params |= {key.removeprefix(prefix): value for key, value in settings.items() if key.startswith(prefix)}
    seed = params.get("seed", settings.get("graph.seed", settings.get("seed", 0)))

    if len(crew.ids) > facts.agents and (arcs := record.lost[0].arcs):
        lost = np.searchsorted(sorted(crew.ids + crew.gone), crew.gone)
        return _of_edges(len(crew.ids + crew.gone), arcs).without(lost.tolist())
    if len(crew.ids) == facts.agents and facts.arcs is not None:
        graph = _of_edges(facts.agents, facts.arcs)
        if facts.messages is None:
            return graph
        if "active" in params:
            graph = topologies.changing.activated(graph, params["active"], seed)
            return graph
    if topologies.family_of(family):
        graph = topologies.build(topology, settings.get("graph.agents") or None, seed, **params)
        if crew.gone:
            graph = graph.without(crew.gone)
        if (graph.n_agents, len(graph.edges)) == (len(crew.ids), crew.edges):
            return graph
    raise ConfigError(f"{run.folder} does not list the edges of each round of {facts.name}: {LIVE}")


def _of_edges(agents: int, edges: Sequence[Sequence[int]]) -> Graph:
    first, second = np.array(edges, np.int64).reshape(-1, 2).T
    return Graph(agents, np.concatenate([first, second]), np.concatenate([second, first]))


def _averages(run: Run) -> bool:
    """Whether the method's messages are means over all agents."""
    if run.built_in_method is not None:
        return run.uses_server or exchanges_mean(run.built_in_method)
    cost = run.run_record.cost
    return bool(run.run_record.down_bytes or cost.cohort_rounds) and not cost.extrapolate_every


def _work(run: Run, last: Turns) -> FloatArray:
    """Return, by id, the gradients of each agent in a round in which it takes part. `last` are the turns of the last crew.

    Only the remaining agents have a record. The work of the others is in proportion to what their samples would take.
    """
    record = run.run_record
    cost, ids = record.cost, record.remaining_agents
    work = unrecorded_work(run, record.holdings)
    if cost.gradients_by_agent:
        work = np.array(cost.gradients_by_agent) / np.maximum(last.rounds_of_agents(cost.counted_rounds), 1)
    if work is None:
        raise ConfigError(
            f"{run.folder} has no record of each agent's gradients, which a run writes when it ends: let it end, "
            "or repeat it with --force"
        )
    by_id = np.ones(max(ids + record.lost_agents) + 1)
    if record.lost and record.data.agents and (expected := unrecorded_work(run, record.data.agents)) is not None:
        by_id[:] = expected.mean()
        by_id[[holding.agent for holding in record.data.agents]] = expected
    by_id *= work.mean() / by_id[ids].mean()
    by_id[ids] = work
    return by_id


def _configured_speeds(run: Run, crew: Crew, network: Network) -> FloatArray:
    """Return the speeds of time.speed, unless the network has its own."""
    configured = run.settings.get("time.speed")
    if configured is None or network.speed is not None:
        return np.ones(1)
    if isinstance(configured, str):
        raise ConfigError(
            f'{run.folder} has time.speed = "{configured}", whose values it does not store: give a network from a '
            f"file, and add speed={configured}"
        )
    speeds: FloatArray = np.array(configured)[crew.ids]
    return speeds
