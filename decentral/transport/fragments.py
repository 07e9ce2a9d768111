"""Long messages travel in fragments, which the background thread posts and advances.

Above 64 kB, Open MPI's TCP transport first asks the receiver, which costs several latencies. It also interleaves such
messages, so that the first arrives as late as the last. Fragments leave at once and in order.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

from decentral.state import Array
from decentral.transport.progress import progress, rest
from decentral.transport.tags import Tag

FRAGMENT = 65_000
"""A fragment has at most this many bytes, which is below Open MPI's limit for eager messages over TCP."""
MOST = 1 << 30
"""Any other request has at most this many bytes, because MPI counts in 32 bits."""
POSTED = 500
"""A channel, mailbox or courier posts at most this many sends, and as many receives. Some networks abort on a full queue."""


def split(message: Array, fragmented: bool) -> list[Array]:
    """Split a byte array into views of at most `FRAGMENT` bytes, or `MOST` if not `fragmented`. An empty array gives one."""
    size = FRAGMENT if fragmented else MOST
    return [message[at : at + size] for at in range(0, max(len(message), 1), size)]


class Condition(Protocol):
    """Something that a message or a stage waits for."""

    @property
    def is_complete(self) -> bool: ...


class Lane:
    """The parts that travel in one direction between this rank and another, in order.

    Attributes:
        window: The largest number of parts that are posted to MPI at a time.
        added: The number of parts so far.
        done: How many of them are complete.
        waiting: Each part that is not posted yet, with the call that makes its request, its tag, and what it waits for.
    """

    def __init__(self, rank: int):
        self.rank = rank
        self.window = POSTED
        self.added = 0
        self.done = 0
        self.waiting: deque[tuple[Callable[..., Any], Array, int, Condition | None]] = deque()
        self.posted: deque[Any] = deque()  # A request keeps its buffer alive.

    def add(
        self, make_request: Callable[..., Any], parts: list[Array], tag: int, ready: Condition | None = None
    ) -> Parcel:
        """Queue byte arrays. `make_request` is a communicator's `Send_init`, `Ssend_init` or `Recv_init`."""
        self.added += len(parts)
        self.waiting.extend([(make_request, part, tag, ready) for part in parts])
        return Parcel(self, self.added)

    def post(self) -> None:
        """Pass as many parts to MPI as the window allows."""
        while self.waiting and len(self.posted) < self.window:
            make_request, part, tag, ready = self.waiting[0]
            if ready is not None and not ready.is_complete:
                return
            self.waiting.popleft()
            # Open MPI ends the job if a send that is not persistent fails after its receiver has died.
            self.posted.append(make_request(part, self.rank, tag))
            self.posted[-1].Start()

    def advance(self) -> bool:
        """Post and test requests, and return whether any has completed."""
        self.post()
        before = self.done
        while self.posted and self.posted[0].Test():
            self.posted.popleft().Free()
            self.done += 1
        return self.done > before


@dataclass(frozen=True)
class Parcel:
    """A message, which is complete once `end` parts of its lane are."""

    lane: Lane
    end: int

    @property
    def is_complete(self) -> bool:
        return self.lane.done >= self.end


