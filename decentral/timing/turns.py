"""Who computes and who sends in each round. That follows from the method, the graph and the seed, without any training."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from decentral import algorithms
from decentral.experiment.network_tables import NetworkTable
from decentral.graph import Graph, MixingMatrix
from decentral.graph.pairing import Pairing
from decentral.graph.time_varying import Changing
from decentral.neighborhood.meter import Meter
from decentral.neighborhood.unreliable import Unreliable
from decentral.random import some_of
from decentral.state import Array


@dataclass(frozen=True)
class Turns:
    """The agents and the arcs that a run uses in each round.

    Attributes:
        weights: The mixing matrix, with the edges of each round before any message is lost.
        method: The method, or None if it is unknown.
        averages: Whether its messages go to a mean over all agents, and not along arcs.
        work: The gradients of each agent that takes part, up to a common factor.
        seed: The seed of the run.
        failures: The sleep of agents, and the losses of those messages that are sent again.
        extrapolate_every: The rounds between two sums of an extrapolation, or 0.
    """

    weights: MixingMatrix
    method: Any
    averages: bool
    work: Array
    seed: int = 0
    failures: NetworkTable = field(default_factory=NetworkTable)
    extrapolate_every: int = 0

    @property
    def graph(self) -> Graph:
        return self.weights.graph

    @property
    def period(self) -> int:
        """The number of rounds after which the turns repeat, or 0 if they are random."""
        if self._samples_clients or not self.failures.is_reliable:
            return 0
        if self.averages:
            return 1
        period = self.extrapolate_every or 1
        if isinstance(self.weights, Changing):
            period = self.weights.period
        if period and self._pairing is not None:
            return self._pairing.period
        return period

    def clients(self, k: int) -> Array:
        """Return the mask of the agents that take part in round k."""
        agents = self.graph.n_agents
        if self.failures.sleep:
            return self._sleepers.awake(self.seed, k)
        if not self._samples_clients:
            return np.ones(agents, bool)
        cohort = k // getattr(self.method, "cohort_rounds", 1)
        if isinstance(self.method, algorithms.SPPMAS):
            members: Array = self.method.cohort(agents, self.seed, cohort)[0]
            return members
        return some_of(agents, self.method.clients, self.seed, cohort)

    def rounds_of_agents(self, count: int) -> Array:
        """Return in how many of the first `count` rounds each agent takes part."""
        if self.failures.sleep or self._samples_clients:
            return sum((self.clients(k) for k in range(count)), np.zeros(self.graph.n_agents))
        return np.full(self.graph.n_agents, count)

    def transmissions(self, k: int) -> Array:
        """Return how often each arc transmits the messages of round k."""
        meter = Meter(self.graph.n_arcs, self.failures.loss, self.failures.burst)
        meter.turn(self.seed, k)
        arcs = self._arcs(k)
        meter.send(arcs[self.clients(k)[self.graph.tail[arcs]]], 0)
        return meter.transmissions

    def totals(self, first: int, count: int) -> tuple[float, float]:
        """Return the `work` of all agents in these rounds, and the number of their transmissions or uploads."""
        period = self.period or count
        work = messages = 0.0
        for k in range(first, first + min(count, period)):
            repeats = len(range(k, first + count, period))
            clients = self.clients(k)
            work += repeats * self.work[clients].sum()
            if self.averages:
                messages += repeats * clients.sum()
            else:
                messages += repeats * self.transmissions(k).sum()
        return work, messages

    @property
    def _samples_clients(self) -> bool:
        return 0 < getattr(self.method, "clients", 0) < self.graph.n_agents

    @cached_property
    def _sleepers(self) -> Unreliable:
        return Unreliable(self.weights, sleep=self.failures.sleep)

    @cached_property
    def _pairing(self) -> Pairing | None:
        if getattr(self.method, "matchings", False):
            return Pairing(self.weights)
        return None

    def _arcs(self, k: int) -> Array:
        graph = self.graph
        if self._pairing is not None:
            return np.flatnonzero(self._pairing.partners(k)[graph.tail] == graph.head)
        if isinstance(self.weights, Changing):
            edges, _ = self.weights.edges(k)
            arcs = graph.arcs_between(edges[:, 0], edges[:, 1])
            return np.concatenate([arcs, graph.reverse[arcs]])
        return np.arange(graph.n_arcs)


def work_of(estimators: Iterable[Any], samples: Array, local_steps: int) -> Array:
    """Return `Turns.work` for agents with these estimators and numbers of samples."""
    agents = zip(estimators, samples.tolist(), strict=True)
    gradients = np.array([estimator.cost(count, local_steps, False) for estimator, count in agents], np.float64)
    if not gradients.any():  # a problem without samples
        return np.ones(len(samples))
    return gradients


def left_out(network: NetworkTable, method: Any, retransmits: bool) -> str:
    """Name the setting that changes the turns in a way that only a running job knows, or return ""."""
    if not getattr(method, "matchings", False):
        return ""
    if network.sleep:
        return "network.sleep"
    if network.loss and not retransmits:
        return "network.loss"
    return ""
