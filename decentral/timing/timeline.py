"""The times of all agents, round by round.

Agent i computes for c_i seconds, sends, and waits for the messages of its neighbors j. A method that overlaps computes
the share h of that while the messages of the last round are under way:

    sent_i ← max(done_i, sent_i + h c_i) + (1 − h) c_i
    done_i ← max(sent_i, max_j sent_j + transit_ji)

With a longer delay, h exceeds 1, and L = ⌈h⌉ rounds are in flight. The first line then has the done_i of L rounds ago, and
h − L + 1 in place of h. A message also waits until the previous one has left the link.

The time of a run is the largest done_i.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import numpy as np

from decentral.algorithms.abilities import exchanges_mean
from decentral.algorithms.base import local_steps_of
from decentral.algorithms.checks import declared
from decentral.algorithms.parts import has_parts_key
from decentral.graph import Graph
from decentral.state import Array
from decentral.timing import mean
from decentral.timing.links import Links, Routes, only

KEPT_COHORTS = 256


@dataclass(frozen=True)
class Pace:
    """How a method arranges the gradients and the messages of a round.

    Attributes:
        overlap: The share of its gradients that it computes beside its last message. Above 1 it spans several rounds.
        messages: The messages that it sends to a neighbor one after the other. They are taken to be equally long.
        local_steps: The steps of a round, each of which has its own jitter.
        may_gather: Whether a mean may be an all-gather. It may not if one agent keeps the residual of each range.
    """

    overlap: float = 0.0
    messages: int = 1
    local_steps: int = 1
    may_gather: bool = True

    @classmethod
    def of(cls, method: Any) -> Pace:
        overlap = 0.0
        if declared(method, "overlaps") is True:
            overlap = 1 / local_steps_of(method)
            if has_parts_key(method):
                overlap = max(method.delay, 1) / local_steps_of(method)
        return cls(
            overlap, declared(method, "sequential_messages") or 1, local_steps_of(method), not exchanges_mean(method)
        )


class Timeline:
    """When each agent of a graph sent its last message, and when it was done with that round.

    Args:
        links: The network.
    """

    def __init__(self, graph: Graph, pace: Pace, links: Links) -> None:
        self.graph = graph
        self.pace = pace
        self.links = links
        self._rounds = 0
        self.sent: Array = np.zeros(graph.n_agents)
        self.done: Array = np.zeros(graph.n_agents)
        self.earlier: Array = np.zeros((max(math.ceil(pace.overlap) - 1, 0), graph.n_agents))
        """`done` of the other rounds in flight, the oldest first."""

    @property
    def now(self) -> float:
        return float(self.done.max())

    @cached_property
    def _routes(self) -> Routes:
        return self.links.routes(self.graph.tail, self.graph.head)

    @cached_property
    def _routings(self) -> Callable[[tuple[int, ...]], list[mean.Routing]]:
        """The ways to compute a mean among some agents. Those of recent rounds are kept."""

        def among(agents: tuple[int, ...]) -> list[mean.Routing]:
            routings = mean.routings(only(self.links, list(agents)))
            return [routing for routing in routings if self.pace.may_gather or not routing.gathers]

        return lru_cache(KEPT_COHORTS)(among)

    def compute(self, seconds: Array | float) -> None:
        """Begin a round in which each agent computes for so long, apart from the jitter."""
        seconds = seconds * self.links.jitter.factors(self._rounds, len(self.done), self.pace.local_steps)
        self._rounds += 1
        beside = (self.pace.overlap - len(self.earlier)) * seconds
        in_flight = np.vstack([self.earlier, self.done])
        self.earlier = in_flight[1:]
        self.sent = np.maximum(in_flight[0], self.sent + beside) + (seconds - beside)
        self.done = self.sent.copy()

    def exchange(self, nbytes: Array, latencies: Array | float) -> None:
        """Send so many bytes along each arc. All its messages together wait for so many `latencies` of its path."""
        transit = self._routes.transit(nbytes, latencies) / self.pace.messages
        used = np.flatnonzero(nbytes)
        for _ in range(self.pace.messages):
            self.sent = self.done.copy()
            self.wait(used, transit[used])
        if len(self.earlier):
            receivers = self.graph.head[used]
            np.maximum.at(self.done, receivers, self.earlier[-1, receivers] + self._routes.transit(nbytes, 0)[used])

    def wait(self, arcs: Array, transit: Array) -> None:
        """Wait for a message on each of these arcs."""
        arrival = self.sent[self.graph.tail[arcs]] + transit
        np.maximum.at(self.done, self.graph.head[arcs], arrival)

    def average(self, up_bytes: float, down_bytes: float, clients: Array | None = None) -> None:
        """Compute a mean, from messages and with a result of these sizes. The next round begins when it is complete.

        `clients` is the mask of the agents that take part, or None for all. A single one exchanges with the nearest agent.
        """
        everyone = np.arange(len(self.done))
        agents = everyone if clients is None else everyone[clients]
        if len(agents) == 1 < len(everyone):
            others = everyone[everyone != agents[0]]
            latencies = self.links.routes(np.repeat(agents, len(others)), others).latency
            agents = np.union1d(agents, others[latencies.argmin()])
        previous = self.earlier.max(initial=0.0)
        routings = self._routings(tuple(agents.tolist()))
        ends = [max(self.now, previous - one.latency) + one.seconds(up_bytes, down_bytes) for one in routings]
        self.done.fill(min(ends))
