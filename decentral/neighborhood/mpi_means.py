"""The transfers of a mean over MPI ranks. The `Courier` moves them, so that they can run beside a gradient.

They are not MPI's nonblocking collectives. All ranks must start those in the same order, which a stage that the
background thread starts cannot promise.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.neighborhood.coded_mean import CodedMean, in_order, sum_by_columns
from decentral.neighborhood.mpi_exchange import contiguous
from decentral.neighborhood.neighborhood import Neighborhood
from decentral.state import Array
from decentral.transport import overhead
from decentral.transport.collectives import as_bytes
from decentral.transport.endpoint import Endpoint
from decentral.transport.fragments import Condition, Parcel
from decentral.transport.mpi import in_flight
from decentral.transport.tags import Tag

if TYPE_CHECKING:
    from decentral.kernels.devices import Device

STAGES = 2
"""A mean has at most this many stages, which share the requests that a courier may post."""


@dataclass(frozen=True)
class Senders:
    """Whose rows a transfer has.

    Attributes:
        members: The ranks that take part. A transfer numbers them from 0.
        counts: The number of rows of each.
        order: The index that sorts the rows of all ranks by agent.
        count_bytes: Is told of the bytes that this rank sends.
    """

    counts: Array
    order: Any
    members: Sequence[int]
    count_bytes: Callable[[int], None] = overhead.add


class AllToAll:
    """A transfer between all pairs of ranks. Creating one queues its messages, and is COLLECTIVE."""

    under_way = True  # It leaves `in_flight` when it is complete.
    rows_tag: int = Tag.MEAN_ROWS
    sums_tag: int = Tag.MEAN_SUMS
    _ready: Condition | None = None  # If set, this rank's rows exist only once it is complete.

    def __init__(self, endpoint: Endpoint, senders: Senders):
        self.endpoint = endpoint
        self._senders = senders
        self._own = senders.members.index(endpoint.rank)
        count = len(senders.members)
        self._others = [(self._own + offset) % count for offset in range(1, count)]  # Each begins with another.
        self._parcels: list[Parcel] = []
        self._is_queued = True  # whether `_parcels` has those of the last stage
        in_flight.add(self)

    def wait(self) -> None:
        """Wait until all messages of this rank have left and arrived."""
        with self.endpoint.comm.waiting():
            self.endpoint.courier.wait_until(lambda: self._is_queued)
            self.endpoint.courier.wait(parcels=self._parcels)
        in_flight.discard(self)

    def abandon(self) -> None:
        self.endpoint.courier.abandon()

    def _buffer(self, rows: int, columns: int, dtype: Any) -> Array:
        return np.empty((rows, columns), dtype)

    def _exchange_rows(self, outgoing: list[Array]) -> tuple[Array, Array]:
        """Send each rank its entry of `outgoing`. Return the array into which their rows arrive, and the place of this rank's."""
        counts = self._senders.counts
        own = outgoing[self._own]
        rows = self._buffer(counts.sum(), own.shape[1], own.dtype)
        incoming = np.split(rows, np.cumsum(counts)[:-1])
        send = partial(self.endpoint.courier.send, ready=self._ready)
        for rank in self._others:
            self._queue(self.endpoint.courier.receive, rank, incoming[rank], self.rows_tag)
            self._queue(send, rank, outgoing[rank], self.rows_tag)
            self._senders.count_bytes(outgoing[rank].nbytes)
        return rows, incoming[self._own]

    def _reduce_and_share(self, outgoing: list[Array], results: list[Array], reduce: Callable[[Array], Array]) -> None:
        """Exchange `outgoing`, `reduce` the rows that arrive, and fill `results` with the result of each rank."""
        rows, own_rows = self._exchange_rows(outgoing)
        first_stage: list[Condition] = list(self._parcels)
        if self._ready is None:
            own_rows[...] = outgoing[self._own]
        else:
            first_stage.append(self._ready)
        for rank in self._others:
            self._queue(self.endpoint.courier.receive, rank, results[rank], self.sums_tag)
        own = results[self._own]
        self._senders.count_bytes(own.nbytes * len(self._others))

        def second_stage() -> None:
            if self._ready is not None:
                own_rows[...] = outgoing[self._own]
            with np.errstate(over="ignore", invalid="ignore"):  # The method notices a sum that is not finite.
                own[...] = reduce(rows[self._senders.order])
            for rank in self._others:
                self._queue(self.endpoint.courier.send, rank, own, self.sums_tag)
            self._is_queued = True

        self._is_queued = False
        self.endpoint.courier.after(first_stage, second_stage)

    def _queue(self, operation: Callable[..., Parcel], member: int, values: Array, tag: int) -> None:
        rank = self._senders.members[member]
        peers = STAGES * len(self._others)
        self._parcels.append(operation(rank, as_bytes(values), self.endpoint.is_fragmented(rank), peers, tag))


class AllGather(AllToAll):
    """Each rank receives the rows of all senders. `rows` is a host array with those of this rank."""

    def __init__(self, endpoint: Endpoint, senders: Senders, rows: Array):
        super().__init__(endpoint, senders)
        self._rows, own_rows = self._exchange_rows([rows] * endpoint.ranks)
        own_rows[...] = rows

    def batches(self, size: int) -> Iterator[Array]:
        """Wait for the rows, and yield `size` of them at a time, in agent order."""
        self.wait()
        order = np.arange(len(self._rows))[self._senders.order]
        for first in range(0, len(order), size):
            yield self._rows[order[first : first + size]]


