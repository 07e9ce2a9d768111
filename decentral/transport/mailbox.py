"""This module sends self-describing messages between any two ranks without blocking.

A rank that hangs or dies delays only its own messages. There are two kinds: a *letter* is a byte buffer that the
receiver looks up by its topic, and a *note* is a small Python object. Each begins with a header, which tells the
receiver how large a buffer to allocate and whether fragments follow. The messages of one rank are delivered in order.
Only a limited number of fragments is posted to MPI at a time, and the background thread posts the rest.
"""

import threading
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from decentral.state import Array
from decentral.transport import serialization
from decentral.transport.fragments import POSTED, Lane, Parcel, split
from decentral.transport.mpi import MPI, SURVIVES, wants_fragments
from decentral.transport.progress import progress
from decentral.transport.tags import Tag

WINDOW = 128
"""At most this many sends, and as many receives, are posted for one rank at a time."""
Topic = tuple[Any, ...]


@dataclass
class Arrival:
    """An incoming message whose header has arrived. `payload` and `parcel` are None if the header is all of it."""

    subject: Any
    payload: Array | None = None
    parcel: Parcel | None = None

    @property
    def is_complete(self) -> bool:
        return self.parcel is None or self.parcel.is_complete


@dataclass
class Pending:
    """The unfinished messages to and from one rank. Each of `headers` is a request with its buffer."""

    sends: Lane
    receives: Lane
    headers: deque[tuple[Any, bytearray]] = field(default_factory=deque)
    arrivals: deque[Arrival] = field(default_factory=deque)


