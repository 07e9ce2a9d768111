"""Recompute the modelled time of a recorded run for other operation times, or for a network.

    in arbitrary units    gradients · t_g + exchanges · t_c + cohorts · t_server
    on a network          gradients · t_g + exchanges · latency + bytes of the busiest agent / bandwidth, in seconds

t_g is the time of a component gradient, t_c that of an exchange, and t_server that of the exchange between hub and server in
each cohort of a federated method. The busiest agent is the one with the most neighbors. It sends its messages one after the
other, and a round ends when all have arrived. On a network without t_g, the gradients take the measured time of the run,
multiplied by its ranks and divided by its agents.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

import numpy as np

from decentral.errors import ConfigError
from decentral.report.escaping import for_matplotlib
from decentral.report.runs import FloatArray, Run

DEFAULT_T_G, DEFAULT_T_C = 0.1, 1.0
"""The ratio of arXiv 2604.02558."""
RATES = {"kbit": 125.0, "mbit": 125e3, "gbit": 125e6}
TIMES = {"us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0}


@dataclass(frozen=True)
class Network:
    """A model of a network.

    Attributes:
        text: The description that it was parsed from.
        bandwidth: The bytes per second that an agent can send.
        latency: The latency of an exchange in seconds.
    """

    text: str
    bandwidth: float
    latency: float

    @classmethod
    def parse(cls, text: str) -> Network:
        """Parse a text such as "200mbit,1ms". Raise ConfigError if it is invalid."""
        found = re.fullmatch(r"(\d+\.?\d*)\s*([kmg]bit)(?:\s*,\s*(\d+\.?\d*)\s*(us|µs|ms|s))?", text.strip().lower())
        if found is None or not float(found[1]):
            raise ConfigError(f'network "{text}": give its bandwidth and latency, e.g. 200mbit,1ms')
        rate, latency = float(found[1]) * RATES[found[2]], float(found[3] or 0) * TIMES[found[4] or "s"]
        return cls(text, rate, latency)

    def seconds(self, run: Run, t_g: float | None) -> FloatArray:
        """Return the modelled time in seconds at each recorded round."""
        record = run.run_record
        graph = record.graph
        agents = graph.agents
        edges: float | None = graph.edges
        most = graph.degree_max
        if graph.messages is not None:  # in a round of a graph that changes
            edges, most = graph.messages / 2, graph.sends_max
        if not agents or edges is None or most is None:
            raise ConfigError(f"{run.folder} has no record of its graph: its time on a network cannot be computed")
        rounds, sent = run.column("round"), run.column("wire_bytes")
        gradients = run.column("seconds") * record.ranks / agents if t_g is None else run.column("gradients") * t_g
        # the bytes of a federated method are per client, and not per arc
        busiest = sent / agents if record.down_bytes else sent / max(2 * edges, 1) * most
        exchanges = np.minimum(run.trace.get("vectors", rounds), rounds) * _slowdown(run)
        return gradients + exchanges * self.latency + busiest / self.bandwidth


def _slowdown(run: Run) -> FloatArray | float:
    """Return the factor by which waiting for retransmissions has lengthened the exchanges, at each recorded round."""
    if not run.run_record.retransmits:
        return 1.0
    cost = run.run_record.cost
    if not cost.t_c or cost.t_g is None or cost.network:
        raise ConfigError(f"{run.folder} has no record of its waits for retransmissions: run it with time.t_c above 0")
    waited = run.column("modelled_seconds") - run.column("gradients") * cost.t_g
    factor: FloatArray = waited / (cost.t_c * np.maximum(run.column("vectors"), 1))
    return factor


def timed(
    run: Run,
    t_g: float | None = None,
    t_c: float | None = None,
    network: Network | None = None,
    t_server: float | None = None,
) -> Run:
    """Return the run with its modelled time recomputed, or unchanged if no time and no network is given."""
    for name, value in (("t_g", t_g), ("t_c", t_c), ("t_server", t_server)):
        if value is not None and not (np.isfinite(value) and value >= 0):
            raise ConfigError(f"{name} = {value}: the time of an operation must be finite and at least 0")
    cost = run.run_record.cost.copy()
    if cost.per_agent and any(given is not None for given in (t_g, t_c, network, t_server)):
        raise ConfigError(
            f"{run.folder} was timed with time.bandwidth, time.latency or time.speed, and its trace has only totals: "
            "for other times, change [time] and run it again"
        )
    if network is not None:
        if t_c is not None:
            raise ConfigError("t_c and a network both set the time of an exchange: give only one of them")
        if t_server is not None:
            raise ConfigError("t_server and a network both set the time of an exchange: give only one of them")
        times, cost.network = network.seconds(run, t_g), network.text
    elif t_g is None and t_c is None and t_server is None:
        return run
    else:
        gradient = next(value for value in (t_g, cost.t_g, DEFAULT_T_G) if value is not None)
        exchange = next(value for value in (t_c, cost.t_c, DEFAULT_T_C) if value is not None)
        vectors = run.trace.get("vectors")
        if vectors is None:  # an older trace
            vectors = run.column("round") * (1 if cost.exchanges_per_round is None else cost.exchanges_per_round)
        times = run.column("gradients") * gradient + vectors * exchange * _slowdown(run)
        cost.t_g = gradient
        cost.t_c = exchange
        if t_server is not None:
            cost.t_server = t_server
        if cost.t_server and cost.cohort_rounds:
            times = times + np.ceil(vectors / cost.cohort_rounds) * cost.t_server
    record = run.run_record.copy()
    record.cost = cost
    return replace(run, trace=run.trace | {"modelled_seconds": times}, record=record.content)


def in_words(run: Run) -> str:
    """What the modelled time is made of, for the label of an axis; "" where that is not known."""
    cost = run.run_record.cost
    if cost.network:
        return f"seconds on {for_matplotlib(cost.network)}"
    if cost.t_g is None or cost.t_c is None:
        return ""
    server = f", $t_{{server}}$ = {cost.t_server:g}" if cost.t_server else ""
    return f"$t_g$ = {cost.t_g:g}, $t_c$ = {cost.t_c:g}{server}"
