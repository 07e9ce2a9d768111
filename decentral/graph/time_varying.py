"""Mixing matrices of graphs that change from round to round.

    W = mixing(topologies.build("one-peer-exponential:16"))
    W.at(k)          W_k, on the edges of round k: each rank computes it from k and the seed, without communication
    W.dense()        their mean E[W_k], on the edges of all rounds together

Every W_k is symmetric and doubly stochastic. Its graph need not be connected, but the union over all rounds is.
"""

import math
from collections.abc import Sequence
from functools import cached_property

import numpy as np

from decentral.errors import GraphError
from decentral.graph.weights import MixingMatrix
from decentral.random import Key, Purpose
from decentral.state import Array

EXACT = 1e-24
"""The relative squared distance to the mean below which consensus counts as exact."""
SETTLED = 200
"""The number of rounds that are simulated to estimate the rate of a periodic graph."""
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

    @property
    def rate(self) -> float:
        """The worst-case factor by which a round multiplies E‖x − x̄‖²: the largest eigenvalue of E[W_k²] on vectors of zero mean."""
        raise NotImplementedError

    @property
    def spectral_gap(self) -> float:
        """The gap 1 − √rate. If every W_k equals W, this is the spectral gap of W."""
        return 1.0 - math.sqrt(self.rate)

    def in_words(self) -> str:
        return f"vanishes in {self.exact} rounds" if self.exact else super().in_words().partition(" (")[0]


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

    @cached_property
    def _convergence(self) -> tuple[int | None, float]:
        """The values of `exact` and `rate`, estimated by mixing random vectors."""
        x = Key(0, Purpose.GRAPH, 0, np.arange(self.graph.n_agents)).uniform(4)
        rounds = [self.at(k) for k in range(self.period)]
        log_factors: list[float] = []
        while len(log_factors) < 2 or len(log_factors) * self.period < SETTLED:
            x -= x.mean(axis=0)
            x /= np.sqrt((x**2).sum()) or 1.0
            for k, w in enumerate(rounds, 1):
                x = w.apply(x)
                if not log_factors and (x**2).sum() <= EXACT:
                    return k, 0.0
            log_factors.append(math.log((x**2).sum()))
        return None, math.exp(np.mean(log_factors[len(log_factors) // 2 :]) / self.period)

    @property
    def exact(self) -> int | None:  # type: ignore[override]
        return self._convergence[0]

    @property
    def rate(self) -> float:
        """The long-run average factor by which a round multiplies ‖x − x̄‖²."""
        return self._convergence[1]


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

    @property
    def rate(self) -> float:
        return max(self.lambda_2, 0.0)  # W_k² = W_k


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

    @property
    def rate(self) -> float:
        """An upper bound where the weights differ.

        E[W_k²] = (I − p L)² + 2 p (1 − p) Σ_e w_e² L_e with L = I − W = Σ_e w_e L_e, and the sum is at most max w · L.
        """
        p, most = self.p, float(self.always.weights.max(initial=0.0))
        ends = 1 - self.always.lambda_2, 1 - self.always.lambda_min  # of the spectrum of L
        return max((1 - p * end) ** 2 + 2 * p * (1 - p) * most * end for end in ends)


def _check_default_weights(weights: MixingMatrix) -> None:
    if weights.name != "metropolis":
        raise GraphError(
            f'{weights.graph.name} defines its own mixing weights: leave out graph.weights = "{weights.name}"'
        )
