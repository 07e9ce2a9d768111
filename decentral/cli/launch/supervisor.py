"""Supervise mpirun, and restart a run whose ranks were lost.

The exit status of mpirun does not say whether a run has ended: it may be 0 after a host or all ranks were lost. The records
of `decentral.transport.status` do.
"""

import os
import select
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, BinaryIO, NamedTuple

from decentral.cli.launch.mpirun import RESTARTS, Mpirun, say
from decentral.cli.launch.placement import Restarts
from decentral.cli.launch.program import subcommand
from decentral.cli.launch.request import Request
from decentral.cli.launch.stopping import StopSignals
from decentral.transport.status import VARIABLE, Event, Reader, Status, report

DRAIN_SECONDS = 1.0
"""How long output is awaited after mpirun has exited. A daemon that it leaves behind may keep the pipe open."""
ABORT_SECONDS = 15.0
"""How long mpirun may take to end an aborted job. It would wait for a silent host as long as TCP does."""
ABORTED = b"MPI_ABORT was invoked"
HOST_LOST = b"lost communication with a remote daemon"
"""Open MPI reports these two events only in its error output."""


class Job(NamedTuple):
    """How one start of mpirun went."""

    status: int
    begun: bool
    ended: bool
    lost_host: bool
    is_silent: bool = False
    """Whether the ranks have given up one that sent no heartbeat."""
    last_save: Status | None = None


def exit_status(child: subprocess.Popen[bytes]) -> int:
    """Wait for a process, and return its exit status, or 128 + N if signal N ended it."""
    status = child.wait()
    return status if status >= 0 else 128 - status


def needs_supervision(mpirun: Mpirun, request: Request) -> bool:
    """Whether the exit status of mpirun is not enough."""
    return mpirun.hides_losses or _must_report_end(mpirun, request)


def _must_report_end(mpirun: Mpirun, request: Request) -> bool:
    """Where ranks may die, mpirun exits with status 0 even if all of them did."""
    ranks_may_die = mpirun.survives or any(option.startswith("--with-ft") for option in request.options)
    return bool(request.restarts) or (ranks_may_die and subcommand(request.command) == "run")


def supervise(mpirun: Mpirun, request: Request, stop: StopSignals, shares_folder: bool) -> int:
    """Run the job until it ends, is stopped, or has no restarts left. Returns the exit status.

    `shares_folder` tells whether all hosts see the working folder.
    """
    if subcommand(request.command) in ("run", "study"):
        mpirun = mpirun._replace(variables=mpirun.variables | {VARIABLE: "1"})
    if request.restarts:
        mpirun = mpirun._replace(variables=mpirun.variables | {RESTARTS: str(request.restarts)})
    current: Request | None = request
    restarts_left = request.restarts
    with stop, tempfile.TemporaryDirectory(prefix="decentral-launch-") as scratch:
        restarts = Restarts(mpirun, shares_folder, Path(scratch), is_stopped=lambda: bool(stop.received))
        while not stop.received:
            if current is None:
                return 1
            job = run_once(mpirun, current, stop)
            if stop.received:
                break
            is_refused = job.status == 2
            if job.ended or (is_refused and (job.begun or not restarts.left_out)):
                return job.status
            if not is_refused:  # A start that lacked the files of a missing host does not count.
                restarts_left -= 1
            if restarts_left < 0:
                return _last_status(mpirun, request, job)
            if job.begun:  # until then the old run still exists, so --force must stay
                request = request.resumed()
            current = restarts.place(request, job.begun)
    return 128 + stop.received


def _last_status(mpirun: Mpirun, request: Request, job: Job) -> int:
    """Return the exit status of a job that has reported no outcome."""
    if job.status:  # What ended it has said why.
        return job.status
    if job.begun or _must_report_end(mpirun, request):
        say(
            "the run was lost: its ranks exited without a result. "
            "Add --resume to continue from the last checkpoint, if there is one"
        )
        return 1
    if job.lost_host:
        say("the job is unfinished, because it lost a host")
        return 1
    return 0


def run_once(mpirun: Mpirun, request: Request, stop: StopSignals) -> Job:
    """Start mpirun once, and copy its output."""
    abort_ends_job = mpirun.hides_losses and (not mpirun.survives or subcommand(request.command) == "run")
    with stop.start(mpirun, request.words(), stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        errors = _ErrorRelay(child, abort_ends_job)
        errors.start()
        reported = relay(child, sys.stdout.buffer)
        errors.join()
    with suppress(OSError):
        for status in reported.values():  # the demo may have started this launcher
            report(status)
    job_status = exit_status(child)
    if job_status == 0 and Event.ENDED in reported:
        job_status = reported[Event.ENDED].exit_status
    return Job(
        job_status,
        Event.BEGUN in reported,
        Event.ENDED in reported,
        errors.lost_host,
        Event.SILENT in reported,
        reported.get(Event.SAVED),
    )


class _ErrorRelay(threading.Thread):
    """Copies the error output of mpirun, notes a lost host, and kills an mpirun that outlasts its job."""

    def __init__(self, child: subprocess.Popen[bytes], abort_ends_job: bool) -> None:
        super().__init__(daemon=True)
        self._child = child
        self._abort_ends_job = abort_ends_job
        self.lost_host = False

    def run(self) -> None:
        recent = b""
        deadline = float("inf")
        for chunk in _chunks(self._child, self._child.stderr):
            _write(sys.stderr.buffer, chunk)
            recent = recent[-len(HOST_LOST) :] + chunk
            self.lost_host |= HOST_LOST in recent
            if self._abort_ends_job and (self.lost_host or ABORTED in recent):
                deadline = min(deadline, time.monotonic() + ABORT_SECONDS)
            if time.monotonic() > deadline:
                self._child.kill()


def relay(child: subprocess.Popen[bytes], destination: BinaryIO) -> dict[Event, Status]:
    """Copy the output of a process without its status records, and return the last record of each event."""
    reader = Reader()
    for chunk in _chunks(child, child.stdout):
        _write(destination, reader.feed(chunk))
    _write(destination, reader.pending)
    return reader.latest


def _write(destination: BinaryIO, output: bytes) -> None:
    with suppress(OSError):  # the run outlives a closed pipe or a full log
        destination.write(output)
        destination.flush()


def _chunks(child: subprocess.Popen[bytes], pipe: IO[bytes] | None) -> Iterator[bytes]:
    """The output of a process as it arrives, with empty chunks while it is silent."""
    assert pipe is not None
    deadline = float("inf")
    while time.monotonic() < deadline:
        if child.poll() is not None:
            deadline = min(deadline, time.monotonic() + DRAIN_SECONDS)
        if not select.select([pipe], [], [], 0.2)[0]:
            yield b""
        elif chunk := os.read(pipe.fileno(), 1 << 20):
            yield chunk
        else:
            return
