"""The part of the graph that one rank holds in one round."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec import Struct

from decentral.neighborhood.unreliable import arcs_in
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.graph.weights import MixingMatrix


class Peer(Struct, eq=False):
    """Another rank that owns neighbors of local agents, and the rows that are exchanged with it.

    `give` and `get` have an entry for each kind of message: "agents" (one row per agent) and "arcs" (one row per directed edge).

    Attributes:
        rank: The number of that rank.
        give: The indices of the local rows that are sent to it.
        get: The number of rows that are received from it.
    """

    rank: int
    give: dict[str, Array]
    get: dict[str, int]


class Layout:
    """A layout is the part of the graph that one rank holds in one round.

    It has n local agents, the m arcs (directed edges) that leave them, and their g neighbors on other ranks, the halo
    agents.

    Attributes:
        agents: The global ids of the local agents, shape (n,).
        known: The global ids of the local agents and then of the halo agents, shape (n + g,).
        arcs: The global ids of the arcs that leave local agents, shape (m,).
        heard: The global ids of the local arcs, and then of the arcs that lead from halo agents to local agents.
        tail: For each local arc i→j, the position of i in `agents`, shape (m,).
        head: For each local arc i→j, the position of j in `known`, shape (m,).
        reverse: The position in `heard` of each arc's opposite arc, shape (m,).
        ptr: Offsets such that the arcs of local row r are `ptr[r] : ptr[r + 1]`, shape (n + 1,).
        degree: The number of neighbors of each local agent, shape (n, 1).
        weights: The mixing weight w_ij of each arc, shape (m,).
        masses: The mass of each local agent, shape (n, 1), or None if the mixing matrix is symmetric.
        now: The mixing matrix of the round.
        peers: The other ranks that own neighbors.
        sending: The number of messages that the local agents send in an exchange, including lost ones.
        sending_arcs: Their arcs in the whole graph, or None if these are the arcs of the layout.
        asleep: A mask of the local agents that skip the round, shape (n,), or None if none does.
        idle: With `Turns.keeps_replicas`, masks of the "known" rows and the "arcs" that resting agents leave unchanged.
        failed: Two index arrays of local arcs i→j: those whose message does not reach j, and those on which none arrives
            from j. It is None unless the layout keeps failed arcs (`Neighborhood.asynchronous`).
        slots: With `Turns.by_edge`, the row that each local arc has in the state, shape (m,). It is None outside a round.
        heard_slots: The same for the arcs of `heard`.
    """

    def __init__(self, now: MixingMatrix, placement: Array, rank: int, dtype: Any, give: Callable[[Array], Any]):
        graph, self.now = now.graph, now
        self.agents = np.flatnonzero(placement == rank)
        self.peers: list[Peer] = []
        if len(self.agents) == graph.n_agents:  # A changing graph has a new layout in each round.
            counts, ptr, tail, head, reverse = graph.degree, graph.ptr, graph.tail, graph.head.copy(), graph.reverse
            self.known = self.agents
            self.arcs = self.heard = np.arange(graph.n_arcs)
        else:
            counts = graph.degree[self.agents]
            ptr = np.concatenate(([0], np.cumsum(counts)))
            self.arcs = np.arange(ptr[-1]) + np.repeat(graph.ptr[self.agents] - ptr[:-1], counts)
            tail = np.repeat(np.arange(len(self.agents)), counts)
            self.known, head = _available_rows(self.agents, graph.head[self.arcs], placement)
            self.heard, reverse = _available_rows(self.arcs, graph.reverse[self.arcs], placement[graph.tail])
            self.peers = _peers(rank, tail, placement[graph.head[self.arcs]], placement[self.known])
        self.n, self.m = len(self.agents), len(self.arcs)
        self.g = len(self.known) - self.n
        self.sending = self.m
        self.sending_arcs: Array | None = None
        self.asleep: Array | None = None
        self.idle: dict[str, Array] = {}
        self.failed: tuple[Array, Array] | None = None
        self.ptr, self.tail, self.head, self.reverse = give(ptr), give(tail), give(head), give(reverse)
        self.degree, self.weights = give(counts.astype(dtype)[:, None]), give(now.weights[self.arcs].astype(dtype))
        self.masses: Array | None = None
        if now.masses is not None:
            self.masses = give(now.masses[self.agents, None].astype(dtype))
        self.slots: Array | None = None
        self.heard_slots: Array | None = None
        # These ids select the random streams of the compressors.
        self._ids = {"agents": give(self.agents), "arcs": give(self.arcs), "nobody": give(np.array([graph.n_agents]))}
        self._exchanges: dict[Any, Any] = {}  # It has an `Exchange` for each form of messages.

    def place_within(self, whole: Layout, give: Callable[[Array], Any]) -> None:
        """Set `slots` and `heard_slots`, given the layout of all edges that ever occur."""
        graph = self.now.graph
        numbers = arcs_in(graph, whole.now.graph)[self.arcs]
        self._ids["arcs"] = give(numbers)
        self.slots = self.heard_slots = self._ids["arcs"]
        if whole.n < graph.n_agents:
            slots = self.slots = give(np.searchsorted(whole.arcs, numbers))
            self.heard_slots = np.empty_like(slots, shape=len(self.heard))
            self.heard_slots[: self.m] = slots
            self.heard_slots[self.reverse] = whole.reverse[slots]


def _peers(rank: int, tail: Array, to: Array, owners: Array) -> list[Peer]:
    """Return the other ranks, given each local arc's row and its neighbor's rank, and the rank of each known row."""
    peers = []
    for other in np.flatnonzero(np.bincount(to)).tolist():
        if other != rank:
            arcs = np.flatnonzero(to == other)
            rows = np.flatnonzero(np.bincount(tail[arcs]))
            incoming = int(np.count_nonzero(owners == other))
            peers.append(Peer(other, {"agents": rows, "arcs": arcs}, {"agents": incoming, "arcs": len(arcs)}))
    return peers


def _available_rows(own: Array, needed: Array, ranks: Array) -> tuple[Array, Array]:
    """Return the ids of the rows that are available after an exchange, and the positions of `needed` among them.

    `own` and `needed` are global ids of agents or arcs, and `ranks` gives the owner of every id. The ids in `own` come
    first. The other needed ids follow in the order of their ranks.
    """
    coming = np.zeros(len(ranks), bool)
    coming[needed], coming[own] = True, False
    others = np.flatnonzero(coming)
    ids = np.concatenate((own, others[np.argsort(ranks[others], kind="stable")]))
    places = np.empty(len(ranks), np.int64)
    places[ids] = np.arange(len(ids))
    return ids, places[needed]