class ColumnSum(AllToAll):
    """Each rank receives a range of the columns of all rows, and sends their sum to all. `rows` is as in `AllGather`.

    Open MPI's own all-reduce may send whole arrays along a tree, which takes twice as long on narrow links.
    """

    def __init__(self, endpoint: Endpoint, senders: Senders, rows: Array, reduce: Callable[[Array], Array] = in_order):
        super().__init__(endpoint, senders)
        self._total = sum_by_columns(rows, len(senders.members), self._reduce_and_share, reduce)

    def result(self) -> Array:
        """Wait for the sum of all rows, and return it on the host, with the shape (1, d)."""
        self.wait()
        return self._total


def sum_of_ranks(endpoint: Endpoint, values: Array, members: Sequence[int]) -> Array:
    """Return the `ColumnSum` of one array from each of some ranks, all of which must call this."""
    senders = Senders(np.ones(len(members), np.int64), slice(None), members)
    return ColumnSum(endpoint, senders, values.reshape(1, -1)).result().reshape(values.shape)


def sum_by_hosts(comm: Any, hosts: list[list[int]], values: Array) -> Array:
    """Return the sum of one vector from each rank. Only the first of a host's ranks uses the network. This call is COLLECTIVE."""
    first, *others = next(ranks for ranks in hosts if comm.rank in ranks)
    received = np.empty_like(values)
    if comm.rank != first:
        comm.Send(values, first, Tag.LARGE_COLLECTIVE)
        comm.Recv(received, first, Tag.LARGE_COLLECTIVE)
        return received
    for rank in others:
        comm.Recv(received, rank, Tag.LARGE_COLLECTIVE)
        values = values + received
    firsts = [ranks[0] for ranks in hosts]
    total = sum_of_ranks(Endpoint(comm, set(firsts), wants_fragments=True), values, firsts)
    for rank in others:
        comm.Send(total, rank, Tag.LARGE_COLLECTIVE)
    return total


class ColumnMean(AllToAll):
    """Like `ColumnSum`, for a mean that is compressed in both directions. `payloads` has this rank's messages."""

    def __init__(self, endpoint: Endpoint, senders: Senders, payloads: Array, mean: CodedMean):
        super().__init__(endpoint, senders)
        self._mean = mean
        self._ranges = mean.ranges(endpoint.ranks)
        self._replies = [np.empty((1, mean.reply_bytes(columns)), np.uint8) for columns in self._ranges]
        own_columns = self._ranges[endpoint.rank]
        outgoing = [mean.part(payloads, columns) for columns in self._ranges]
        self._reduce_and_share(outgoing, self._replies, lambda parts: mean.reply(parts, own_columns))

    def result(self, give: Callable[[Array], Array] = np.asarray) -> Array:
        """Wait for the mean, and return it with the shape (1, d). `give` copies it to a device, while it is compressed."""
        self.wait()
        pieces = []
        for reply, columns in zip(self._replies, self._ranges, strict=True):
            if reply.size:
                pieces.append(self._mean.decoded(give(reply), columns))
        return np.concatenate(pieces, axis=1)


class RangesOfAgents(AllToAll):
    """The transfer of `Neighborhood.start_by_ranges`. `messages` has the shape (n, ranges, bytes), and is on the host.

    If the results go to a `device`, they arrive in pinned memory. With one agent on each rank, `messages` may be
    read only once it is `ready`.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        hood: Neighborhood,
        senders: Senders,
        messages: Array,
        reduce: Callable[[Array], Array],
        device: Device | None = None,
        ready: Condition | None = None,
    ):
        super().__init__(endpoint, senders)
        self._ready = ready
        self._hood = hood
        self._device = device
        self.rows_tag = Tag.FIRST_OF_RANGES + 2 * (endpoint.serial % 500)
        self.sums_tag = self.rows_tag + 1
        agents, ranges, size = messages.shape
        by_rank = [np.flatnonzero(hood.placement[:ranges] == rank) for rank in range(endpoint.ranks)]
        self._order = contiguous(np.argsort(np.concatenate(by_rank)))
        self._replies = self._buffer(ranges, size, np.uint8)

        def reply(rows: Array) -> Array:
            if not rows.size:
                return np.empty((0, size), np.uint8)
            return reduce(rows.reshape(len(rows), -1, size))

        outgoing = [messages[:, contiguous(own)].reshape(agents, -1) for own in by_rank]
        ends = np.cumsum([len(own) for own in by_rank])
        self._reduce_and_share(outgoing, np.split(self._replies, ends[:-1]), reply)

    def _buffer(self, rows: int, columns: int, dtype: Any) -> Array:
        if self._device is None:
            return super()._buffer(rows, columns, dtype)
        nbytes = int(rows * columns * np.dtype(dtype).itemsize)
        return self._device.buffer(nbytes, here=False).view(dtype).reshape(rows, columns)

    def result(self) -> Array:
        begun = time.monotonic()
        self.wait()
        self._hood.waited += time.monotonic() - begun
        return self._replies[self._order]  # type: ignore[no-any-return]
