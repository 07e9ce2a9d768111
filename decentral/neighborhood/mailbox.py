"""This module sends self-describing messages between any two ranks without blocking.

A rank that hangs or dies delays only its own messages. There are two kinds: a *letter* is a byte buffer that the
receiver looks up by its topic, and a *note* is a small Python object. Each begins with a header, which tells the
receiver how large a buffer to allocate and whether fragments follow. The messages of one rank are delivered in order.
Only a limited number of fragments is posted to MPI at a time, and the background thread posts the rest.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.neighborhood import serialization
from decentral.neighborhood.fragments import POSTED, split
from decentral.neighborhood.mpi import MPI, SURVIVES, wants_fragments
from decentral.neighborhood.progress import progress
from decentral.neighborhood.tags import Tag
from decentral.state import Array

WINDOW = 128
"""At most this many sends, and as many receives, are posted for one rank at a time."""
Topic = tuple[Any, ...]


@dataclass
class Arrival:
    """An incoming message whose header has arrived.

    `missing` counts its outstanding fragments, and `payload` is None if the header is the whole message.
    """

    subject: Any
    payload: Array | None = None
    missing: int = 0


def _may_post(posted: dict[int, deque[Any]], name: int) -> bool:
    """Return whether the limits allow another MPI request for the rank `name`, given the pending ones of each rank.

    A rank without pending requests is always allowed one, so that a rank that hangs blocks no other.
    """
    own = len(posted[name])
    return own == 0 or (own < WINDOW and sum(map(len, posted.values())) < POSTED)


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
        self._to_send: dict[int, deque[tuple[Array, int]]] = {}  # These parts and tags are not posted yet.
        self._to_receive: dict[int, deque[tuple[Array, Arrival]]] = {}
        self._receives: dict[int, deque[tuple[Any, Arrival]]] = defaultdict(deque)
        self._sends: dict[int, deque[tuple[Any, Array]]] = defaultdict(deque)
        self._headers: dict[int, deque[tuple[Any, bytearray]]] = defaultdict(deque)
        self._arrivals: dict[int, deque[Arrival]] = defaultdict(deque)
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
            size = self._start(name, header, Tag.MAIL_HEADER)
            for part in split(payload, fragmented):
                size += self._start(name, part, Tag.MAIL_PAYLOAD)
        return size

    def send_note(self, name: int, note: Any) -> int:
        """Start sending a small Python object to the process with world rank `name`, and return the number of bytes."""
        with self._lock:
            return self._start(name, serialization.encode((note, None)), Tag.MAIL_HEADER)

    def _start(self, name: int, buffer: Array, tag: int) -> int:
        self._to_send.setdefault(name, deque()).append((buffer, tag))
        try:
            self._post_sends(name)
        except MPI.Exception as error:
            self._fail(name, error)
        return len(buffer)

    def _post_sends(self, name: int) -> None:
        waiting = self._to_send.pop(name, None)
        if name in self.dead:
            return
        while waiting and _may_post(self._sends, name):
            buffer, tag = waiting.popleft()
            # Open MPI ends the job if a send that is not persistent fails after its receiver has died.
            request = self.comm.Send_init(buffer, self._ranks[name], tag)
            self._sends[name].append((request, buffer))
            request.Start()
        if waiting:
            self._to_send[name] = waiting
            progress.serve(self)

    def _post_receives(self, name: int) -> None:
        waiting = self._to_receive.pop(name, None)
        while waiting and _may_post(self._receives, name):
            part, arrival = waiting.popleft()
            self._receives[name].append((self.comm.Irecv(part, self._ranks[name], Tag.MAIL_PAYLOAD), arrival))
        if waiting:
            self._to_receive[name] = waiting
            progress.serve(self)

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
            return bool(self._sends.get(name))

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
            for name in {*self._sends, *self._headers, *self._arrivals}:
                try:
                    self._complete(name)
                except MPI.Exception as error:
                    self._fail(name, error)
            has_unposted = bool(self._to_send or self._to_receive)
        return has_unposted or self._background

    def _probe(self) -> None:
        """Start non-blocking receives for incoming headers.

        A blocking receive could hang on a long header whose sender is suspended.
        """
        status = MPI.Status()
        try:
            while (message := self.comm.Improbe(MPI.ANY_SOURCE, Tag.MAIL_HEADER, status)) is not None:
                header = bytearray(status.Get_count())
                self._headers[self.names[status.source]].append((message.Irecv(header), header))
        except MPI.Exception:  # A rank has died. The next call records which.
            if not SURVIVES:
                raise

    def _expect(self, name: int, subject: Any, size: int | None, fragmented: bool = False) -> None:
        arrival = Arrival(subject)
        self._arrivals[name].append(arrival)
        if size is not None:
            arrival.payload = np.empty(size, np.uint8)
            parts = split(arrival.payload, fragmented)
            arrival.missing = len(parts)
            self._to_receive.setdefault(name, deque()).extend((part, arrival) for part in parts)

    def _complete(self, name: int) -> None:
        sends, headers, arrivals = self._sends[name], self._headers[name], self._arrivals[name]
        while headers and headers[0][0].Test():
            self._expect(name, *serialization.decode(headers.popleft()[1]))
        self._post_receives(name)
        receives = self._receives[name]
        while receives and receives[0][0].Test():
            receives.popleft()[1].missing -= 1
            self._post_receives(name)
        while arrivals and not arrivals[0].missing:
            arrival = arrivals.popleft()
            self.received[name] += 1
            if arrival.payload is None:
                self._notes.append((name, arrival.subject))
            else:
                self._letters[name, arrival.subject] = arrival.payload
        while sends and sends[0][0].Test():
            sends.popleft()[0].Free()
            self._post_sends(name)
        if not sends and not headers and not arrivals:
            del self._sends[name], self._headers[name], self._receives[name], self._arrivals[name]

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
        for queues in (self._to_send, self._sends, self._headers, self._to_receive, self._receives, self._arrivals):
            self._abandoned.append(queues.pop(name, None))
