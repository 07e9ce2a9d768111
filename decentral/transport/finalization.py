"""Work that must precede the end of MPI, whether the script calls `MPI.Finalize()` or exits. This does not start MPI."""

import atexit
import os
import sys
from collections.abc import Callable

from decentral import launcher
from decentral.errors import ConfigError
from decentral.launcher import exits

_pending: list[Cleanup] = []
_has_inherited_mpi = False
"""Whether this is the fork of a rank. A worker of `multiprocessing` runs `atexit` too, and would hang in a call of MPI."""
is_explicit = False
"""Whether the script has called `MPI.Finalize()`, which may not have returned yet."""
is_watched = False
"""Whether decentral has begun to use MPI. `transport.mpi` then decides whether the exit of this rank aborts the job."""
patience: float | None = None
"""After a signal, the seconds that this rank waits at its exit for others that may still save. 0 sets no limit."""


class Cleanup:
    """Calls a function once: in `run`, at the start of `MPI.Finalize()` or at exit, whichever comes first."""

    def __init__(self, function: Callable[[], None]):
        self._function = function
        _pending.append(self)
        atexit.register(self.run)

    def run(self) -> None:
        if self in _pending:
            _pending.remove(self)
            if not _has_inherited_mpi:
                self._function()


def _note_fork() -> None:
    global _has_inherited_mpi
    _has_inherited_mpi = _is_running()


os.register_at_fork(after_in_child=_note_fork)


def on_finalize(*_attribute: object) -> None:
    """Run the pending cleanups, the newest first, as `atexit` would."""
    global is_explicit
    is_explicit = True
    exits.rank = None
    while _pending:
        _pending[-1].run()


def watch_finalize() -> None:
    """Call `on_finalize` in MPI_Finalize, which first deletes the attributes of MPI_COMM_SELF, while all of MPI still works."""
    mpi = sys.modules["mpi4py.MPI"]
    mpi.COMM_SELF.Set_attr(mpi.Comm.Create_keyval(delete_fn=on_finalize), True)


def watch_exit() -> None:
    """Keep the other ranks from waiting for this one, if it leaves before decentral has begun to use MPI."""
    rank_pid = os.getpid()

    def leave() -> None:
        if os.getpid() != rank_pid or is_watched:
            return
        if (status := exits.exit_status()) and not is_explicit:
            set_abort_status(status)  # MPI_Finalize would wait for the other ranks.
            exits.end_job_of_hydra(status)
        elif _is_running():
            from decentral.transport import departures

            departures.announce()

    exits.rank = launcher.launched_rank()
    exits.install_hook()
    Cleanup(leave)
    if _is_running():
        watch_finalize()


def set_abort_status(status: int) -> None:
    """Have mpi4py abort the job at exit with this status, if this process has started MPI. 0 withdraws that."""
    if mpi := sys.modules.get("mpi4py.MPI"):
        mpi._set_abort_status(status)  # The public `mpi4py.run.set_abort_status` ignores 0.


def _is_running() -> bool:
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized()


def is_finalized() -> bool:
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and bool(mpi.Is_finalized())


def refuse_if_finalized() -> None:
    """Raise ConfigError after `MPI.Finalize()`, when any MPI call would abort the process."""
    if is_finalized():
        raise ConfigError(
            "this call needs MPI, which cannot start again after MPI.Finalize(): finalize later, or not at all"
        )
