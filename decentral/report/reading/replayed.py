"""The seconds that a stored run takes on a network, from the totals in its trace."""

from dataclasses import replace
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


def seconds_on(network: Network, run: Run, t_g: float) -> FloatArray:
    """Return the modelled seconds at each recorded round."""
    replay = _replay(run, network, t_g)
    turns = replay.turns
    agents = turns.graph.n_agents
    down_share = 0.5  # A run that has not ended has not recorded it.
    if run.run_record.down_bytes:
        down_share = min(run.run_record.down_bytes / run.column("wire_bytes")[-1], 1.0)
    if turns.averages:
        sent = run.along("bytes_per_agent") * agents
    else:
        sent = run.along("bytes_per_arc") * turns.weights.sent

    # Some methods exchange before the first round, and some skip rounds. An interval without an exchange is one step.
    rounds = run.column("round")
    if turns.extrapolate_every:  # Its sums do not travel along the arcs.
        sent = sent - 2 * SUM_BYTES * agents * np.maximum(rounds // turns.extrapolate_every - 1, 0)
    vectors = np.diff(run.trace.get("vectors", rounds), prepend=0)
    steps = np.maximum(np.minimum(vectors, np.diff(rounds, prepend=0)), 1).astype(np.int64)
    firsts = np.maximum(rounds - steps, 0).astype(np.int64).tolist()
    gradients = np.diff(run.column("gradients"), prepend=0) * agents
    nbytes = np.diff(sent, prepend=0)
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


def _replay(run: Run, network: Network, t_g: float) -> Replay:
    record = run.run_record
    facts = record.graph
    if not facts.agents or facts.edges is None:
        raise ConfigError(f"{run.folder} has no record of its graph: its time on a network cannot be computed")
    ids = record.remaining_agents
    all_agents = len(facts.names) or max(facts.agents + len(record.lost_agents), ids[-1] + 1)
    links = network.links(ids, facts.names, all_agents)
    if not record.lost_agents:
        links = placed(links, run.settings.get("transport.placement", "block"), run.settings.get("seed", 0))
    pace = Pace.of(run.built_in_method)
    if record.cost.overlap is not None:
        pace = replace(pace, overlap=record.cost.overlap, messages=record.cost.messages)
    turns = _turns(run)
    speeds = network.speeds(links, _configured_speeds(run, network))
    return Replay(Timeline(turns.graph, pace, links), turns, t_g / speeds)


def _turns(run: Run) -> Turns:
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
    weights = mixing(_graph(run))
    equal = np.ones(record.graph.agents)
    turns = Turns(weights, method, _averages(run), equal, seed, failures, record.cost.extrapolate_every)
    return replace(turns, work=_work(run, turns))


def _graph(run: Run) -> Graph:
    """Return the graph of the run. One that is not listed is built again, unless that needs a file of the user."""
    facts = run.run_record.graph
    if _averages(run):
        return Graph(facts.agents, [], [], connected=False)
    settings = run.settings
    topology = settings.get("graph.topology", "ring")
    family, _, params = topologies.parse(topology)
    prefix = "graph.params."
    params |= {key.removeprefix(prefix): value for key, value in settings.items() if key.startswith(prefix)}
    seed = params.get("seed", settings.get("graph.seed", settings.get("seed", 0)))

    if facts.arcs is not None:
        first, second = np.array(facts.arcs, np.int64).reshape(-1, 2).T
        graph = Graph(facts.agents, np.concatenate([first, second]), np.concatenate([second, first]))
        if facts.messages is None:
            return graph
        if "active" in params:
            graph = topologies.changing.activated(graph, params["active"], seed)
            return graph
    if topologies.family_of(family):
        graph = topologies.build(topology, settings.get("graph.agents") or None, seed, **params)
        if run.run_record.lost_agents:
            graph = graph.without(run.run_record.lost_agents)
        if (graph.n_agents, len(graph.edges)) == (facts.agents, facts.edges):
            return graph
    raise ConfigError(f"{run.folder} does not list the edges of each round of {facts.name}: {LIVE}")


def _averages(run: Run) -> bool:
    """Whether the method's messages are means over all agents."""
    if run.built_in_method is not None:
        return run.uses_server or exchanges_mean(run.built_in_method)
    cost = run.run_record.cost
    return bool(run.run_record.down_bytes or cost.cohort_rounds) and not cost.extrapolate_every


def _work(run: Run, turns: Turns) -> FloatArray:
    """Return the gradients of each agent in a round in which it takes part."""
    cost = run.run_record.cost
    if not cost.gradients_by_agent:
        work = unrecorded_work(run)
        if work is None:
            raise ConfigError(
                f"{run.folder} has no record of each agent's gradients, which a run writes when it ends: let it end, "
                "or repeat it with --force"
            )
        return work
    rounds = turns.rounds_of_agents(cost.counted_rounds)
    return np.array(cost.gradients_by_agent) / np.maximum(rounds, 1)


def _configured_speeds(run: Run, network: Network) -> FloatArray:
    """Return the speeds of time.speed, unless the network has its own."""
    configured = run.settings.get("time.speed")
    if configured is None or network.speed is not None:
        return np.ones(1)
    if isinstance(configured, str):
        raise ConfigError(
            f'{run.folder} has time.speed = "{configured}", whose values it does not store: give a network from a '
            f"file, and add speed={configured}"
        )
    speeds: FloatArray = np.array(configured)[run.run_record.remaining_agents]
    return speeds
