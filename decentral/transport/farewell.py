"""A rank that leaves the script says so, and a rank that waits for the next run listens.

Between runs a rank may compute for any time, so no timeout can tell that it has left. Each rank tells only the next
one, which costs one message however large the job is.
"""

import time
from typing import Any

import numpy as np
from mpi4py import MPI

from decentral.state import Array
from decentral.transport import departures
from decentral.transport.progress import rest
from decentral.transport.tags import Tag
from decentral.transport.watchdog import Watchdog, watch

LAST_WAIT = 0.2
"""Seconds that the end of MPI waits for notices. Some libraries warn of a message that arrives after its receive has ended."""
LOOK_EVERY = 2.0
"""Seconds between two questions to the name service."""
_awaited: list[MPI.Request] = []
"""The receives of notices from ranks that have not left yet. Without one, a notice could reach the next communicator."""


def end_receives() -> None:
    """Complete or cancel these receives, before MPI ends. An active receive must not be freed."""
    deadline = time.monotonic() + LAST_WAIT
    while not MPI.Request.Testall(_awaited) and time.monotonic() < deadline:
        time.sleep(0.001)
    for request in filter(None, _awaited):
        request.Cancel()
        request.Wait()
    _awaited.clear()


def finish_later(request: MPI.Request) -> None:
    """Leave an active receive to `end_receives`."""
    _awaited.append(request)
    release_completed()


def release_completed() -> None:
    """Forget the receives that have completed. Until then, MPI keeps their communicators."""
    _awaited[:] = [request for request in _awaited if not request.Test()]


def lasting_buffer(count: int) -> Array:
    """Return `count` integers that are never freed. MPI_Finalize may use them after Python has freed its own objects."""
    memory: Any = MPI.Alloc_mem(4 * count)
    return np.frombuffer(memory, np.int32)


def meet_first(comm: Any) -> None:
    """Like `Farewell.meet`, on a communicator that has no private duplicate yet. This call is COLLECTIVE."""
    (previous,) = MPI.Group.Translate_ranks(comm.group, [(comm.rank - 1) % comm.size], MPI.COMM_WORLD.group)
    arrival = comm.Ibarrier()
    begun = looked = time.monotonic()
    while not arrival.Test():
        rest(time.monotonic() - begun)
        if time.monotonic() - looked < LOOK_EVERY:
            continue
        looked = time.monotonic()
        if departures.has_left(previous):
            watch.end(_has_left(previous, MPI.COMM_WORLD.rank))


def _has_left(gone: int, waiting: int) -> str:
    return (
        f"decentral: rank {gone} has left the script, but rank {waiting} waits for it at the start of a run: "
        "let all ranks make the same calls"
    )


class Farewell:
    """The notices of one private communicator, which `watch` watches. Creating it is COLLECTIVE."""

    def __init__(self, watch: Watchdog):
        self._watch = watch
        self._comm: Any = watch.comm
        self._previous = (self._comm.rank - 1) % self._comm.size
        self._next = (self._comm.rank + 1) % self._comm.size
        self._meetings = lasting_buffer(1)  # how many this rank has begun
        self._meetings_of_previous = lasting_buffer(1)
        self._meetings[0] = 0
        # This opens the connection. A rank that leaves does not wait for that.
        self._comm.Sendrecv(
            self._meetings, self._next, Tag.FAREWELL, self._meetings_of_previous, self._previous, Tag.FAREWELL
        )
        self._notice = self._comm.Irecv(self._meetings_of_previous, self._previous, Tag.FAREWELL)

    def meet(self) -> None:
        """Wait for all ranks without a time limit, or end the job if one has left. This call is COLLECTIVE."""
        self._meetings[0] += 1
        barrier = self._comm.Ibarrier()
        while barrier:
            if not self._notice and self._meetings_of_previous[0] < self._meetings[0]:
                names = self._watch.names
                self._watch.end(_has_left(names[self._previous], names[self._comm.rank]))
            MPI.Request.Waitany([barrier, self._notice])

    def leave(self) -> None:
        """Tell the next rank, without waiting for it, that this one takes part in no further run."""
        self._comm.Isend(self._meetings, self._next, Tag.FAREWELL).Free()
        finish_later(self._notice)
