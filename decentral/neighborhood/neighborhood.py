"""This module defines the graph and communication operations in which every algorithm is written.

    agents (rows)             arcs (rows), sorted by (tail, head)
    x: (n, d)                 z: (m, d)                z[a] is z_ij  where arc a = i→j and i is mine
      x_0                       z_01   z_02
      x_1        spread →       z_10   z_13            spread(x)[i→j]    = x_i     copy to my arcs
      …          ← total        z_20   …               total(z)[i]       = Σ_j z_ij over my neighbors
                                                       exchange(z)[i→j]  = z_ji    what j sent me, in its place
                                                       heads(x)[i→j]     = x_j     a known row, seen on each arc

    swap(partners, bytes) gives each agent the bytes of its partner, for methods that exchange in pairs.
    mean(q) = (1/N) Σ_i q_i, (1, d), is the same on all processes. It needs no edges: federated methods use it alone.

The *known rows* of a process are those of its n local agents, followed by those of the g halo agents, which are their
neighbors on other ranks (g = 0 without MPI). Exchanging an agent message returns known rows. So a replica of the
neighbors' values is an array of known rows, from which the disagreement Σ_j w_ij (x_i − x_j) can be computed.

`Neighborhood` is what a method sees. It is assembled from classes with one job each, in the modules `layout`, `turns`,
`local`, `encoding`, `traffic`, `exchange` and `means`. Each builds on earlier ones of this list.
"""

import hashlib
from collections.abc import Iterator
from typing import Any

import numpy as np

from decentral.compressors.base import PIECE
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix
from decentral.neighborhood.coded_mean import CodedMean, rounded_mean
from decentral.neighborhood.encoding import IDENTITY
from decentral.neighborhood.exchange import Exchanges
from decentral.neighborhood.means import Means
from decentral.state import Agents, Array, Known


