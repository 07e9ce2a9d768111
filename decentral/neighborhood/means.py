"""The transfers of a mean over MPI ranks. The `Courier` moves them, so that they can run beside a gradient.

They are not MPI's nonblocking collectives. All ranks must start those in the same order, which a stage that the
background thread starts cannot promise.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import numpy as np

from decentral.neighborhood import overhead
from decentral.neighborhood.base import in_order
from decentral.neighborhood.collectives import as_bytes
from decentral.neighborhood.fragments import Parcel
from decentral.neighborhood.tags import Tag
from decentral.state import Array

MPINeighborhood = Any  # Its module imports this one.
STAGES = 2
"""A mean has at most this many stages, which share the requests that a courier may post."""
LONG_SHARE = 1 << 14
"""A sum between hosts is a `RankSum` if each rank then adds up a range of at least this many bytes."""
in_flight: set[AllToAll] = set()
"""The transfers that were not waited for. After a failure they stay here, because MPI may still write to their buffers."""


class AllToAll:
    """A transfer between all pairs of ranks. Creating one queues its messages, and is COLLECTIVE."""

    def __init__(self, hood: MPINeighborhood):
        self.hood = hood
        self._counts, self._agent_order = self._senders()
        # Each rank begins with another receiver.
        self._others = [(hood.rank + offset) % hood.ranks for offset in range(1, hood.ranks)]
        self._parcels: list[Parcel] = []
        self._is_queued = True  # whether `_parcels` has those of the last stage
        in_flight.add(self)

    def wait(self) -> None:
        """Wait until all messages of this rank have left and arrived."""
        with self.hood.comm.waiting():
            self.hood.courier.wait_until(lambda: self._is_queued)
            self.hood.courier.wait(parcels=self._parcels)
        in_flight.discard(self)

    def _senders(self) -> tuple[Array, Any]:
        """Return the number of rows of each rank, and the index that puts all rows in order."""
        counts, order = self.hood.clients()
        return counts, order

    def _count(self, sent_bytes: int) -> None:
        self.hood.sent += sent_bytes

    def _exchange_rows(self, outgoing: list[Array]) -> Array:
        """Send each rank its entry of `outgoing`, and return the array into which the rows of all ranks arrive."""
        own = outgoing[self.hood.rank]
        rows = np.empty((self._counts.sum(), own.shape[1]), own.dtype)
        incoming = np.split(rows, np.cumsum(self._counts)[:-1])
        incoming[self.hood.rank][...] = own
        for rank in self._others:
            self._receive(rank, incoming[rank], Tag.MEAN_ROWS)
            self._send(rank, outgoing[rank], Tag.MEAN_ROWS)
            self._count(outgoing[rank].nbytes)
        return rows

    def _receive(self, rank: int, buffer: Array, tag: Tag) -> None:
        fragmented = self.hood.is_fragmented(rank)
        peers = STAGES * len(self._others)
        self._parcels.append(self.hood.courier.receive(rank, as_bytes(buffer), fragmented, peers, tag))

    def _send(self, rank: int, values: Array, tag: Tag) -> None:
        fragmented = self.hood.is_fragmented(rank)
        peers = STAGES * len(self._others)
        self._parcels.append(self.hood.courier.send(rank, as_bytes(values), fragmented, peers, tag))


class AllGather(AllToAll):
    """Each rank receives the rows of all participating agents. `rows` is a host array with those of this rank."""

    def __init__(self, hood: MPINeighborhood, rows: Array):
        super().__init__(hood)
        self._rows = self._exchange_rows([rows] * hood.ranks)

    def batches(self, size: int) -> Iterator[Array]:
        """Wait for the rows, and yield `size` of them at a time, in agent order."""
        self.wait()
        order = np.arange(len(self._rows))[self._agent_order]
        for first in range(0, len(order), size):
            yield self.hood.give(self._rows[order[first : first + size]])


class ColumnSum(AllToAll):
    """Each rank receives a range of the columns of all rows, and sends their sum to all. `rows` is as in `AllGather`."""

    def __init__(self, hood: MPINeighborhood, rows: Array):
        super().__init__(hood)
        width = rows.shape[1]
        cuts = [rank * width // hood.ranks for rank in range(hood.ranks + 1)]
        ranges = [slice(first, end) for first, end in pairwise(cuts)]
        columns = self._exchange_rows([rows[:, of_rank] for of_rank in ranges])
        first_stage = list(self._parcels)

        self._total = np.empty((1, width), rows.dtype)
        for rank in self._others:
            self._receive(rank, self._total[:, ranges[rank]], Tag.MEAN_SUMS)
        own_sum = self._total[:, ranges[hood.rank]]
        self._count(own_sum.nbytes * len(self._others))
        self._is_queued = False
        hood.courier.after(first_stage, lambda: self._send_sum(columns, own_sum))

    def _send_sum(self, columns: Array, own_sum: Array) -> None:
        with np.errstate(over="ignore", invalid="ignore"):  # The method notices a sum that is not finite.
            own_sum[...] = in_order(columns[self._agent_order])
        for rank in self._others:
            self._send(rank, own_sum, Tag.MEAN_SUMS)
        self._is_queued = True

    def result(self) -> Array:
        """Wait for the sum of all rows, and return it with the shape (1, d)."""
        self.wait()
        total: Array = self.hood.give(self._total)
        return total


class RankSum(ColumnSum):
    """The sum of one host array from each rank, as for the mean model of an evaluation. It counts as overhead.

    Open MPI's own all-reduce may send whole arrays along a tree, which takes twice as long on narrow links.
    """

    def __init__(self, hood: MPINeighborhood, values: Array):
        super().__init__(hood, values.reshape(1, -1))
        self._shape = values.shape

    def _senders(self) -> tuple[Array, Any]:
        return np.ones(self.hood.ranks, np.int64), slice(None)

    def _count(self, sent_bytes: int) -> None:
        overhead.add(sent_bytes)

    def result(self) -> Array:
        self.wait()
        return self._total.reshape(self._shape)
