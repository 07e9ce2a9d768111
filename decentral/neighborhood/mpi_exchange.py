"""The exchanges of a neighborhood over MPI. Importing this module starts MPI.

In an exchange, each neighboring rank gets one message, which is sent by a persistent request:

    header (16 bytes) | rows of the first message that this rank needs | rows of the second | …

An agent's row is sent once, however many of its neighbors are on that rank. An arc's row goes to the rank of the agent at
its head. Both ranks know the layout, so no indices are sent. The receiver compares the header with its own, and raises
TransportError if the kind, compressor, width, variable or round differs.

The rows of a long message follow their header through the `Courier`, straight from the payload.
"""

import math
import struct
import time
import zlib
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from decentral.errors import TransportError
from decentral.neighborhood.exchange import Exchange, Messages
from decentral.neighborhood.layout import Peer
from decentral.neighborhood.neighborhood import Neighborhood
from decentral.neighborhood.traffic import HEADER
from decentral.state import Array
from decentral.transport import finalization, fragments
from decentral.transport.endpoint import Endpoint
from decentral.transport.mpi import MPI, in_flight, lost, raise_if_revoked

if TYPE_CHECKING:
    from decentral.compressors.base import Blocks

_HEADER = struct.Struct("<QQ")  # It holds a digest of the message forms, and the round.
assert _HEADER.size == HEADER
TAG = 1
LONG_ON_ONE_HOST = 1 << 20
"""From this many bytes on, a message within a host is long. For a shorter one, the background thread costs more than it saves."""
SLOWEST = 1e7
"""The timeout of a long message assumes at least this bandwidth, in bytes per second."""


class Transfer(Exchange):
    """The bytes that this rank exchanges with some others at one time. A subclass says what they hold.

    Each message has a persistent request. That of a long message carries only the header.

    Attributes:
        requests: The persistent requests.
        parcels: The rest of the long messages that are in flight.
        long_receives: The rank and the buffer for each part of the incoming long messages.
        uses_courier: Whether a message is long or goes to another host. Others need no thread, which would cost time.
    """

    def __init__(self, endpoint: Endpoint, hood: Neighborhood, ranks: list[int]):
        self.endpoint = endpoint
        self.hood = hood
        self.peers = len(ranks)
        self.requests: list[Any] = []
        self.parcels: list[fragments.Parcel] = []
        self.long_receives: list[tuple[int, Any]] = []
        self.uses_courier = self.endpoint.courier.sleeps or not self.endpoint.remote.isdisjoint(ranks)
        in_flight.add(self)

    def _is_long(self, rank: int, nbytes: int) -> bool:
        """Return whether a message with this payload to or from a rank is long, and note that it needs the courier."""
        limit = LONG_ON_ONE_HOST
        if rank in self.endpoint.remote:
            limit = fragments.FRAGMENT
        is_long = HEADER + nbytes > limit
        self.uses_courier |= is_long
        return is_long

    def _post(self, long_sends: list[tuple[int, Any]]) -> None:
        """Start the requests, and queue the long messages. `long_sends` is like `long_receives`."""
        finalization.refuse_if_finalized()
        MPI.Prequest.Startall(self.requests)
        if not self.uses_courier:
            return
        courier = self.endpoint.courier
        for queue, parts in ((courier.receive, self.long_receives), (courier.send, long_sends)):
            for rank, part in parts:
                self.parcels.append(queue(rank, part.reshape(-1), self.endpoint.is_fragmented(rank), self.peers))
        courier.follow(self.requests)
        if self.endpoint.has_device_buffers:
            courier.advance()  # MPI gets device memory while the device is idle.

    def _wait(self, k: int) -> None:
        """Wait until the messages of round k are complete. Raise TransportError if a header is unexpected."""
        hood, begun = self.hood, time.monotonic()
        self.endpoint.comm.watch.waiting = begun, k + hood.first, self
        try:
            if self.uses_courier:
                self.endpoint.courier.wait(requests=self.requests)
            else:
                MPI.Request.Waitall(self.requests)
            raise_if_revoked(self.endpoint.comm.comm)
            self._check_headers()  # The rest of an unexpected message may never come.
            if self.parcels:
                self.endpoint.courier.wait(parcels=self.parcels)
                self.parcels = []
                raise_if_revoked(self.endpoint.comm.comm)
        except MPI.Exception as error:
            if error.Get_error_class() not in (MPI.ERR_TRUNCATE, MPI.ERR_IN_STATUS) or lost(error):
                raise
            raise TransportError(
                f"rank {hood.rank} received a longer message than it expects, which is {self.what}"
            ) from None
        finally:
            self.endpoint.comm.watch.waiting = None  # The caller may catch an error and continue.
            hood.waited += time.monotonic() - begun

    def _check_headers(self) -> None:
        raise NotImplementedError

    def _incomplete(self) -> set[int]:
        """Return the ranks with which a long message is still in flight."""
        return {parcel.lane.rank for parcel in self.parcels if not parcel.is_complete}

    @property
    def slowest(self) -> float:
        """Return the seconds that sending takes at `SLOWEST` bytes per second. The watchdog adds them to its timeout."""
        return self.sent / SLOWEST

    def abandon(self) -> None:
        """Wait for all requests and ignore their errors, after ranks have died."""
        self.endpoint.courier.abandon()
        for request in self.requests:
            with suppress(MPI.Exception):
                request.Wait()

    def free(self) -> None:
        for request in self.requests:
            request.Free()
        in_flight.discard(self)


