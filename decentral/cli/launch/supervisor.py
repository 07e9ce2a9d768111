"""Supervise mpirun, and restart a run whose ranks were lost.

The exit status of mpirun does not say whether a run has ended: it may be 0 after a host or all ranks were lost. The records
of `cli.status` do.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from decentral.cli.launch.hosts import on_answering_hosts
from decentral.cli.launch.mpirun import Mpirun, Stop
from decentral.cli.launch.program import subcommand
from decentral.cli.launch.request import Request
from decentral.cli.status import VARIABLE, Event, Reader, Status, report

DRAIN_SECONDS = 1.0
"""How long output is awaited after mpirun has exited. A daemon that it leaves behind may keep the pipe open."""


class Job(NamedTuple):
    """How one start of mpirun went."""

    status: int
    begun: bool
    ended: bool


class StopSignals:
    """A context in which SIGINT and SIGTERM are passed on to a child process, and remembered.

    Args:
        stop: Where SIGTERM must go, if the child starts ranks.
    """

    def __init__(self, stop: Stop | None = None) -> None:
        self._stop = stop
        self.child: subprocess.Popen[bytes] | None = None
        self.received = 0

    def __enter__(self) -> StopSignals:
        self._handlers = {number: signal.signal(number, self._pass_on) for number in (signal.SIGINT, signal.SIGTERM)}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def watch(self, child: subprocess.Popen[bytes]) -> None:
        """Pass signals on to this child, including one that came while it started."""
        self.child = child
        if self.received:
            child.send_signal(self._translated(self.received, is_first=True))

    def _pass_on(self, number: int, _: Any) -> None:
        is_first = not self.received
        self.received = number
        if self.child is not None:
            self.child.send_signal(self._translated(number, is_first))

    def _translated(self, number: int, is_first: bool) -> int:
        """Return the signal for the child. Hydra has SIGINT blocked: one Ctrl-C stops its ranks, and a second kills them."""
        if number != signal.SIGINT or self._stop is not Stop.LAUNCHER:
            return number
        if is_first:
            return signal.SIGTERM
        return signal.SIGKILL


def exit_status(child: subprocess.Popen[bytes]) -> int:
    """Wait for a process, and return its exit status, or 128 + N if signal N ended it."""
    status = child.wait()
    return status if status >= 0 else 128 - status


def needs_supervision(mpirun: Mpirun, request: Request) -> bool:
    """Where ranks may die, mpirun exits with status 0 even if all of them did."""
    return bool(request.restarts) or (mpirun.survives and subcommand(request.command) == "run")


def supervise(mpirun: Mpirun, request: Request, stop: StopSignals) -> int:
    """Run the job until it ends, is stopped, or has no restarts left. Returns the exit status."""
    mpirun = mpirun._replace(variables=mpirun.variables | {VARIABLE: "1"})
    if request.restarts:
        mpirun = mpirun._replace(variables=mpirun.variables | {"DECENTRAL_RESTARTS": str(request.restarts)})
    current, restarts = request, request.restarts
    with stop, tempfile.TemporaryDirectory(prefix="decentral-launch-") as scratch:
        while not stop.received:
            job = _run(mpirun, current, stop)
            if stop.received:
                break
            if job.ended or job.status == 2:  # 2: the input was refused
                return job.status
            if restarts == 0:
                if job.status == 0:  # otherwise what ended it has said why
                    say(
                        "the run was lost: its ranks exited without a result. "
                        "Add --resume to continue from the last checkpoint, if there is one"
                    )
                return job.status or 1
            restarts -= 1
            if job.begun:  # until then the old run still exists, so --force must stay
                request = request.resumed()
            current, missing = on_answering_hosts(mpirun, request, Path(scratch))
            fewer = f", with {current.ranks} of {request.ranks} ranks: no answer from {', '.join(missing)}"
            if not stop.received:
                say("the run was lost, and goes on from its last checkpoint" + (fewer if missing else ""))
    return 128 + stop.received


def _run(mpirun: Mpirun, request: Request, stop: StopSignals) -> Job:
    """Start mpirun once, and copy its output."""
    with mpirun.start(request.words(), stdout=subprocess.PIPE) as child:
        stop.watch(child)
        reported = relay(child, sys.stdout.buffer)
    with suppress(OSError):
        for status in reported.values():  # the demo may have started this launcher
            report(status)
    return Job(exit_status(child), Event.BEGUN in reported, Event.ENDED in reported)


def relay(child: subprocess.Popen[bytes], destination: BinaryIO) -> dict[Event, Status]:
    """Copy the output of a process without its status records, and return the last record of each event."""
    reader = Reader()
    for chunk in _chunks(child):
        _write(destination, reader.feed(chunk))
    _write(destination, reader.pending)
    return reader.latest


def _write(destination: BinaryIO, output: bytes) -> None:
    with suppress(OSError):  # the run outlives a closed pipe or a full log
        destination.write(output)
        destination.flush()


def _chunks(child: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """The output of a process, as it arrives."""
    assert child.stdout is not None
    deadline = float("inf")
    while time.monotonic() < deadline:
        if child.poll() is not None:
            deadline = min(deadline, time.monotonic() + DRAIN_SECONDS)
        if select.select([child.stdout], [], [], 0.2)[0]:
            if not (chunk := os.read(child.stdout.fileno(), 1 << 20)):
                return
            yield chunk


def say(message: str) -> None:
    print(f"decentral: {message}", file=sys.stderr, flush=True)
