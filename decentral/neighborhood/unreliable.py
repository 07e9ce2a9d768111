"""This module simulates a network that loses messages and whose agents skip rounds.

What fails in a round is a function of the seed and the round, so that all ranks know it without a message.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.graph import Graph
from decentral.graph.pairing import Pairing
from decentral.graph.weights import MixingMatrix
from decentral.random import Key, Purpose
from decentral.state import Array

LOSSES, SLEEP = 0, 1
"""These values select independent random streams for the loss of messages and for agents that skip a round."""


@dataclass(frozen=True)
class Failures:
    """The agents that take part in one round, and which of their messages are sent and delivered.

    Attributes:
        awake: Whether each agent computes and sends, shape (N,).
        arcs: The number that each arc of the round has in the whole graph.
        sent, delivered: Whether each of these arcs carries a message, and whether that arrives.
    """

    awake: Array
    arcs: Array
    sent: Array
    delivered: Array


class Unreliable(MixingMatrix):
    """A mixing matrix that also models lost messages, and agents that sleep (skip a round) at random.

    Its weights and spectrum are those without failures.

    Args:
        reliable: The mixing matrix, of a static or a time-varying graph.
        loss: The probability that an arc loses the messages of a round.
        burst: The mean number of consecutive rounds in which an arc loses them, or 0 for independent rounds.
        sleep: The probability that an agent skips a round.
    """

    def __init__(self, reliable: MixingMatrix, loss: float = 0.0, burst: float = 0.0, sleep: float = 0.0) -> None:
        super().__init__(reliable.graph, reliable.weights, reliable.name)
        self.reliable, self.loss, self.burst, self.sleep = reliable, loss, burst, sleep
        self.period, self.exact, self.sent, self.most = reliable.period, reliable.exact, reliable.sent, reliable.most
        self._disagreement = reliable._disagreement
        self._chain: tuple[int, int, Array] | None = None  # It holds the seed, a round, and that round's losses.

    def at(self, k: int) -> MixingMatrix:
        return self.reliable.at(k)

    @property
    def spectral_gap(self) -> float:
        return self.reliable.spectral_gap

    def in_words(self) -> str:
        return self.reliable.in_words()

    def awake(self, seed: int, k: int) -> Array:
        """Return which agents are awake in round k. In round 0 all are, because methods and estimators initialize there."""
        if k == 0 or not self.sleep:
            return np.ones(self.graph.n_agents, bool)
        return _draws(seed, k, np.arange(self.graph.n_agents), SLEEP) >= self.sleep

    def lost(self, seed: int, k: int, among: Array | None = None) -> Array:
        """Return which arcs lose their messages in round k, of all arcs or of those with the numbers `among`.

        With bursts, each arc is a two-state Markov chain (Gilbert's model) that starts in its stationary distribution.
        A resumed run replays the chain from round 0, so that checkpoints need not store it.
        """
        if self.burst:
            lost = self._lost_in_bursts(seed, k)
            return lost if among is None else lost[among]
        return _draws(seed, k, np.arange(self.graph.n_arcs) if among is None else among, LOSSES) < self.loss

    def _lost_in_bursts(self, seed: int, k: int) -> Array:
        arcs = np.arange(self.graph.n_arcs)
        if self._chain is None or self._chain[0] != seed or self._chain[1] > k:
            self._chain = seed, 0, _draws(seed, 0, arcs, LOSSES) < self.loss
        _, known, lost = self._chain
        continues = 1 - 1 / self.burst
        begins = self.loss / (self.burst * (1 - self.loss))
        for later in range(known + 1, k + 1):
            lost = _draws(seed, later, arcs, LOSSES) < np.where(lost, continues, begins)
        self._chain = seed, k, lost
        return lost


def _draws(seed: int, k: int, ids: Array, step: int) -> Array:
    return Key(seed, Purpose.NETWORK, k, ids, step).uniform(1)[:, 0]


def arcs_in(part: Graph, whole: Graph) -> Array:
    """Return the number that each arc of a subgraph has in the whole graph."""
    if part is whole:
        return np.arange(whole.n_arcs)
    return whole.arcs_between(part.tail, part.head)


def failures(mixing: MixingMatrix, now: MixingMatrix, seed: int, k: int) -> Failures:
    """Return the sleeping agents and lost messages of round k, whose mixing matrix is `now`."""
    arcs = arcs_in(now.graph, mixing.graph)
    if not isinstance(mixing, Unreliable):
        every_arc = np.ones(len(arcs), bool)
        return Failures(np.ones(now.graph.n_agents, bool), arcs, every_arc, every_arc)
    awake = mixing.awake(seed, k)
    sent = awake[now.graph.tail]
    return Failures(awake, arcs, sent, sent & ~mixing.lost(seed, k, arcs))


def on_working_edges(now: MixingMatrix, delivered: Array) -> MixingMatrix:
    """Return the matrix of a round on the edges that deliver in both directions. It is still doubly stochastic."""
    works = np.flatnonzero(delivered & delivered[now.graph.reverse])
    return now._on_arcs(works, now.weights[works], now.graph.name)


def working_partners(network: Unreliable, partners: Array, seed: int, k: int) -> Array:
    """Return the partner of each agent, as in `partners`, without the pairs whose edge fails in round k in either direction.

    An agent that is left without a partner is listed as its own partner.
    """
    graph = network.graph
    delivered = failures(network, network, seed, k).delivered
    works = delivered & delivered[graph.reverse] & (partners[graph.tail] == graph.head)
    remaining = np.arange(graph.n_agents)
    remaining[graph.tail[works]] = graph.head[works]
    return remaining


class TypicalPairing(Pairing):
    """A sequence of matchings without the pairs whose edge fails, in a typical sample of failures (that of seed 0).

    It serves to compute `cycle`, the number of rounds over which a pairwise method spreads the step of its dual
    variable, so that the step is stable on an unreliable network too.
    """

    def __init__(self, network: Unreliable):
        super().__init__(network.reliable)
        self._network = network

    def partners(self, k: int) -> Array:
        return working_partners(self._network, super().partners(k), 0, k)


@contextmanager
def unchanged(selections: Sequence[tuple[Array, Any]]) -> Iterator[None]:
    """Restore some rows of arrays at the end of the block.

    Each selection is an array and the indices of the rows to restore.
    """
    before = [array[which] for array, which in selections]
    yield
    for (array, which), old in zip(selections, before, strict=True):
        array[which] = old
