"""How a script ends, and the one hook for its uncaught exceptions. This imports neither MPI nor NumPy."""

import io
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType

REPORT_SECONDS = 3.0
"""Seconds that a refused process waits for the one that prints the error, because a launcher ends all when the first exits."""
BUSY_SECONDS = 5.0
"""Seconds that the threads and child processes of a failed rank may delay its exit."""
HYDRA_PROXY = "hydra_pmi_proxy"
"""The process that starts the ranks of a host under MPICH and Intel MPI."""

rank: int | None = None
"""The rank of this process, while other ranks may wait for it."""
abort: Callable[[str, int], None] | None = None
"""Prints a message, and ends all ranks at once with an exit status. Without it, a failed rank exits as Python does."""
stopped_by = 0
"""The signal that has stopped the last run, or 0. The runs of other ranks may still be saving."""
_status: int | None = None


def note_exit(code: object) -> None:
    """Record how the script of this process ended, which Python does not tell `atexit` functions.

    `code` is that of a SystemExit. None or 0 means a normal end.
    """
    global _status
    if code is None:
        _status = 0
    elif isinstance(code, int):
        _status = int(code)
    else:
        _status = 1  # Python prints any other code, and exits with 1


def exit_status() -> int | None:
    """0 for a normal end of the script, another number for an error, None while it is unknown."""
    # Python keeps the traceback of an uncaught error. Test runners and consoles keep others, which start in an inner frame.
    trace = getattr(sys, "last_traceback", None)
    if not _status and trace is not None and trace.tb_frame.f_back is None and not hasattr(sys, "ps1"):
        return 1
    return _status


def install_hook() -> None:
    """Put the hook in front of the current one, which may be the script's own."""
    if not isinstance(sys.excepthook, _Hook):
        sys.excepthook = _Hook()


class _Hook:
    """Prints an error of decentral as one line, and keeps the other ranks from waiting for a rank that has failed."""

    def __init__(self) -> None:
        self._show = sys.excepthook

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        from decentral import errors

        if isinstance(error, errors.LaunchError):
            _exit_refused(str(error), error.reports)
            return
        is_from_run = kind is KeyboardInterrupt and stopped_by
        if rank is None or is_from_run or not (abort or exit_status()):  # A console calls the hook too, and goes on.
            self._show(kind, error, trace)
            return
        if isinstance(sys.stderr, io.StringIO):  # The hook of torch.distributed would print it only after this returns.
            sys.stderr = sys.__stderr__
        if isinstance(error, errors.DecentralError):
            bad_input = errors.ConfigError | errors.GraphError | errors.ProblemError | errors.DataError
            _wait_for_rank_0()
            _end_job(f"decentral: {error}", 2 if isinstance(error, bad_input | errors.EstimatorError) else 1)
        elif abort:
            _wait_for_rank_0()
            self._show(kind, error, trace)
            abort(f"decentral: rank {rank} failed, which ends all ranks", 1)
        else:
            self._show(kind, error, trace)
            _limit_wait_for_workers(exit_status() or 1)


def _wait_for_rank_0() -> None:
    """Pause on the other ranks, so that an error on all ranks is printed only once."""
    if rank:
        time.sleep(1)


def _exit_refused(message: str, reports: bool) -> None:
    if reports:
        print(f"decentral: {message}", file=sys.stderr, flush=True)
    else:
        time.sleep(REPORT_SECONDS)
    if not hasattr(sys, "ps1"):
        _exit(2)


def _end_job(message: str, status: int) -> None:
    if abort:
        abort(message, status)
    else:
        print(message, file=sys.stderr, flush=True)
        _exit(status)


def _exit(status: int) -> None:
    note_exit(status)
    _limit_wait_for_workers(status)
    raise SystemExit(status)


def _limit_wait_for_workers(status: int) -> None:
    """Python waits for threads and child processes before it exits. One that fills a queue would never end."""
    import multiprocessing
    import threading

    def exit_if_busy() -> None:
        threads = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
        children = multiprocessing.active_children()
        if all(thread.daemon for thread in threads) and all(child.daemon for child in children):
            return
        for child in children:
            child.terminate()
        _flush()
        end_job_of_hydra(status)
        os._exit(status)  # The launcher ends the other ranks.

    timer = threading.Timer(BUSY_SECONDS, exit_if_busy)
    timer.daemon = True
    timer.start()


def _flush() -> None:
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()


def end_job_of_hydra(status: int) -> None:
    """Have Hydra end all ranks, if this one fails before it has started MPI. This needs Linux.

    Unlike Open MPI's mpirun, Hydra ignores such an exit, and the others would wait in MPI_Init forever.
    """
    import socket

    mpi = sys.modules.get("mpi4py.MPI")
    has_started_mpi = mpi is not None and mpi.Is_initialized()
    if has_started_mpi or status == 128 + signal.SIGTERM:  # After SIGTERM, the others may still save.
        return
    with suppress(OSError, KeyError), open(f"/proc/{os.getppid()}/comm") as parent:
        if parent.read().strip() != HYDRA_PROXY:  # A subprocess of the rank has its variables, but not its socket.
            return
        _flush()
        time.sleep(0.2)  # On an abort, Hydra drops output that it has not forwarded yet.
        with socket.socket(fileno=os.dup(int(os.environ["PMI_FD"]))) as proxy:
            proxy.sendall(f"cmd=abort exitcode={status}\n".encode())  # PMI_Abort, in the PMI-1 wire protocol