class ShortPart(NamedTuple):
    """Rows of one message that are copied into a send buffer, behind its header."""

    place: Any
    message: int
    rows: Any


class LongPart(NamedTuple):
    """Rows of one message that the courier sends to some ranks, straight from the payload."""

    ranks: list[int]
    message: int
    rows: Any


class ByMPI(Transfer):
    """A reusable exchange of messages with all neighboring ranks. Creating it is not collective.

    Attributes:
        round, header: Those of the exchange in progress.
        outgoing, incoming: The buffers of the requests. Each begins with a header.
        sent_headers, received_headers: The header of each of these buffers, in host memory.
        received: For each message, where its rows from each rank arrive, as `finish` returns them.
    """

    def __init__(self, endpoint: Endpoint, hood: Neighborhood, messages: Messages):
        Exchange.__init__(self, hood, messages)
        super().__init__(endpoint, hood, [peer.rank for peer in hood.peers])
        self.digest = zlib.crc32(repr((self.what, [m.round - messages[0].round for m in messages])).encode())
        self.round = -1
        self.header = b""
        self.outgoing: list[Any] = []
        self.incoming: list[Any] = []
        self.short_parts: list[ShortPart] = []
        self.long_parts: list[LongPart] = []
        self.received: list[Any] = [()] * len(messages)

        # Ranks that get the same rows in the same way share a send buffer.
        groups: dict[tuple[bytes, bool], list[Peer]] = {}
        for peer in hood.peers:
            self._prepare_receive(peer, messages)
            needed_rows = b"".join([peer.give[m.kind].tobytes() for m in messages])
            is_remote = peer.rank in self.endpoint.remote
            groups.setdefault((needed_rows, is_remote), []).append(peer)
        for peers in groups.values():
            self._prepare_sends(peers, messages)
        self.sent_headers = [self._header_on_host(buffer) for buffer in self.outgoing]
        self.received_headers = [self._header_on_host(buffer) for buffer in self.incoming]

    def _header_on_host(self, buffer: Any) -> memoryview:
        """Return a view of a buffer's header, or room for a copy of it if the buffer is on the device."""
        if self.endpoint.has_device_buffers:
            return memoryview(bytearray(HEADER))
        view: memoryview = buffer[:HEADER].data
        return view

    def _prepare_receive(self, peer: Peer, messages: Messages) -> None:
        hood = self.hood
        shapes = [(peer.get[m.kind], m.row_bytes) for m in messages]
        buffer, places = self._buffer(shapes)
        if self._is_long(peer.rank, sum(map(math.prod, shapes))):
            buffer = buffer[:HEADER]
            self.long_receives += [(peer.rank, place) for place in places]
        self.incoming.append(buffer)
        self.requests.append(self.endpoint.comm.Recv_init([buffer, MPI.BYTE], peer.rank, TAG))
        for i, (message, place) in enumerate(zip(messages, places, strict=True)):
            own_rows = hood.m
            if message.kind == "agents":
                own_rows = hood.n
            first_row = own_rows + sum(len(rows) for _, rows in self.received[i])
            self.received[i] += ((first_row, place),)

    def _prepare_sends(self, peers: list[Peer], messages: Messages) -> None:
        """Prepare the messages to ranks that get the same rows in the same way."""
        hood = self.hood
        needed = [peers[0].give[m.kind] for m in messages]
        shapes = [(len(rows), m.row_bytes) for rows, m in zip(needed, messages, strict=True)]
        indices = [contiguous(rows) for rows in needed]
        if self.endpoint.has_device_buffers:
            indices = [hood.give(rows) for rows in indices]
        nbytes = sum(map(math.prod, shapes))
        ranks = [peer.rank for peer in peers]
        if self._is_long(ranks[0], nbytes):
            buffer, _ = self._buffer([])
            self.long_parts += [LongPart(ranks, i, rows) for i, rows in enumerate(indices)]
            self.sent += len(ranks) * nbytes
        else:
            buffer, places = self._buffer(shapes)
            self.short_parts += [ShortPart(places[i], i, rows) for i, rows in enumerate(indices)]
        self.outgoing.append(buffer)
        self.requests += [self.endpoint.comm.Send_init([buffer, MPI.BYTE], rank, TAG) for rank in ranks]
        self.sent += len(ranks) * buffer.nbytes

    def _buffer(self, parts: list[tuple[int, int]]) -> tuple[Any, list[Any]]:
        """Allocate a buffer for a header and parts of shape (rows, row_bytes). Return it with a view of each part."""
        end, starts = HEADER, []
        for count, size in parts:
            aligned = math.gcd(size, 8) or 1  # The kernels need aligned numbers.
            starts.append(-(-end // aligned) * aligned)
            end = starts[-1] + count * size
        device = self.hood.device
        whole = np.empty(end, np.uint8) if device is None else device.buffer(end, self.endpoint.has_device_buffers)
        places = [
            whole[at : at + count * size].reshape(count, size) for at, (count, size) in zip(starts, parts, strict=True)
        ]
        return whole, places

    def start(self, messages: Messages) -> None:
        hood, payloads = self.hood, [m.payload for m in messages]
        if hood.device is not None and not self.endpoint.has_device_buffers:
            payloads = hood.fetch(*payloads)
        for place, i, rows in self.short_parts:
            place[...] = payloads[i][rows]
        long_sends = []
        for ranks, i, rows in self.long_parts:
            part = payloads[i][rows].reshape(-1)
            long_sends += [(rank, part) for rank in ranks]
        self.round = messages[0].round
        self.header = _HEADER.pack(self.digest, self.round)
        for header in self.sent_headers:
            header[:] = self.header
        if self.endpoint.has_device_buffers:
            for buffer in self.outgoing:
                buffer[:HEADER] = hood.give(np.frombuffer(self.header, np.uint8))
            hood.fetch()  # The device must finish writing before MPI reads.
        self._post(long_sends)

    def wait(self) -> None:
        self._wait(self.round)

    def finish(self, messages: Messages) -> list[Blocks]:
        """Wait for the neighbors' messages and return their rows. Raise TransportError if a header is unexpected."""
        hood = self.hood
        self._wait(self.round)
        if hood.device is None or self.endpoint.has_device_buffers:
            return self.received
        return [tuple([(at, hood.give(rows)) for at, rows in blocks]) for blocks in self.received]

    def _check_headers(self) -> None:
        hood = self.hood
        if self.endpoint.has_device_buffers:
            for header, fetched in zip(
                self.received_headers, hood.fetch(*[b[:HEADER] for b in self.incoming]), strict=True
            ):
                header[:] = fetched.data
        for header in self.received_headers:
            if header != self.header:
                raise self._mismatch()

    def _mismatch(self) -> TransportError:
        """Return the error for the first received message whose header is unexpected."""
        rank, header = next(
            (p.rank, f) for p, f in zip(self.hood.peers, self.received_headers, strict=True) if f != self.header
        )
        (digest, k), (_, own_round) = _HEADER.unpack(header), _HEADER.unpack(self.header)
        found = f"round {k} in place of round {own_round}: a rank is out of step"
        if digest != self.digest:
            found = f"another message than it expects, which is {self.what}"
        return TransportError(f"rank {self.hood.rank} received from rank {rank} {found}")

    def late(self) -> dict[int, str]:
        """Map each rank whose message has not arrived to its arcs as text, such as "3→0, 4→1", for the timeout error."""
        layout, found = self.hood.layout, {}
        graph, ids = layout.now.graph, self.hood.graph.ids
        incomplete = self._incomplete()
        for peer, header in zip(layout.peers, self.received_headers, strict=True):
            if header != self.header or peer.rank in incomplete:
                arcs = layout.arcs[peer.give["arcs"]]
                words = [f"{ids[graph.head[a]]}→{ids[graph.tail[a]]}" for a in arcs[:4]]
                if len(arcs) > 4:
                    words.append("…")
                found[peer.rank] = ", ".join(words)
        return found


class Swap(Transfer):
    """A single exchange in which this rank and some others know how many bytes they send each other. Creating it starts it.

    It is not reused, as the lengths vary.

    Args:
        parts: For each rank, the uint8 host vectors to send, in an order that both ranks know.
        arcs: For each rank, a description of an arc on which its bytes arrive, for error messages.
        k: The round.
        expected: The number of bytes that each rank sends. By default, it returns as many as it gets.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        hood: Neighborhood,
        parts: dict[int, list[Array]],
        arcs: dict[int, str],
        k: int,
        expected: dict[int, int] | None = None,
    ):
        super().__init__(endpoint, hood, list(parts))
        self.arcs, self.round = arcs, k
        self.what = "the bytes of partners"
        self.buffers: dict[int, tuple[Array, Array]] = {}  # Each rank has a send and a receive buffer.
        long_sends = []
        for rank, vectors in parts.items():
            lengths = [len(vector) for vector in vectors]
            sent = received = sum(lengths)
            if expected is not None:
                received = expected[rank]
                lengths = sorted([sent, received])  # Both ranks must have the same header.
            header = np.frombuffer(_HEADER.pack(zlib.crc32(repr(lengths).encode()), k), np.uint8)
            outgoing = np.concatenate((header, *vectors))
            incoming = np.zeros(HEADER + received, np.uint8)
            self.buffers[rank] = outgoing, incoming
            self.sent += outgoing.nbytes
            if self._is_long(rank, sent):
                long_sends.append((rank, outgoing[HEADER:]))
                outgoing = outgoing[:HEADER]
            if self._is_long(rank, received):
                self.long_receives.append((rank, incoming[HEADER:]))
                incoming = incoming[:HEADER]
            self.requests.append(self.endpoint.comm.Recv_init([incoming, MPI.BYTE], rank, TAG))
            self.requests.append(self.endpoint.comm.Send_init([outgoing, MPI.BYTE], rank, TAG))
        self.under_way = True
        self._post(long_sends)

    def result(self) -> dict[int, Array]:
        """Wait for and return the bytes received from each rank. Raise TransportError if their round or lengths are unexpected."""
        self._wait(self.round)
        self.free()
        return {rank: incoming[HEADER:] for rank, (_, incoming) in self.buffers.items()}

    def _unexpected(self) -> list[int]:
        """Return the ranks whose header is missing, or differs from the own one."""
        return [
            rank
            for rank, (outgoing, incoming) in self.buffers.items()
            if not np.array_equal(outgoing[:HEADER], incoming[:HEADER])
        ]

    def _check_headers(self) -> None:
        if wrong := self._unexpected():
            rank = min(wrong)
            _, k = _HEADER.unpack(self.buffers[rank][1][:HEADER].tobytes())
            raise TransportError(
                f"rank {self.hood.rank} received from rank {rank} another message than it expects, of round {k} in "
                f"round {self.round}: a rank is out of step"
            )

    def late(self) -> dict[int, str]:
        """Map each rank whose message is missing, or has an unexpected header, to its text in `arcs`."""
        return {rank: self.arcs[rank] for rank in [*self._unexpected(), *self._incomplete()]}


class SomeRows(Swap):
    """A single exchange of the rows that `senders` marks; see `Exchange`. Creating it starts it.

    Attributes:
        coming: For each rank and message, the position of that rank's first row, and the mask of those that it sends.
    """

    def __init__(self, endpoint: Endpoint, hood: Neighborhood, messages: Messages, senders: Sequence[Array]):
        payloads = [hood.take(m.payload) for m in messages]
        firsts = [len(payload) for payload in payloads]
        self.coming: dict[int, list[tuple[int, Array]]] = {}
        parts: dict[int, list[Array]] = {}
        expected: dict[int, int] = {}
        for peer in hood.peers:
            self.coming[peer.rank], outgoing, nbytes = [], [], 0
            for i, message in enumerate(messages):
                rows = peer.give[message.kind]
                outgoing.append(payloads[i][rows[senders[i][rows]]].reshape(-1))
                mask = senders[i][firsts[i] : firsts[i] + peer.get[message.kind]]
                self.coming[peer.rank].append((firsts[i], mask))
                nbytes += int(mask.sum()) * message.row_bytes
                firsts[i] += len(mask)
            if nbytes or any(map(len, outgoing)):
                parts[peer.rank], expected[peer.rank] = outgoing, nbytes
        arcs = dict.fromkeys(parts, "that are not silent")
        super().__init__(endpoint, hood, parts, arcs, messages[0].round, expected)

    def wait(self) -> None:
        self._wait(self.round)

    def finish(self, messages: Messages) -> list[Blocks]:
        """Return what `ByMPI.finish` does. The rows that were not sent must not be decoded."""
        arrived = self.result()
        received: list[Any] = [()] * len(messages)
        for rank, coming in self.coming.items():
            rest = arrived.get(rank, np.zeros(0, np.uint8))
            for i, (first, mask) in enumerate(coming):
                rows = np.zeros((len(mask), messages[i].row_bytes), np.uint8)
                part, rest = np.split(rest, [int(mask.sum()) * rows.shape[1]])
                rows[mask] = part.reshape(-1, rows.shape[1])
                received[i] += ((first, self.hood.give(rows)),)
        return received


def contiguous(rows: Array) -> Any:
    """Return row indices as a slice if they are consecutive, and otherwise unchanged."""
    return slice(int(rows[0]), int(rows[-1]) + 1) if len(rows) and (np.diff(rows) == 1).all() else rows
