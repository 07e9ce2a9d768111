"""The times of all agents, round by round.

Agent i computes for c_i seconds, sends, and waits for the messages of its neighbors j. A method that overlaps computes
the share h of that while the messages of the last round are under way:

    sent_i ← max(done_i, sent_i + h c_i) + (1 − h) c_i
    done_i ← max(sent_i, max_j sent_j + transit_ji)

The time of a run is the largest done_i.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.checks import declared
from decentral.graph import Graph
from decentral.state import Array
from decentral.timing import mean
from decentral.timing.links import Links, Routes


@dataclass(frozen=True)
class Pace:
    """How a method arranges the gradients and the messages of a round.

    Attributes:
        overlap: The share of its gradients that it computes beside its last message.
        messages: The messages that it sends to a neighbor one after the other. They are taken to be equally long.
        local_steps: The steps of a round, each of which has its own jitter.
    """

    overlap: float = 0.0
    messages: int = 1
    local_steps: int = 1

    @classmethod
    def of(cls, method: Any) -> Pace:
        overlap = 0.0
        if declared(method, "overlaps") is True:
            overlap = 1 / local_steps_of(method)
        return cls(overlap, declared(method, "sequential_messages") or 1, local_steps_of(method))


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

    @property
    def now(self) -> float:
        return float(self.done.max())

    @cached_property
    def _routes(self) -> Routes:
        return self.links.routes(self.graph.tail, self.graph.head)

    @cached_property
    def _routings(self) -> list[mean.Routing]:
        return mean.routings(self.links)

    def compute(self, seconds: Array | float) -> None:
        """Begin a round in which each agent computes for so long, apart from the jitter."""
        seconds = seconds * self.links.jitter.factors(self._rounds, len(self.done), self.pace.local_steps)
        self._rounds += 1
        beside = self.pace.overlap * seconds
        self.sent = np.maximum(self.done, self.sent + beside) + (seconds - beside)
        self.done = self.sent.copy()

    def exchange(self, nbytes: Array, latencies: Array | float) -> None:
        """Send so many bytes along each arc. All its messages together wait for so many `latencies` of its path."""
        transit = self._routes.transit(nbytes, latencies) / self.pace.messages
        used = np.flatnonzero(nbytes)
        for _ in range(self.pace.messages):
            self.sent = self.done.copy()
            self.wait(used, transit[used])

    def wait(self, arcs: Array, transit: Array) -> None:
        """Wait for a message on each of these arcs."""
        arrival = self.sent[self.graph.tail[arcs]] + transit
        np.maximum.at(self.done, self.graph.head[arcs], arrival)

    def average(self, up_bytes: float, down_bytes: float) -> None:
        """Compute a mean over all agents, from messages and with a result of these sizes."""
        seconds = min(routing.seconds(up_bytes, down_bytes) for routing in self._routings)
        self.done.fill(self.now + seconds)
