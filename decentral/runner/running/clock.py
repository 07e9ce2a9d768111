"""The modelled time of a run with retransmissions, links of its own or unequal agents.

With a bandwidth or a latency it is in seconds; see `decentral.timing`. Otherwise it is in arbitrary units: each attempt
takes t_c per vector, and nothing overlaps.
"""

import numpy as np

from decentral.algorithms.cohorts import vector_price
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.settings import Settings
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint
from decentral.timing.cost import RoundCost, price
from decentral.timing.rates import Rates
from decentral.timing.timeline import Pace, Timeline


class Clock:
    """The times of all agents. Every rank computes them from the same integer counts, and so gets the same bits."""

    def __init__(self, settings: Settings, setup: Setup, ranks: Ranks) -> None:
        self.setup = setup
        self.table = settings.time
        self.rates = Rates.read(settings.time, settings.gone, setup.graph, ranks)
        pace = Pace()
        if settings.time.has_links:
            pace = Pace.of(setup.method)
        self.timeline = Timeline(setup.graph, pace, self.rates.links)
        self._vector_price = vector_price(setup.method, settings.time.t_c, settings.time.t_server)
        self._evaluations = np.zeros(setup.hood.n, np.int64)
        self._vectors = 0

    @property
    def now(self) -> float:
        return self.timeline.now

    def restore(self, start: Checkpoint) -> None:
        """Continue from the times and counts of a checkpoint. A single time applies to all agents."""
        self.timeline.done[:] = start.times
        self.timeline.sent[:] = start.send_times or start.times
        self.timeline.earlier[:] = start.earlier_times or start.times
        self._evaluations = start.evaluations[self.setup.hood.agents]
        self._vectors = start.vectors

    def advance(self) -> None:
        """Add the round, or the initialization, that has just ended. COLLECTIVE."""
        hood = self.setup.hood
        graph = hood.graph
        meter = hood.meter
        assert meter is not None
        own_gradients = np.zeros(graph.n_agents)
        own_gradients[hood.agents] = self.setup.oracle.evaluations - self._evaluations
        vectors = hood.vectors - self._vectors
        self._evaluations = self.setup.oracle.evaluations.copy()
        self._vectors = hood.vectors
        mean_bytes = np.array([meter.up_bytes, meter.down_bytes])
        counts = hood.sum(np.concatenate([own_gradients, meter.transmissions, meter.nbytes, mean_bytes]))
        gradients = counts[: graph.n_agents]
        transmissions, nbytes = counts[graph.n_agents : -2].reshape(2, graph.n_arcs)
        up_bytes, down_bytes = counts[-2:]

        if not self.table.is_per_agent:  # The runs that ignore losses are charged the mean, too.
            gradients = gradients.mean()
        computing = gradients * self.table.t_g / self.rates.speed
        if not self.table.has_links:
            price(self.timeline, RoundCost(computing))
            self._exchange_vectors(vectors, np.flatnonzero(transmissions), meter.attempts)
            return
        latencies = np.maximum(transmissions, meter.attempts * self.timeline.pace.messages)
        clients = hood.who | (gradients > 0)  # FedP3 selects others for each layer.
        count = np.count_nonzero(clients)
        price(self.timeline, RoundCost(computing, nbytes, latencies, up_bytes / count, down_bytes / count, clients))

    def _exchange_vectors(self, vectors: int, arcs: Array, attempts: Array) -> None:
        """Add an exchange on these arcs in arbitrary units."""
        timeline = self.timeline
        timeline.done += vectors * self._vector_price
        timeline.wait(arcs, attempts[arcs] * vectors * self._vector_price)
        if self.setup.method.common and vectors:  # A server waits for all its clients.
            timeline.done.fill(self.now)
