"""Work that must precede the end of MPI, whether the script calls `MPI.Finalize()` or exits. This does not start MPI."""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable

from decentral import launcher
from decentral.errors import ConfigError

_pending: list[Cleanup] = []
is_explicit = False
"""Whether the script has called `MPI.Finalize()`, which may not have returned yet."""
is_watched = False
"""Whether decentral has begun to use MPI. `transport.mpi` then decides whether the exit of this rank aborts the job."""
patience: float | None = None
"""After SIGTERM, the seconds that this rank waits at its exit for others that may still save. 0 sets no limit."""


class Cleanup:
    """Calls a function once: in `run`, at the start of `MPI.Finalize()` or at exit, whichever comes first."""

    def __init__(self, function: Callable[[], None]):
        self._function = function
        _pending.append(self)
        atexit.register(self.run)

    def run(self) -> None:
        if self in _pending:
            _pending.remove(self)
            self._function()


def on_finalize(*_attribute: object) -> None:
    """Run the pending cleanups, the newest first, as `atexit` would."""
    global is_explicit
    is_explicit = True
    while _pending:
        _pending[-1].run()


def abort_after_error() -> None:
    """Make an uncaught error end the job, also before the first run. Otherwise MPI_Finalize would wait for the other ranks."""
    rank_pid = os.getpid()

    def at_exit() -> None:
        if os.getpid() == rank_pid and not is_watched and (status := launcher.exit_status()):
            set_abort_status(status)

    atexit.register(at_exit)


def set_abort_status(status: int) -> None:
    """Have mpi4py abort the job at exit with this status, if this process has started MPI. 0 withdraws that."""
    if mpi := sys.modules.get("mpi4py.MPI"):
        mpi._set_abort_status(status)  # The public `mpi4py.run.set_abort_status` ignores 0.


def is_finalized() -> bool:
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and bool(mpi.Is_finalized())


def refuse_if_finalized() -> None:
    """Raise ConfigError after `MPI.Finalize()`, when any MPI call would abort the process."""
    if is_finalized():
        raise ConfigError(
            "this call needs MPI, which cannot start again after MPI.Finalize(): finalize later, or not at all"
        )