class Courier:
    """A courier keeps the messages of one communicator moving while the caller computes.

    Queued messages begin to move with `hand_over` or a wait. Queueing takes no lock, because the background thread holds
    the lock for as long as it moves bytes. So only one thread at a time may queue messages of one tag and direction.

    MPI reports an error once, perhaps to the background thread. The courier keeps it for the next `wait`.
    """

    def __init__(self, comm: Any):
        self.comm = comm
        self.sleeps = False  # whether a long wait leaves the core to other processes
        self._lanes: dict[tuple[int, str, int], Lane] = {}
        self._stages: deque[tuple[Sequence[Condition], Callable[[], None]]] = deque()  # the arguments of `after`
        self._requests: dict[int, Any] = {}  # those of `follow` that are not complete, by their id
        self._lock = threading.Lock()
        self._error: Exception | None = None

    def receive(self, rank: int, buffer: Array, fragmented: bool, peers: int, tag: int = Tag.LONG_MESSAGE) -> Parcel:
        """Queue the receiving of a byte array from one of `peers` ranks."""
        return self._lane(rank, "receive", peers, tag).add(self.comm.Recv_init, split(buffer, fragmented), tag)

    def send(
        self,
        rank: int,
        message: Array,
        fragmented: bool,
        peers: int,
        tag: int = Tag.LONG_MESSAGE,
        ready: Condition | None = None,
    ) -> Parcel:
        """Queue the sending of a byte array, like `receive`. It is read once it is `ready`, and must not change until it is complete."""
        lane = self._lane(rank, "send", peers, tag)
        parts = split(message, fragmented)
        if len(parts) > lane.window:
            # The rest waits until the receiver has a buffer for it, because MPI would otherwise keep a second copy.
            lane.add(self.comm.Ssend_init, [parts.pop(0)], tag, ready)
        return lane.add(self.comm.Send_init, parts, tag, ready)

    def _lane(self, rank: int, direction: str, peers: int, tag: int) -> Lane:
        key = rank, direction, tag
        if key not in self._lanes:
            self._lanes[key] = Lane(rank)
        self._lanes[key].window = max(POSTED // peers, 1)
        return self._lanes[key]

    def follow(self, requests: Sequence[Any]) -> None:
        """Advance these started requests with the queued messages, until they are complete."""
        for request in requests:
            self._requests[id(request)] = request

    def after(self, parcels: Sequence[Condition], stage: Callable[[], None]) -> None:
        """Call `stage`, which may queue messages, after these parcels and all earlier stages. Any thread may call it."""
        self._stages.append((parcels, stage))

    def hand_over(self) -> None:
        """Leave the messages to the background thread. Without that thread, post them now."""
        if not self._is_busy():
            return
        if progress.is_running:
            progress.serve(self)
        else:
            self.advance()

    def advance(self) -> bool:
        """Call MPI for as long as it makes progress, and return whether messages are still in flight."""
        with self._lock:
            if self._error is not None:
                return False
            try:
                while self._advance_lanes() or self._run_next_stage():
                    pass
                for key, request in self._requests.copy().items():
                    if request.Test():
                        del self._requests[key]
            except (RuntimeError, MemoryError) as error:  # mpi4py's exceptions derive from the first.
                self._error = error
                return False
            return self._is_busy()

    def _is_busy(self) -> bool:
        return bool(self._requests or self._stages or self._busy_lanes())

    def _busy_lanes(self) -> list[Lane]:
        return [lane for lane in self._lanes.copy().values() if lane.done < lane.added]

    def _advance_lanes(self) -> bool:
        """Advance each lane, and return whether any request has completed."""
        completed = [lane.advance() for lane in self._busy_lanes()]
        return any(completed)

    def _run_next_stage(self) -> bool:
        """Run the oldest stage if its parcels are complete, and return whether it has run."""
        if not self._stages:
            return False
        parcels, stage = self._stages[0]
        if not all(parcel.is_complete for parcel in parcels):
            return False
        stage()
        self._stages.popleft()
        return True

    def wait(self, requests: Sequence[Any] = (), parcels: Sequence[Parcel] = ()) -> None:
        """Wait for requests that were passed to `follow`, and for long messages."""
        self.wait_until(lambda: self._are_complete(requests, parcels))

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Advance the messages in the calling thread until a condition holds."""
        begun = time.monotonic()
        while self._error is None and not is_done():
            if self.sleeps:
                rest(time.monotonic() - begun)
            self.advance()
        if self._error is not None:
            raise self._error

    def _are_complete(self, requests: Sequence[Any], parcels: Sequence[Parcel]) -> bool:
        if any(id(request) in self._requests for request in requests):
            return False
        return all(parcel.is_complete for parcel in parcels)

    def abandon(self) -> None:
        """Wait for all posted requests and ignore their errors. Call it after ranks have died and the communicator is revoked."""
        with self._lock:
            posted = [request for lane in self._lanes.values() for request in lane.posted]
            for request in [*posted, *self._requests.values()]:
                with suppress(RuntimeError):
                    request.Wait()
            self._lanes = {}
            self._requests = {}
            self._stages.clear()
