"""The partner of each agent in each round, for methods that exchange in pairs."""

import math
from collections import defaultdict
from functools import cached_property
from itertools import accumulate, count, pairwise

import numpy as np

from decentral.graph.time_varying import Active, Changing, Listed
from decentral.graph.weights import MixingMatrix
from decentral.random import Key, Purpose
from decentral.state import Array

DUAL_STEP, MIXING_STEP = 0.5, 0.55
"""The defaults of κ and w in `algorithms/pairs.py`."""
MOST_ANALYZED = 256
"""Up to this many agents, eigenvalues find the growth that is too slow for a simulation. Their cost is cubic."""
FRAGILE = 16
"""A dual step that must be this many times smaller than usual leaves the errors hardly damped."""
LONGEST = 10_000
"""The most rounds of a list that are simulated, and a tenth of that the most that are analyzed."""
GOLDEN = (math.sqrt(5) - 1) / 2
"""The fractional parts of its multiples are spread evenly, also in every n-th round."""


class Pairing:
    """The matchings of a graph, which are used in turn.

    The edges of a static graph are colored, and so are those of each round of a periodic one. An edge that has failed in a round
    is left out. The weights of the graph are not used.

    Listed rounds keep their schedule: round k uses one of its own matchings, and the next one in the next pass over the list.

    Attributes:
        period: The number of rounds after which the matchings repeat. It is 0 if they are random, or a list takes very long.
        slots: The number of matchings that recur. Partners remember the size of their differences for each.
    """

    def __init__(self, mixing: MixingMatrix):
        self._mixing = mixing
        self._agents = mixing.graph.n_agents
        if isinstance(mixing, Changing) and not isinstance(mixing, Active):
            rounds = [mixing.edges(k)[0] for k in range(mixing.period)]
        else:
            rounds = [mixing.graph.edges]
        colored = [color_edges(one) for one in rounds]
        self._matchings = [self._partners(edges) for one in colored for edges in one]
        self.slots = max(1, len(self._matchings))
        self.period = len(self._matchings)
        self._usual_cycle = len(self._matchings) or max(1, math.ceil(math.log2(self._agents)))
        self._simulated = max(1000, 150 * self.slots)
        self._listed: list[range] = []  # the slots of each listed round
        if isinstance(mixing, Listed):
            self._listed = [range(*ends) for ends in pairwise(accumulate(map(len, colored), initial=0))]
            counts = [len(slots) or 1 for slots in self._listed]
            period = len(counts) * math.lcm(*set(counts))
            self.period = period if period <= LONGEST / 10 else 0
            self._usual_cycle = sum(counts)
            self._simulated = min(max(1000, 150 * self._usual_cycle), LONGEST)

    @cached_property
    def cycle(self) -> int:
        """The rounds over which the dual step is spread.

        These are the rounds that an agent takes to meet its neighbors, or log₂ N for random matchings. Where agents sit out for
        long, as on a star or with failing edges, that step would be unstable, and the number is doubled until it is stable.
        """
        cycle = self._usual_cycle
        while self._diverges(DUAL_STEP / cycle) or self._grows_slowly(DUAL_STEP / cycle):
            cycle *= 2
        return cycle

    def warnings(self) -> list[str]:
        """Return a warning if the dual step is hardly stable, or was unstable on a graph that is too large to analyze."""
        reduction = self.cycle // self._usual_cycle
        if reduction < (FRAGILE if self._agents <= MOST_ANALYZED else 2):
            return []
        return [
            f"pairs converges slowly on {self._mixing.graph.name}, and can diverge: agents wait so long for a partner, as "
            f'around a hub or with failing links, that its dual step is divided by {reduction}. Use the graph "one-peer", '
            'or one with equal degrees such as "torus"'
        ]

    def slot(self, k: int) -> int:
        if not self._listed:
            return k % self.slots
        passes, position = divmod(k, len(self._listed))
        slots = self._listed[position] or range(1)
        first = int(position * GOLDEN % 1 * len(slots))  # A lasting contact gets its turn within one pass, too.
        return slots[(first + passes) % len(slots)]

    def partners(self, k: int) -> Array:
        """Return the partner of each agent in round k, shape (N,). An agent that sits out is its own partner."""
        mixing = self._mixing
        if self._listed and not self._listed[k % len(self._listed)]:
            return np.arange(self._agents)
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
        errors = np.zeros(self._simulated)
        for k in range(len(errors)):
            _model_round(x, dual, self.partners(k), gain)
            errors[k] = np.abs(dual).max()
            if errors[k] > 5:
                return True
        _, middle, last = np.array_split(errors, 3)
        return bool(last.max() > 1.1 * middle.max())

    def _grows_slowly(self, gain: float) -> bool:
        """Return whether one pass of the model of `_diverges` over the matchings has an eigenvalue outside the unit circle.

        It is computed only if an agent sits out in most rounds. Failures of edges are left out.
        """
        matchings = [self.partners(k) for k in range(self.period)] if self._listed else self._matchings
        meetings = np.zeros(self._agents)
        for partners in matchings:
            meetings += partners != np.arange(self._agents)
        if self._agents > MOST_ANALYZED or 2 * meetings.min() >= len(matchings):
            return False
        x, dual = np.vsplit(np.eye(2 * self._agents), 2)
        x -= x.mean(axis=0)
        dual -= dual.mean(axis=0)
        for partners in matchings:
            _model_round(x, dual, partners, gain)
        radius = np.abs(np.linalg.eigvals(np.vstack([x, dual]))).max()
        return bool(radius > 1 + 1e-5)  # A disconnected graph has the radius 1, up to rounding.

    def _partners(self, edges: Array) -> Array:
        partners = np.arange(self._agents)
        partners[edges[:, 0]] = edges[:, 1]
        partners[edges[:, 1]] = edges[:, 0]
        return partners


def _model_round(x: Array, dual: Array, partners: Array, gain: float) -> None:
    """Advance the errors of the parameters and the dual variables in place, for constant gradients."""
    x -= dual
    difference = x - x[partners]
    x -= MIXING_STEP * difference
    dual += gain * difference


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