class Mailbox:
    """A mailbox sends and receives this rank's point-to-point messages without blocking.

    Args:
        comm: An MPI communicator.
        names: For each rank of `comm`, the world rank of its process, which is its rank in MPI_COMM_WORLD. It stays the same
            when ranks die and `comm` is renumbered. The argument `name` of every method is one of them.

    Attributes:
        received: The number of complete messages from each sender, by its world rank.
        dead: The world ranks of the processes that MPI has reported as dead.
    """

    def __init__(self, comm: Any, names: list[int]):
        self.comm = comm
        self.names = list(names)
        self.name = self.names[comm.rank]
        self.received = Counter[int]()
        self.dead: set[int] = set()
        self._ranks = {name: rank for rank, name in enumerate(self.names)}
        self._pending: dict[int, Pending] = {}
        self._letters: dict[tuple[int, Topic], Array] = {}
        self._notes: list[tuple[int, Any]] = []
        self._abandoned: list[Any] = []  # MPI may still use these buffers.
        self._background = False
        self._lock = threading.RLock()

    def send(self, name: int, topic: Topic, payload: Array) -> int:
        """Start sending an array to the process with world rank `name`, and return the number of bytes, with the header.

        The receiver gets the bytes by passing the same tuple `topic` to `take`. Do not change the array afterwards.
        """
        payload = np.ascontiguousarray(payload).reshape(-1).view(np.uint8)
        fragmented = wants_fragments()
        header = serialization.encode((topic, len(payload), fragmented))
        with self._lock:
            self._start(name, [header], Tag.MAIL_HEADER)
            self._start(name, split(payload, fragmented), Tag.MAIL_PAYLOAD)
        return len(header) + len(payload)

    def send_note(self, name: int, note: Any) -> int:
        """Start sending a small Python object to the process with world rank `name`, and return the number of bytes."""
        header = serialization.encode((note, None))
        with self._lock:
            self._start(name, [header], Tag.MAIL_HEADER)
        return len(header)

    def _start(self, name: int, parts: list[Array], tag: int) -> None:
        if name in self.dead:
            return
        lane = self._pending_with(name).sends
        lane.add(self.comm.Send_init, parts, tag)
        try:
            _set_window(lane, [pending.sends for pending in self._pending.values()])
            lane.post()
        except MPI.Exception as error:
            self._fail(name, error)
        if lane.waiting:
            progress.serve(self)

    def _pending_with(self, name: int) -> Pending:
        if name not in self._pending:
            self._pending[name] = Pending(Lane(self._ranks[name]), Lane(self._ranks[name]))
        return self._pending[name]

    def take(self, name: int, topic: Topic) -> Array | None:
        """Remove and return the bytes that the process with world rank `name` sent under `topic`, or None if not yet here."""
        return self._letters.pop((name, topic), None)

    def peek(self, name: int, topic: Topic) -> Array | None:
        """Return what `take` would, without removing it. A later letter with the same topic replaces it."""
        return self._letters.get((name, topic))

    def take_notes(self) -> list[tuple[int, Any]]:
        """Remove and return the Python objects that have arrived, as pairs (world rank of the sender, object)."""
        with self._lock:
            notes, self._notes = self._notes, []
        return notes

    def discard(self, unwanted: Callable[[Topic], bool]) -> None:
        with self._lock:
            self._letters = {key: letter for key, letter in self._letters.items() if not unwanted(key[1])}

    def is_sending(self, name: int) -> bool:
        with self._lock:
            return name in self._pending and bool(self._pending[name].sends.posted)

    def move_in_background(self, wanted: bool) -> None:
        """Choose whether the background thread calls `advance` even when no fragment waits to be posted."""
        self._background = wanted
        if wanted:
            progress.serve(self)

    def advance(self) -> bool:
        """Let MPI make progress, deliver complete messages, and return whether the background thread must call this again.

        It must while fragments wait to be posted, even if none has completed, and after `move_in_background(True)`.
        """
        with self._lock:
            if SURVIVES:
                self._note_deaths()
            self._probe()
            for name in list(self._pending):
                try:
                    self._complete(name)
                except MPI.Exception as error:
                    self._fail(name, error)
            has_unposted = any(pending.sends.waiting or pending.receives.waiting for pending in self._pending.values())
        if has_unposted:
            progress.serve(self)
        return has_unposted or self._background

    def _probe(self) -> None:
        """Start non-blocking receives for incoming headers.

        A blocking receive could hang on a long header whose sender is suspended.
        """
        status = MPI.Status()
        try:
            while (message := self.comm.Improbe(MPI.ANY_SOURCE, Tag.MAIL_HEADER, status)) is not None:
                header = bytearray(status.Get_count())
                self._pending_with(self.names[status.source]).headers.append((message.Irecv(header), header))
        except MPI.Exception:  # A rank has died. The next call records which.
            if not SURVIVES:
                raise

    def _expect(self, lane: Lane, subject: Any, size: int | None, fragmented: bool = False) -> Arrival:
        if size is None:
            return Arrival(subject)
        payload = np.empty(size, np.uint8)
        return Arrival(subject, payload, lane.add(self.comm.Recv_init, split(payload, fragmented), Tag.MAIL_PAYLOAD))

    def _complete(self, name: int) -> None:
        pending = self._pending[name]
        headers, arrivals = pending.headers, pending.arrivals
        while headers and headers[0][0].Test():
            arrivals.append(self._expect(pending.receives, *serialization.decode(headers.popleft()[1])))
        _advance(pending.receives, [other.receives for other in self._pending.values()])
        while arrivals and arrivals[0].is_complete:
            arrival = arrivals.popleft()
            self.received[name] += 1
            if arrival.payload is None:
                self._notes.append((name, arrival.subject))
            else:
                self._letters[name, arrival.subject] = arrival.payload
        if name in self.dead:
            pending.sends.waiting.clear()
        _advance(pending.sends, [other.sends for other in self._pending.values()])
        if not pending.sends.posted and not headers and not arrivals:
            del self._pending[name]

    def _note_deaths(self) -> None:
        with suppress(MPI.Exception):
            failed = self.comm.Get_failed()
            if failed.size:
                self.comm.Ack_failed()
                everyone = self.comm.Get_group()
                self.dead |= {self.names[rank] for rank in failed.Translate_ranks(None, everyone)}
                everyone.Free()
                failed.Free()

    def _fail(self, name: int, error: Exception) -> None:
        """Drop the messages to and from the dead process with world rank `name`. Without fault tolerance, raise `error`."""
        if not SURVIVES:
            raise error
        if not self.comm.Is_revoked():
            self.dead.add(name)
        self._abandoned.append(self._pending.pop(name, None))


def _set_window(lane: Lane, lanes: list[Lane]) -> None:
    """Let one of `lanes` use the requests that the others leave. It gets at least one, so a rank that hangs blocks no other."""
    others = sum(len(other.posted) for other in lanes if other is not lane)
    lane.window = max(1, min(WINDOW, POSTED - others))


def _advance(lane: Lane, lanes: list[Lane]) -> None:
    _set_window(lane, lanes)
    while lane.advance():
        pass
