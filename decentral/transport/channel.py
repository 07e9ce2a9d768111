"""A channel sends short messages to some neighboring ranks in order, without blocking.

Each message is posted whole and at once, so that any later MPI call advances it.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np

from decentral.state import Array
from decentral.transport.fragments import Courier, Parcel
from decentral.transport.mpi import MPI, raise_if_revoked
from decentral.transport.watchdog import watch


class Channel:
    """A channel is an ordered stream of messages between this rank and each of its neighbors.

    Args:
        comm: A communicator, wrapped in `Watched` so that its calls can time out.
        neighbors: The ranks of the neighbors.
        tag: The MPI tag, which is reserved for the channel.

    Attributes:
        sent: The bytes that were sent so far.
        waited: The seconds for which the caller was blocked.
    """

    slowest = 0.0  # The watchdog needs no extra time for short messages.

    def __init__(self, comm: Any, neighbors: list[int], tag: int):
        self.comm, self.neighbors, self.tag = comm.comm, neighbors, tag
        self.rank: int = comm.rank
        self.sent, self.waited = 0, 0.0
        self._courier = Courier(self.comm)
        self._courier.sleeps = True
        self._last_sends: list[Parcel] = []
        self._expected: dict[int, deque[tuple[Array, Parcel]]] = {rank: deque() for rank in neighbors}

    def send(self, message: Array) -> None:
        """Start sending bytes to every neighbor. The caller must not change them afterwards."""
        message = np.ascontiguousarray(message)
        peers = len(self._expected)
        self.sent += message.nbytes * peers
        self._last_sends = [self._courier.send(rank, message, False, peers, self.tag) for rank in self._expected]
        self.advance()

    def expect(self, *sizes: int) -> None:
        """Start receiving the next messages of each neighbor. `sizes` has the length of each message in bytes."""
        for rank in self._expected:
            for nbytes in sizes:
                self._expect_from(rank, nbytes)
        self.advance()

    def swap(self, message: Array) -> None:
        """Start sending bytes to every neighbor, and receiving as many from each."""
        for rank in self._expected:
            self._expect_from(rank, message.nbytes)
        self.send(message)

    def _expect_from(self, rank: int, nbytes: int) -> None:
        buffer = np.empty(nbytes, np.uint8)
        parcel = self._courier.receive(rank, buffer, False, len(self._expected), self.tag)
        self._expected[rank].append((buffer, parcel))

    def receive(self, where: str, meanwhile: Callable[[], None] = lambda: None) -> list[Array]:
        """Wait for the oldest expected message of each neighbor, and return these byte arrays in the order of `neighbors`.

        `where` describes the wait in the error message after a timeout. `meanwhile` is called between polls.
        """
        self._wait([messages[0][1] for messages in self._expected.values()], where, meanwhile)
        return [messages.popleft()[0] for messages in self._expected.values()]

    def send_sized(self, content: bytes) -> None:
        """Start sending the length of `content` and then its bytes, for `receive_sized`."""
        self.send(np.array([len(content)], np.int64).view(np.uint8))
        self.send(np.frombuffer(content, np.uint8))

    def receive_sized(self, where: str) -> list[Array]:
        """Wait for and return the bytes that each neighbor has sent with `send_sized`. `where` is as in `receive`."""
        self.expect(8)
        for rank, size in zip(self._expected, self.receive(where), strict=True):
            self._expect_from(rank, int(size.view(np.int64)[0]))
        return self.receive(where)

    def drain(self, where: str) -> None:
        """Wait until all sends have completed. `where` describes the wait in the error message after a timeout."""
        self._wait(self._last_sends, where)

    def unexpected(self, rank: int = MPI.ANY_SOURCE) -> bool:
        """Return whether a message from any neighbor, or from the given rank, has arrived without a posted receive."""
        return bool(self.comm.Iprobe(rank, self.tag))

    def abandon(self) -> None:
        """Wait for all pending requests and ignore their errors. Call it after ranks have died and the communicator is revoked."""
        self._courier.abandon()
        self._expected = {}
        self._last_sends = []

    def late(self) -> dict[int, str]:
        """Map each rank whose oldest expected message had not arrived at the last poll to the text "sender→receiver"."""
        late = [rank for rank, messages in self._expected.items() if messages and not messages[0][1].is_complete]
        return {rank: f"{rank}→{self.rank}" for rank in late}

    def advance(self) -> bool:
        """Let MPI make progress, and return whether messages are still in flight. The next wait raises any error."""
        return self._courier.advance()

    def _wait(self, parcels: list[Parcel], where: str, meanwhile: Callable[[], None] = lambda: None) -> None:
        def is_done() -> bool:
            if all(parcel.is_complete for parcel in parcels):
                return True
            meanwhile()
            return False

        begun = time.monotonic()
        before, watch.waiting = watch.waiting, (begun, where, self)
        try:
            self.advance()
            self._courier.wait_until(is_done)
            raise_if_revoked(self.comm)
        finally:
            watch.waiting = before
            self.waited += time.monotonic() - begun
