"""Recompute the modelled time of a recorded run, in arbitrary units or in seconds on a network.

In arbitrary units it is  gradients · t_g + vectors · t_c + cohorts · t_server.  t_g is the time of a component gradient,
t_c that of exchanging a vector, and t_server that of the exchange between hub and server in each cohort of a federated
method. `decentral.timing` has the seconds.
"""

from dataclasses import replace

import numpy as np

from decentral.errors import ConfigError
from decentral.report.escaping import for_matplotlib
from decentral.report.reading.replayed import seconds_on
from decentral.report.reading.runs import FloatArray, Run
from decentral.timing import network as described

DEFAULT_T_G, DEFAULT_T_C = 0.1, 1.0
"""The ratio of arXiv 2604.02558."""


class Network(described.Network):
    """A network on which stored runs are timed. `Network.parse` takes the text of the option --network."""

    def seconds(self, run: Run, t_g: float | None) -> FloatArray:
        """Return the modelled seconds at each recorded round. Without `t_g`, gradients take their measured time."""
        if not run.rows:
            return np.zeros(0)
        if t_g is None:
            t_g = _measured_gradient(run)
        return seconds_on(self, run, t_g)


def on_network(runs: list[Run], network: Network, **more: float | None) -> list[Run]:
    """Return the runs timed with one t_g for each problem. `more` are arguments of `timed`.

    That is the least time that any of them measured, which includes the least encoding. A run with links keeps its own.
    """
    fastest: dict[tuple[str, int], float] = {}
    for run in runs:
        if run.rows and run.column("gradients")[-1]:
            fastest[_problem(run)] = min(fastest.get(_problem(run), np.inf), _measured_gradient(run))
    found = []
    for run in runs:
        if not run.rows:
            found.append(run)
        elif run.run_record.cost.network:
            found.append(timed(run, None, network=network, **more))
        else:
            found.append(timed(run, fastest.get(_problem(run)), network=network, **more))
    return found


def _problem(run: Run) -> tuple[str, int]:
    problem = run.run_record.problem
    return problem.name, problem.d


def _measured_gradient(run: Run) -> float:
    """Return the seconds of the run per sample gradient, as if each agent had had a rank of its own."""
    record = run.run_record
    seconds = run.column("seconds")[-1] * record.ranks / max(record.graph.agents, 1)
    return float(seconds / max(run.column("gradients")[-1], 1))


def _slowdown(run: Run) -> FloatArray | float:
    """Return the factor by which waiting for retransmissions has lengthened the exchanges, at each recorded round."""
    if not run.run_record.retransmits:
        return 1.0
    cost = run.run_record.cost
    if not cost.t_c or cost.t_g is None or cost.network or cost.per_agent:
        raise ConfigError(
            f"{run.folder} has no record of its waits for retransmissions: run it without the table [time]"
        )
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
    if cost.per_agent and network is None and any(given is not None for given in (t_g, t_c, t_server)):
        raise ConfigError(
            f"{run.folder} was timed with time.bandwidth, time.latency or time.speed: for other times, give a "
            "network too, or change [time] and run it again"
        )
    if network is not None:
        if t_c is not None:
            raise ConfigError("t_c and a network both set the time of an exchange: give only one of them")
        if t_server is not None:
            raise ConfigError("t_server and a network both set the time of an exchange: give only one of them")
        if t_g is None and cost.network:  # Its t_g is in seconds.
            t_g = cost.t_g
        times = network.seconds(run, t_g)
        cost.network = network.text
        cost.t_g = t_g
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
