"""Time-varying graph families; see `decentral.graph.time_varying`. Each `Graph` holds the union of the edges of all rounds."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, combinations, pairwise, zip_longest

import numpy as np

from decentral.errors import GraphError
from decentral.graph import Graph
from decentral.graph.time_varying import Active, Listed, Matchings, Repeated
from decentral.graph.weights import metropolis
from decentral.state import Array

from . import fixed

Rounds = list[list[tuple[int, int, float]]]
"""For each round its edges {i, j} with their weights w_ij."""


def one_peer_exponential(agents: int) -> Graph:
    """Pairs at distance 1, 2, 4, 8, … average in turn, so all agents agree after log2 N rounds.

    Ying et al. Exponential graph is provably efficient for decentralized deep training. NeurIPS 2021. In the paper an agent sends to
    the agent 2^k ahead and receives from the agent 2^k behind. Here both are the same partner, so that W_k is symmetric.
    """
    fixed.sizes("one-peer-exponential", agents, "2^k (base-2 has any number)", lambda n: n & (n - 1) == 0)
    return repeated(agents, _groups(range(agents), 2))


def one_peer(agents: int) -> Graph:
    """Any number of agents average in pairs, at distances that double each round. If N is odd, one agent sits out.

    For N = 2^k this is one-peer-exponential. Otherwise agent i meets (2^(k+1) − 1 − i) mod N in round k. For an even N these are
    the ⌊log2 N⌋ rounds of the Knödel graph; a further one might repeat an earlier one. An odd N has ⌈log2 N⌉ rounds.
    """
    if agents & (agents - 1) == 0:
        return repeated(agents, _groups(range(agents), 2))
    rounds: Rounds = []
    period = agents.bit_length() if agents % 2 else agents.bit_length() - 1
    for k in range(period):
        partners = [(2 ** (k + 1) - 1 - i) % agents for i in range(agents)]
        rounds.append([(i, j, 0.5) for i, j in enumerate(partners) if i < j])
    return repeated(agents, rounds)


def base_2(agents: int) -> Graph:
    """Any number of agents agree after at most 2 log2 N + 2 rounds, and each sends to one other in a round."""
    return _base(agents, 2)


def base_3(agents: int) -> Graph:
    """Any number of agents agree after at most 2 log3 N + 2 rounds, and each sends to up to two others in a round."""
    return _base(agents, 3)


def base_5(agents: int) -> Graph:
    """Any number of agents agree after at most 2 log5 N + 2 rounds, and each sends to up to four others in a round."""
    return _base(agents, 5)


def base_family(base: int) -> Callable[[int], Graph]:
    """Return the family "base-b" for b = `base`. From b = N on, its graph is the complete one."""
    return lambda agents: _base(agents, min(base, max(agents, 2)))


def matchings(agents: int, seed: int = 0) -> Graph:
    """In each round the agents average in pairs, which form a new random matching."""
    graph = fixed.complete.graph(agents)
    graph.changes = partial(Matchings, seed=seed)
    return graph


def activated(graph: Graph, p: float, seed: int) -> Graph:
    """Make each edge of `graph` active in a round with probability p, and return the same graph."""
    if graph.changes is not None:
        raise GraphError(f'topology "{graph.name}" already changes from round to round: leave out active = {p}')
    if not (isinstance(p, int | float) and 0 < p <= 1):
        raise GraphError(f'topology "{graph.name}": active = {p!r}; allowed: a probability above 0, up to 1')
    graph.name += f"{',' if ':' in graph.name else ':'}active={p:g}"
    graph.changes = partial(Active, p=p, seed=seed)
    return graph


@dataclass(frozen=True)
class Timing:
    """When the links of a list of rounds exist.

    Attributes:
        period: The number of rounds, including empty ones.
        pairs: The ends of each link, shape (E, 2).
        rounds, weights: The round of each link, and its weight w_ij. NaN stands for the Metropolis weight in that round.
    """

    period: int
    pairs: Array
    rounds: Array
    weights: Array

    def only(self, links: Array) -> Timing:
        return Timing(self.period, self.pairs[links], self.rounds[links], self.weights[links])

    def merged(self) -> Timing:
        """Return each edge of a round once, without self-loops. Within a round, the edges keep their order."""
        low, high = np.sort(self.pairs).T
        size = high.max(initial=0) + 1
        _, first, edge = np.unique((self.rounds * size + low) * size + high, return_index=True, return_inverse=True)
        differs = ~np.isclose(self.weights, self.weights[first[edge]], equal_nan=True)
        if differs.any():
            raise GraphError(f"round {self.rounds[differs.argmax()]} has an edge with two weights: give it one")
        first = np.sort(first[low[first] != high[first]])
        return self.only(first[np.argsort(self.rounds[first], kind="stable")])

    def totals(self, values: Array) -> Array:
        """Given a number for each link, return for both its ends the sum over their links in that round, shape (E, 2)."""
        slots = self.rounds[:, None] * (self.pairs.max(initial=0) + 1) + self.pairs
        _, slot = np.unique(slots, return_inverse=True)
        return np.bincount(slot.ravel(), np.repeat(values, 2))[slot]

    def can_mix(self) -> bool:
        """Whether the matrices of all rounds have no negative entry."""
        return bool((self.weights >= 0).all() and (self.totals(self.weights) <= 1 + 1e-9).all())


def listed(graph: Graph, timing: Timing) -> None:
    """Make `graph` cycle through the rounds of a merged `timing`, whose pairs are its agents.

    A round's matrix may have negative entries, as MATCHA's do, if the rounds together lead to consensus.
    """
    is_default = np.isnan(timing.weights)
    degrees = timing.totals(np.ones(len(timing.pairs)))
    weights = np.where(is_default, 1 / (1 + degrees.max(axis=1)), timing.weights)
    starts = np.searchsorted(timing.rounds, np.arange(timing.period + 1)).tolist()
    given = [(timing.pairs[start:end], weights[start:end]) for start, end in pairwise(starts)]
    graph.changes = partial(Listed, given=given, name="its own" if is_default.all() else "given")
    if is_default.all() or replace(timing, weights=weights).can_mix():
        return
    with np.errstate(all="ignore"):
        if not Listed(metropolis(graph), given).leads_to_consensus():
            raise GraphError(
                "the weights of these rounds do not lead to consensus: give positive weights whose sum at each agent "
                "is below 1 in each round"
            )


def repeated(agents: int, rounds: Rounds) -> Graph:
    """Return the time-varying graph that cycles through `rounds`."""
    graph = fixed.graph_of(agents, ((i, j) for i, j, _ in chain(*rounds)))
    given = [
        (np.array([edge[:2] for edge in one], np.int64).reshape(-1, 2), np.array([edge[2] for edge in one]))
        for one in rounds or [[]]
    ]
    graph.changes = partial(Repeated, given=given)
    return graph


def _base(agents: int, base: int) -> Graph:
    """The Base-(k+1) graph, base = k + 1.

    Takezawa et al. Beyond exponential graph: communication-efficient topologies for decentralized learning via finite-time convergence.
    NeurIPS 2023, algorithms 1 to 3. In the paper, agents without a partner in a round may pair up. Here they stay idle.
    """
    whole, size = _any_number(range(agents), base), agents
    for factor in range(2, base + 1):
        while size % factor == 0:
            size //= factor
    within = [_any_number(range(i, i + size), base) for i in range(0, agents, size)]
    between = [_groups(range(i, agents, size), base) for i in range(size)]
    split = _in_parallel(within) + _in_parallel(between)
    return repeated(agents, whole if len(whole) < len(split) else split)


def _groups(agents: Sequence[int], base: int) -> Rounds:
    """Return rounds in which groups of up to `base` agents average, until all agents agree.

    The number of agents must have no prime factor above `base`.
    """
    rounds: Rounds = []
    stride, left = 1, len(agents)
    for factor in range(base, 1, -1):
        while left % factor == 0:
            first = (i for i in range(len(agents)) if i // stride % factor == 0)
            groups = ([agents[i + stride * m] for m in range(factor)] for i in first)
            rounds.append([(i, j, 1 / factor) for group in groups for i, j in combinations(group, 2)])
            stride, left = stride * factor, left // factor
    return rounds


def _any_number(agents: Sequence[int], base: int) -> Rounds:
    """Return rounds after which any number of agents agree.

    Each nonzero digit a, at position p, of that number in base `base` defines a part with a blocks of base^p agents.
    First each part averages internally. Then, from the largest part on, each agent of the later parts exchanges with one
    agent in each block of this part. The weights make each block's mean the global mean, and the block then averages again.
    """
    rest, power, parts = len(agents), 1, []
    while power * base <= rest:
        power *= base
    while rest:
        if rest >= power:
            parts.append((agents[len(agents) - rest :][: rest // power * power], power))
            rest %= power
        power //= base
    agree = _in_parallel([_groups(part, base) for part, _ in parts])
    after: list[Rounds] = []
    for turn, (part, size) in enumerate(parts[:-1]):
        later = agents[agents.index(part[-1]) + 1 :]
        blocks = [part[i : i + size] for i in range(0, len(part), size)]
        weight = len(part) / (len(part) + len(later)) / len(blocks)
        meet = [(i, j, weight) for block in blocks for i, j in zip(block, later, strict=False)]
        after.append([[]] * turn + [meet] + _in_parallel([_groups(block, base) for block in blocks]))
    return agree + _in_parallel(after)


def _in_parallel(parts: Iterable[Rounds]) -> Rounds:
    """Merge the schedules of disjoint parts, so that their k-th rounds take place together."""
    return [list(chain(*rounds)) for rounds in zip_longest(*parts, fillvalue=[])]
