"""The modelled time of a run with retransmissions, unequal links or unequal agents.

Each agent has its own time t_i. In a round it computes, sends, and waits for the messages of its neighbors j:

    ready_i = t_i + gradients_i · t_g / speed_i
    t_i     ← max(ready_i, max_j ready_j + transmissions_ji · latency_ji + bytes_ji / bandwidth_ji)

Without latency and bandwidth, each attempt takes t_c per vector. The time of the run is that of its last agent.
"""

from __future__ import annotations

import numpy as np

from decentral.algorithms.cohorts import vector_price
from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.rates import Rates
from decentral.state import Array


class Clock:
    """The times of all agents. Every rank computes them from the same integer counts, and so gets the same bits."""

    def __init__(self, e: Experiment, setup: Setup, ranks: Ranks) -> None:
        self.setup = setup
        self.table = e.time
        self.rates = Rates.read(e, setup.graph, ranks)
        self.times: Array = np.zeros(setup.graph.n_agents)
        self._vector_price = vector_price(setup.method, e.time.t_c, e.time.t_server)
        self._evaluations = np.zeros(setup.hood.n, np.int64)
        self._vectors = 0

    @property
    def now(self) -> float:
        return float(self.times.max())

    def restore(self, times: list[float], evaluations: Array, vectors: int) -> None:
        """Continue from the times and counts of a checkpoint. A single time applies to all agents."""
        self.times[:] = times
        self._evaluations = evaluations[self.setup.hood.agents]
        self._vectors = vectors

    def advance(self) -> None:
        """Add the round, or the initialization, that has just ended. COLLECTIVE."""
        hood = self.setup.hood
        graph = hood.graph
        assert hood.meter is not None
        own_gradients = np.zeros(graph.n_agents)
        own_gradients[hood.agents] = self.setup.oracle.evaluations - self._evaluations
        vectors = hood.vectors - self._vectors
        self._evaluations = self.setup.oracle.evaluations.copy()
        self._vectors = hood.vectors
        counts = hood.sum(np.concatenate([own_gradients, hood.meter.transmissions, hood.meter.nbytes]))
        gradients = counts[: graph.n_agents]
        transmissions, nbytes = counts[graph.n_agents :].reshape(2, graph.n_arcs)

        if not self.table.is_per_agent:  # The runs that ignore losses are charged the mean, too.
            gradients = gradients.mean()
        ready: Array = self.times + gradients * self.table.t_g / self.rates.speed
        if self.table.has_links:
            transit: Array = transmissions * self.rates.latency + nbytes / self.rates.bandwidth
            self.times = ready.copy()
        else:
            transit = hood.meter.attempts * vectors * self._vector_price
            self.times = ready + vectors * self._vector_price
        used = np.flatnonzero(transmissions)
        np.maximum.at(self.times, graph.head[used], ready[graph.tail[used]] + transit[used])
        if self.setup.method.common and vectors:  # A server waits for all its clients.
            self.times.fill(self.now)
