"""Right after MPI has started, the ranks send each other their host names. This finds hosts that cannot reach each other.

MPI connects two ranks at their first message. A firewall would otherwise hang some later collective call, which does not
tell for whom it waits. And Open MPI ends a job that has to open a connection during an outage.
"""

import os
import sys
import time
from typing import Any

from decentral.launcher import launched_here, survivable
from decentral.transport.tags import Tag
from decentral.transport.watchdog import TURN, watch

MOST_RANKS = 64
"""At most this many ranks take part, because the connections grow with the square of their number."""
WARN_AFTER = 20.0
"""Missing hosts are named after this many seconds. The job ends only at its timeout, because they may just be slow."""
NAME_BYTES = 256
REMEDY = (
    "All hosts must reach each other directly, on any TCP port. Check for a firewall or NAT between them, and that MPI "
    "uses the right network interface"
)


class Greeting:
    """The exchange of host names with one rank. Creating it starts it."""

    def __init__(self, comm: Any, rank: int):
        self.rank = rank
        self._name = bytearray(NAME_BYTES)
        # Open MPI ends the job if a send that is not persistent fails after its receiver has died.
        self._requests = [
            comm.Recv_init(self._name, rank, Tag.ROLL_CALL),
            comm.Send_init(os.fsencode(watch.hosts.own), rank, Tag.ROLL_CALL),
        ]
        for request in self._requests:
            request.Start()

    def advance(self) -> bool:
        """Return whether the exchange is complete. If so, record the rank's host."""
        if not all(request.Test() for request in self._requests):
            return False
        for request in self._requests:
            request.Free()
        watch.hosts.known[self.rank] = os.fsdecode(bytes(self._name).rstrip(b"\0"))
        return True


_pending: dict[int, Greeting] = {}
"""The incomplete greetings by rank. After a failure they stay here, because MPI may still write to them."""


def participants(size: int) -> list[int]:
    """Return all ranks of a small job, and evenly spaced ones of a large job."""
    count = min(size, MOST_RANKS)
    return [index * size // count for index in range(count)]


def call_roll(comm: Any) -> None:
    """Record the ranks' hosts in `watch.hosts`, or end the job if some cannot be reached. This call is COLLECTIVE."""
    hosts = watch.hosts
    if launched_here() == comm.size:
        hosts.known = dict.fromkeys(range(comm.size), hosts.own)
        return
    hosts.known[comm.rank] = hosts.own
    ranks = participants(comm.size)
    if comm.rank not in ranks:
        return
    try:
        for rank in ranks:
            if rank != comm.rank:
                _pending[rank] = Greeting(comm, rank)
        _wait(comm.rank)
    except RuntimeError as error:  # mpi4py's exceptions derive from it.
        if not survivable():  # Otherwise the next collective call deals with the dead rank.
            watch.end(f"decentral: the job cannot start: MPI on {hosts.own} reports {error}. {REMEDY}")


def _wait(own_rank: int) -> None:
    begun = time.monotonic()
    has_warned = False
    while True:
        for rank, greeting in list(_pending.items()):
            if greeting.advance():
                del _pending[rank]
        if not _pending:
            return
        waited = time.monotonic() - begun
        if watch.limit and waited > watch.limit:
            if min(_pending) < own_rank or not _speaks_for_host(own_rank):
                time.sleep(TURN)  # The lowest rank reports first.
            watch.end(f"decentral: the job cannot start: {_describe(waited)}. {watch.limit_text()}")
        if waited > WARN_AFTER and not has_warned and _speaks_for_host(own_rank):
            print(f"decentral: warning: {_describe(waited)}. Still waiting", file=sys.stderr, flush=True)
            has_warned = True
        time.sleep(1e-3)


def _speaks_for_host(own_rank: int) -> bool:
    return all(watch.hosts.is_remote(rank) for rank in watch.hosts.known if rank < own_rank)


def _describe(waited: float) -> str:
    missing = list(dict.fromkeys(watch.hosts.of(rank) for rank in _pending))
    if len(missing) > 4:
        missing[4:] = ["…"]
    return (
        f"{watch.hosts.own} cannot reach {', '.join(missing)}: rank {min(_pending)} has not answered in the "
        f"{waited:.0f} s since MPI started. {REMEDY}"
    )