class Neighborhood(Exchanges, Means):
    """A neighborhood holds the agents of one rank, and the operations by which they communicate with their neighbors.

    The rank holds n *local* agents, and the m arcs (directed edges) that leave them. Their g neighbors on other ranks
    are the *halo* agents. An array of *known rows* has shape (n + g, d), with the local agents first.

    On a time-varying graph, the operations use the edges of the round that was last selected with `turn`. Subclasses
    move messages between ranks.

    Args:
        graph: The whole graph, with N agents.
        mixing: Its mixing matrix.
        seed: The seed of the compressors' random numbers.
        dtype: The floating-point type of the rows.
        placement: The rank of each agent, shape (N,). By default all agents are in this process.
        rank: The rank of this process.

    Attributes:
        agents: The numbers of the local agents in the whole graph, shape (n,).
        seed: The seed of the run, the same on all ranks.
        every: The period of each agent: agent i takes part in the rounds that are multiples of `every[i]`, which lets
            stragglers skip rounds. If it is None, all agents take part in all rounds.
        device: The device that holds the rows and the layout's arrays, or None for the CPU.
        wire_bytes: The bytes that the local agents have sent, with one header per arc and exchange. A `mean`
            counts their traffic to and from a server.
        down_bytes: The part of `wire_bytes` that a server would have sent.
        ideal_bits: The same traffic as `wire_bytes` in bits, without headers and padding, as papers count it.
        vectors: The number of vectors that an agent has exchanged with each neighbor. It is the same on all
            ranks.
        begun: The number of exchanges that were started.
        sent: The bytes that this process has actually sent to other processes.
        waited: The seconds that this process has waited for messages.
    """

    transport = "none"
    """A description for the user of how messages are transported."""

    def __init__(
        self,
        graph: Graph,
        mixing: MixingMatrix,
        seed: int = 0,
        dtype: Any = np.float64,
        placement: Array | None = None,
        rank: int = 0,
    ):
        if placement is None:
            placement = np.zeros(graph.n_agents, np.int64)
        self.waited = 0.0
        self.count_from()
        super().__init__(graph, mixing, seed, dtype, placement, rank)

    def starting_points(self, x: Agents) -> Known:
        """Return the starting points of the local agents and their neighbors. This call is COLLECTIVE over all ranks.

        Call it in `init` to start the references of a method that compresses differences. From references of zero, the
        first message would hold the whole model, and its compression error would enter the iterates.

        A start that all agents share costs no traffic. Otherwise the agents exchange their points once, uncompressed.
        That exchange is counted, and a simulated unreliable network does not lose it.

        Args:
            x: The starting points of the local agents, shape (n, d).

        Returns:
            A new array with a row for each local agent, and then one for each neighbor on another rank. If edges
                fail or change, a method with `Algorithm.edgewise` gets a reference for each arc instead.
        """
        points = self._zeros_known(x)
        if self._is_common(x):
            points[...] = x[:1]
            return self._as_references(points)  # type: ignore[no-any-return]
        self.sending = self.m  # Sleeping agents send too. The next `turn` resets this.
        self.sending_arcs = None
        self.exchange(self.to_neighbors(IDENTITY, x, 0), onto=points)
        self.forget()  # The buffers of an uncompressed message are large.
        return self._as_references(points)  # type: ignore[no-any-return]

    def _is_common(self, x: Agents) -> bool:
        """Return whether all agents of all ranks have the same row of x. This call is COLLECTIVE."""
        if self.ranks == 1 and not isinstance(x, np.ndarray):
            return bool(self.take((x == x[:1]).all()))
        rows_differ = False
        content = hashlib.sha256()
        for at in range(0, x.shape[1], PIECE):
            rows = self.take(x[:, at : at + PIECE])
            if (rows[1:] != rows[:1]).any():
                rows_differ = True
                break
            if self.ranks > 1:
                content.update((rows[0] + 0.0).data)  # The sum turns −0 into 0.
        if self.ranks == 1:
            return not rows_differ
        digest = int.from_bytes(content.digest()[:7])
        any_differ, largest, minus_smallest = self.max(np.array([rows_differ, digest, -digest], np.int64))
        return not any_differ and largest == -minus_smallest

    # --- for metrics and set-up: not counted, not for algorithms ---

    def sum(self, values: Array) -> Array:
        """Return the sum of `values` over all ranks. It is not counted as traffic. This call is COLLECTIVE."""
        return values

    def max(self, values: Array) -> Array:
        """Return the elementwise maximum of `values` over all ranks.

        It is not counted as traffic. This call is COLLECTIVE.
        """
        return values

    def exact_mean(self, rows: Agents) -> Array:
        """Return the mean (1, d) of the rows of all agents, with the same bits on any number of ranks.

        Rows on a device stay there in a run without MPI. It is not counted as traffic. This call is COLLECTIVE.
        """
        return rounded_mean(rows)

    def coded_mean(self, payloads: Array, mean: CodedMean) -> Array:
        """Like `exact_mean`, for compressed rows. The result is on their device. This call is COLLECTIVE."""
        columns = slice(0, mean.d)
        return mean.decoded(mean.reply(payloads, columns), columns)

    def meet(self, steps: int, why: str) -> Iterator[None]:
        """Wait at a barrier that the ranks may reach after different numbers of training steps. This call is COLLECTIVE.

        Iterate over the result, and make one more step, with its exchange, in each iteration. It yields while a neighbor
        is still training, or another rank has arrived with more steps, and ends when all ranks have made equally many.

        Args:
            steps: The number of steps that this rank has made.
            why: The purpose of the barrier, for error messages.

        Raises:
            TransportError: If the ranks give different purposes.
        """
        return iter(())

    def collect(self, kind: str, rows: Array, sizes: Array | None = None) -> Array | None:
        """Gather the rows of all ranks on rank 0, in global order. This call is COLLECTIVE.

        Args:
            kind: What the rows belong to: "agents", "known" (halo rows are dropped), "arcs" or "samples".
            rows: The rows of this rank.
            sizes: For "samples", the number of samples of each local agent, shape (n,).

        Returns:
            All rows on rank 0, and None on the other ranks.
        """
        return self.take(rows)

    def close(self) -> None:
        """Release the buffers and the communicator of the transport. This call is COLLECTIVE."""


class InProcess(Neighborhood):
    """A neighborhood with all agents in one process. Its results equal those on any number of ranks, bit for bit."""

    keeps = 1 << 18  # A step size search repeats the same rounds many times.
