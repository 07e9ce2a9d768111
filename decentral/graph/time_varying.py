"""Mixing matrices of graphs that change from round to round.

    W = mixing(topologies.build("one-peer-exponential:16"))
    W.at(k)          W_k, on the edges of round k: each rank computes it from k and the seed, without communication
    W.dense()        their mean E[W_k], on the edges of all rounds together

Every W_k is symmetric and doubly stochastic. Its graph need not be connected, but the union over all rounds is.

The spectral gap of a time-varying graph is that of E[W_k]: of one round on average. It depends neither on the order of the
rounds, nor on how often a list repeats them. The formulas for step sizes use the eigenvalues of the same matrix.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import count, islice

import numpy as np

from decentral.errors import GraphError
from decentral.graph.weights import MixingMatrix
from decentral.random import Key, Purpose
from decentral.state import Array

EXACT = 1e-24
"""Consensus counts as exact if one round multiplies the squared distance to the mean by at most this."""
SETTLED = 200
"""The number of rounds that are simulated to see whether the agents of a periodic graph agree."""
Edges = tuple[Array, Array]
"""Pairs of agents (E, 2) and their weights (E,)."""


class Changing(MixingMatrix):
    """A sequence of mixing matrices W_0, W_1, …. The inherited weights are those of their mean."""

    period = 0

    def edges(self, k: int) -> Edges:
        """Return the edges of round k and their weights."""
        raise NotImplementedError

    def at(self, k: int) -> MixingMatrix:
        pairs, weights = self.edges(k)
        forward = self.graph.arcs_between(pairs[:, 0], pairs[:, 1])
        arcs = np.concatenate((forward, self.graph.reverse[forward]))
        order = arcs.argsort()
        return self._on_arcs(arcs[order], np.concatenate((weights, weights))[order], f"{self.graph.name} in round {k}")


class Repeated(Changing):
    """A periodic sequence of rounds, each with its own edges and weights."""

    def __init__(self, weights: MixingMatrix, given: Sequence[Edges], name: str = "its own") -> None:
        graph = weights.graph
        _check_default_weights(weights)
        period = len(given)
        pairs, w = (np.concatenate(parts) for parts in zip(*given, strict=True))
        low, high = np.sort(pairs, axis=1).T
        arcs = graph.arcs_between(low, high)
        mean = np.bincount(arcs, w / period, minlength=graph.n_arcs)
        super().__init__(graph, mean + mean[graph.reverse], name)
        self.given, self.period, self.sent = given, period, 2 * len(pairs) / period
        self.most = max(int(np.bincount(edges.ravel(), minlength=1).max()) for edges, _ in given)

    def edges(self, k: int) -> Edges:
        return self.given[k % self.period]

    def _error_factors(self) -> Iterator[float]:
        """Yield the factor by which each round multiplies ‖x − x̄‖², from random vectors x on."""
        x = Key(0, Purpose.GRAPH, 0, np.arange(self.graph.n_agents)).uniform(4)
        for k in count():
            x -= x.mean(axis=0)
            x /= np.sqrt((x**2).sum()) or 1.0
            x = self.at(k).apply(x)
            factor = float((x**2).sum())
            if math.isinf(factor):  # Dividing by it would look like consensus.
                x.fill(np.nan)
            yield factor

    @cached_property
    def exact(self) -> int | None:  # type: ignore[override]
        """A single round must remove the error. One that decays over many rounds does not count, however small it gets."""
        factors = islice(self._error_factors(), min(self.period, SETTLED))
        return next((k for k, factor in enumerate(factors, 1) if factor <= EXACT), None)

    def leads_to_consensus(self) -> bool:
        """Whether the error shrinks in the long run. With negative entries, the spectral gap does not tell."""
        if self.exact:
            return True
        half = self.period * math.ceil(SETTLED / 2 / self.period)
        factors = list(islice(self._error_factors(), half, 2 * half))
        return bool(np.log(factors).mean() < -1e-12)


class Listed(Repeated):
    """Rounds that a user has listed. Unlike those of a family, they also say when a link is available."""


class Matchings(Changing):
    """In each round the agents average in random pairs. If their number is odd, one agent sits out."""

    def __init__(self, weights: MixingMatrix, seed: int) -> None:
        _check_default_weights(weights)
        n = weights.graph.n_agents
        super().__init__(weights.graph, np.full(weights.graph.n_arcs, 0.5 / (n - 1 + n % 2)), "its own")
        self.seed, self.sent, self.most = seed, 2.0 * (n // 2), 1

    def edges(self, k: int) -> Edges:
        n = self.graph.n_agents
        order = np.argsort(Key(self.seed, Purpose.GRAPH, k, np.arange(n)).uniform(1)[:, 0], kind="stable")
        return order[: n - n % 2].reshape(-1, 2), np.full(n // 2, 0.5)


class Active(Changing):
    """Each edge of a graph is active in a round with probability p, and then has its weight in W."""

    def __init__(self, weights: MixingMatrix, p: float, seed: int) -> None:
        graph = weights.graph
        super().__init__(graph, p * weights.weights, weights.name)
        self.p, self.seed, self.always, self.sent = p, seed, weights, p * graph.n_arcs
        forward = np.flatnonzero(graph.tail < graph.head)
        self._edge_numbers = np.arange(len(forward))
        self._edge_of_arc = forward.searchsorted(np.minimum(np.arange(graph.n_arcs), graph.reverse))

    def at(self, k: int) -> MixingMatrix:
        is_active = Key(self.seed, Purpose.GRAPH, k, self._edge_numbers).uniform(1)[:, 0] < self.p
        (arcs,) = is_active[self._edge_of_arc].nonzero()
        return self._on_arcs(arcs, self.always.weights[arcs], f"{self.graph.name} in round {k}")

    def edges(self, k: int) -> Edges:
        now = self.at(k)
        return now.graph.edges, now.weights[now.graph.tail < now.graph.head]


def _check_default_weights(weights: MixingMatrix) -> None:
    if weights.name != "metropolis":
        raise GraphError(
            f'{weights.graph.name} defines its own mixing weights: leave out graph.weights = "{weights.name}"'
        )
