"""The partner of each agent in each round, for methods that exchange in pairs."""

from __future__ import annotations

import math
from collections import defaultdict
from functools import cached_property
from itertools import count

import numpy as np

from decentral.graph.time_varying import Active, Changing
from decentral.graph.weights import MixingMatrix
from decentral.random import Key, Purpose
from decentral.state import Array

DUAL_STEP, MIXING_STEP = 0.5, 0.55
"""The defaults of κ and w in `algorithms/pairs.py`."""


class Pairing:
    """The matchings of a graph, which are used in turn.

    The edges of a static graph are colored, and so are those of each round of a periodic one. An edge that has failed in a round
    is left out. The weights of the graph are not used.

    Attributes:
        slots: The number of matchings that recur. Partners remember the size of their differences for each.
    """

    def __init__(self, mixing: MixingMatrix):
        self._mixing = mixing
        self._agents = mixing.graph.n_agents
        if isinstance(mixing, Changing) and not isinstance(mixing, Active):
            rounds = [mixing.edges(k)[0] for k in range(mixing.period)]
        else:
            rounds = [mixing.graph.edges]
        self._matchings = [self._partners(edges) for one in rounds for edges in color_edges(one)]
        self.slots = max(1, len(self._matchings))

    @cached_property
    def cycle(self) -> int:
        """The rounds over which the dual step is spread.

        These are the rounds that an agent takes to meet its neighbors, or log₂ N for random matchings. Where agents sit out for
        long, as on a star or with failing edges, that step would be unstable, and the number is doubled until it is stable.
        """
        cycle = len(self._matchings) or max(1, math.ceil(math.log2(self._agents)))
        while self._diverges(DUAL_STEP / cycle):
            cycle *= 2
        return cycle

    def slot(self, k: int) -> int:
        return k % self.slots

    def partners(self, k: int) -> Array:
        """Return the partner of each agent in round k, shape (N,). An agent that sits out is its own partner."""
        mixing = self._mixing
        if not self._matchings:
            return self._partners(mixing.edges(k)[0] if isinstance(mixing, Changing) else mixing.graph.edges)
        partners = self._matchings[self.slot(k)]
        if isinstance(mixing, Active):
            edges = mixing.edges(k)[0]
            return self._partners(edges[partners[edges[:, 0]] == edges[:, 1]])
        return partners

    def _diverges(self, gain: float) -> bool:
        """Return whether an error of the dual variables grows, for one parameter and constant gradients.

        It does if it reaches ten times its start, or if its peak rises by a tenth in the last third of the rounds.
        Each operation is rounded once, so all ranks get the same answer.
        """
        x = np.zeros(self._agents)
        dual = Key(0, Purpose.GRAPH, 0, np.arange(self._agents)).uniform(1)[:, 0] - 0.5
        errors = np.zeros(max(1000, 150 * self.slots))
        for k in range(len(errors)):
            x -= dual
            difference = x - x[self.partners(k)]
            x -= MIXING_STEP * difference
            dual += gain * difference
            errors[k] = np.abs(dual).max()
            if errors[k] > 5:
                return True
        _, middle, last = np.array_split(errors, 3)
        return bool(last.max() > 1.1 * middle.max())

    def _partners(self, edges: Array) -> Array:
        partners = np.arange(self._agents)
        partners[edges[:, 0]] = edges[:, 1]
        partners[edges[:, 1]] = edges[:, 0]
        return partners


def color_edges(edges: Array) -> list[Array]:
    """Split edges (E, 2) greedily into matchings. Their number is less than twice the largest degree."""
    used: dict[int, set[int]] = defaultdict(set)
    matchings: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for i, j in edges.tolist():
        color = next(color for color in count() if color not in used[i] and color not in used[j])
        used[i].add(color)
        used[j].add(color)
        matchings[color].append((i, j))
    return [np.array(matchings[color], np.int64) for color in sorted(matchings)]
