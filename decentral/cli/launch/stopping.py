"""Pass SIGTERM and Ctrl-C on to the ranks, so that they have time to save. Open MPI's mpirun would kill them at once."""

import os
import signal
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.cli.launch.announcement import Announcement
from decentral.cli.launch.host_list import HostList
from decentral.cli.launch.hosts import ask_each
from decentral.cli.launch.mpirun import Mpirun, Stop, say
from decentral.cli.launch.program import subcommand
from decentral.cli.launch.request import Request
from decentral.launcher import RANK, SAVE_SECONDS

TERMINATE = """
for file in $(grep -lsa {mark} /proc/[0-9]*/environ); do
  process=${{file%/environ}}
  [ "$(uname -n)" != "$0" -a $process/ns/net -ef /proc/self/ns/net ] || continue
  tr '\\0' '\\n' <$file | grep -qx {mark} || continue
  grep -qa OMPI_COMM_WORLD_RANK= $file && kill ${{process#/proc/}} && echo "decentral-host;;;;;"
done
sleep 1"""
"""A shell script that sends SIGTERM to the marked ranks of a host, unless its argument names that host. It answers if there are any.

The mark must be a whole variable, because Open MPI puts the text of this script into the script's own environment.
"""
SAME_SIGNAL_SECONDS = 0.3
"""One Ctrl-C may arrive twice within this time: from the terminal, and from the program that started the launcher."""
KILL_SECONDS = 5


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

    def start(self, mpirun: Mpirun, words: list[str], **streams: Any) -> subprocess.Popen[bytes]:
        """Start a job, and `watch` it."""
        child = mpirun.start(words, **streams)
        self.watch(child)
        return child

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


class RankSignals(StopSignals):
    """Outside Slurm, the first signal gives the ranks SIGTERM. A Ctrl-C after that ends them at once."""

    def __init__(self, mpirun: Mpirun, request: Request) -> None:
        super().__init__(mpirun.stop)
        self._mpirun = mpirun
        self._request = request
        self._announcement = Announcement()
        self._is_script = not subcommand(request.command)
        self._first_at = 0.0
        self._termination: threading.Thread | None = None

    def __enter__(self) -> RankSignals:
        super().__enter__()
        for number in signal.SIGUSR1, signal.SIGUSR2:  # mpirun passes these on.
            self._handlers[number] = signal.signal(number, self._forward)
        return self

    def __exit__(self, *_: object) -> None:
        if self._termination is not None:  # The processes that signal other hosts must not outlive the launcher.
            self._termination.join()
        super().__exit__()

    def _forward(self, number: int, _: Any) -> None:
        if self.child is not None:
            self.child.send_signal(number)

    def start(self, mpirun: Mpirun, words: list[str], **streams: Any) -> subprocess.Popen[bytes]:
        if mpirun.kills_at_signals:  # A terminal signals mpirun too.
            mpirun = mpirun._replace(blocked=(signal.SIGINT, signal.SIGTERM))
        mpirun = self._announcement.marking(mpirun)
        self.child = mpirun._replace(ends_with_launcher=True).start(words, **streams)
        if self.received:
            end_job(self.child)
        return self.child

    def _pass_on(self, number: int, frame: Any) -> None:
        is_first = not self.received
        if is_first:
            self._first_at = time.monotonic()
        elif number != signal.SIGINT or time.monotonic() < self._first_at + SAME_SIGNAL_SECONDS:
            return
        needs_care = self._mpirun.kills_at_signals or (is_first and self._is_script and self._stop is Stop.LAUNCHER)
        if not needs_care or self.child is None or self.child.returncode is not None:
            super()._pass_on(number, frame)
            return
        self.received = number
        if is_first:
            self._termination = threading.Thread(target=self._terminate_ranks, args=[self.child], daemon=True)
            self._termination.start()
        else:
            self._termination = None  # It may wait for a silent host.
            end_job(self.child)

    def _terminate_ranks(self, child: subprocess.Popen[bytes]) -> None:
        if self.received == signal.SIGINT and signal_local_ranks(child, 0):
            say("waiting for the ranks to stop. Press Ctrl-C again to end them at once")
        while self._is_script and time.monotonic() < self._first_at + SAVE_SECONDS:
            if not self._announcement.on_hosts(self._mpirun, self._request):
                break
        if not self._mpirun.kills_at_signals:
            child.terminate()
            return
        has_ranks = signal_local_ranks(child, signal.SIGTERM)
        if not (has_ranks and subcommand(self._request.command) == "run"):  # The ranks of a run tell each other.
            names = HostList.of(self._request).names
            script = TERMINATE.format(mark=self._announcement.mark)
            answers, _ = ask_each(self._mpirun, self._request, names, os.uname().nodename, script)
            has_ranks |= bool(answers)
        if not has_ranks:  # They have not started yet.
            end_job(child)


def end_job(mpirun: subprocess.Popen[bytes]) -> None:
    """End the ranks at once. mpirun gets a moment to remove their files, but may wait for a silent host."""
    signal_local_ranks(mpirun, signal.SIGKILL)
    mpirun.send_signal(signal.SIGHUP)
    timer = threading.Timer(KILL_SECONDS, mpirun.kill)
    timer.daemon = True
    timer.start()


def signal_local_ranks(mpirun: subprocess.Popen[bytes], number: int) -> bool:
    """Send a signal to the ranks on this host, and return whether there are any."""
    ranks = list(filter(_is_rank, descendants(mpirun.pid)[1:]))
    for process in ranks:
        with suppress(OSError):
            os.kill(process, number)
    return bool(ranks)


def descendants(root: int) -> list[int]:
    """A process, followed by all processes below it."""
    children: dict[int, list[int]] = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):
            parent = int(file.read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(file.parent.name))
    family = [root]
    for process in family:
        family += children.get(process, [])
    return family


def _is_rank(process: int) -> bool:
    """Whether mpirun has given a process a rank. Slurm's own variable is also set in the batch script."""
    try:
        variables = b"\0" + Path(f"/proc/{process}/environ").read_bytes()
    except OSError:
        return False
    return any(f"\0{name}=".encode() in variables for name in RANK if name not in os.environ and "SLURM" not in name)
