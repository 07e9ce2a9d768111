"""This module ends a job in which a rank hangs, because `mpirun` would wait for that process forever."""

import time
from typing import Any

from decentral import launcher
from decentral.torch.loop.ranks.roster import Roster
from decentral.transport.watchdog import watch

WITHOUT_NEWS = 5.0
"""If MPI cannot report that the other ranks have exited, they get this many seconds to do so before the job is aborted."""
_pending: list[Abort] = []


class Abort:
    """An object that calls MPI_Abort when Python destroys it, which happens after the script's `atexit` functions have run."""

    def __init__(self, roster: Roster):
        self._comm: Any = roster.mailbox.comm
        self._status = launcher.exit_status() or 0
        self._reports_exits = launcher.survivable()
        self._exits = len(roster.present()) - 1 + len(roster.mailbox.dead)
        self._limit = roster.timeout if self._reports_exits else WITHOUT_NEWS
        self._clock, self._sleep = time.monotonic, time.sleep  # modules may be gone by then

    def __del__(self) -> None:
        deadline = self._clock() + self._limit
        while self._clock() < deadline and not (self._reports_exits and self._comm.Get_failed().size >= self._exits):
            self._comm.Iprobe(self._comm.rank, 0)  # This lets MPI notice the ranks that have exited.
            self._sleep(0.05)
        self._comm.Abort(self._status)


def end(roster: Roster) -> list[int]:
    """Prepare to exit after the last collective call, without waiting for ranks that have crashed or hang.

    If ranks hang, the lowest responsive rank schedules an MPI_Abort for its own exit, and returns the hanging ranks. In
    all other cases the returned list is empty.
    """
    present, mailbox = roster.present(), roster.mailbox
    hanging = roster.hanging()
    roster.broadcast(hanging)  # A rank that wakes now must not continue alone and save its model.
    watch.barrier_at_exit = not hanging and not (roster.survives and launcher.survivable())
    deadline = time.monotonic() + 1.0
    while any(mailbox.is_sending(name) for name in present) and time.monotonic() < deadline:
        mailbox.advance()
    if not hanging or present[0] != roster.name:
        return []
    _pending.append(Abort(roster))
    return hanging
