"""Stop the ranks of a Slurm job with SIGTERM, in time for a checkpoint.

`sbatch --signal` may come a minute early, and misses the ranks that mpirun starts on the first node. So the launcher watches the
clock, and sends the signal itself. Open MPI 4 signals only the first node, which suffices to stop a run.
"""

import math
import os
import signal
import subprocess
import time
from typing import Any

from decentral.cli.launch import slurm
from decentral.cli.launch.announcement import Announcement
from decentral.cli.launch.mpirun import Stop, say
from decentral.cli.launch.stopping import StopSignals, descendants, signal_local_ranks
from decentral.errors import ConfigError
from decentral.launcher import SAVE_SECONDS

MARGIN = "DECENTRAL_TIME_MARGIN"
OVERTIME = 90
"""Seconds after the limit within which Slurm ends a job, unless the site allows more."""
RETRY = 30
"""Seconds until Slurm is asked again, if it has told no time limit."""


def margin(seconds_left: int) -> int:
    """Return how many seconds before the time limit to stop the ranks, given the seconds left at their start."""
    given = os.environ.get(MARGIN, "")
    if given and not given.isdecimal():
        raise ConfigError(f'{MARGIN}="{given}": give an integer number of seconds, or 0 to run until the time limit')
    if given and 0 < seconds_left <= int(given):
        raise ConfigError(f"{MARGIN}={given}: give fewer seconds than the {seconds_left} that this job has left")
    return int(given) if given else _default_margin(seconds_left)


def _default_margin(seconds_left: int) -> int:
    return min(max(seconds_left // 20, 15), 300)


def wait_for_preemption(left: float) -> None:
    """Let Slurm end a job that is in its grace time. Before version 24.05 it does not requeue one that exits by itself."""
    if slurm.is_batch_script():
        say(f"the job is preempted: waiting {left:.0f} s for Slurm to requeue or cancel it")
        time.sleep(left + OVERTIME)


class JobSignals(StopSignals):
    """A context in which the ranks get SIGTERM when the time limit is near, or when this process gets SIGTERM or SIGINT.

    Args:
        stop: Where the signal must go.
        announcement: That of a script, whose runs save before the ranks get the signal.
    """

    def __init__(self, stop: Stop, announcement: Announcement | None = None) -> None:
        super().__init__(stop)
        self._announcement = announcement
        self._announced_at = math.inf
        left = slurm.seconds_left()
        self._margin = margin(left or 0)
        self._has_margin = left is not None or bool(os.environ.get(MARGIN))
        """A busy Slurm may not answer at first, and a job may get a limit later."""
        self._deadline: float | None = None
        """When the limit is reached, if that is why the ranks were stopped."""
        self._is_delivered = False

    def __enter__(self) -> JobSignals:
        super().__enter__()
        self._handlers[signal.SIGALRM] = signal.signal(signal.SIGALRM, self._wake)
        if self._margin:
            signal.alarm(1)
        return self

    def __exit__(self, *_: object) -> None:
        signal.alarm(0)
        super().__exit__()

    def watch(self, child: subprocess.Popen[bytes]) -> None:
        self.child = child

    def wait_for_timeout(self) -> None:
        """If the time limit has stopped the ranks, let Slurm end the job. Its state is then TIMEOUT, and not FAILED."""
        if self._deadline is not None and slurm.is_batch_script():
            say("stopped for the time limit. Submit the job again to continue, with --resume for a configuration")
            time.sleep(max(self._deadline - time.monotonic(), 0) + OVERTIME)

    def _pass_on(self, number: int, frame: Any) -> None:
        if not self.received:
            self.received = number
            signal.setitimer(signal.ITIMER_REAL, 0.01)
        elif number == signal.SIGINT:  # srun gets Ctrl-C from the terminal too, and kills the ranks at two in a second
            super()._pass_on(number, frame)

    def _wake(self, *_: object) -> None:
        """Ask for the time left, which may have been changed, or try to deliver the signal."""
        if not self.received:
            left = slurm.seconds_left()
            if left is not None and not self._has_margin:
                self._margin, self._has_margin = _default_margin(left), True
            if left is not None and left <= self._margin and not self.received:
                say(f"the job reaches its time limit in {left} s: stopping the ranks")
                self.received, self._deadline = signal.SIGTERM, time.monotonic() + left
            elif not self.received:
                signal.alarm(RETRY if left is None else min(max(self._margin, 15), left - self._margin))
        if self.received and not self._is_delivered:
            self._is_delivered = True  # the alarm may ring again meanwhile
            if not (slurm.is_ending() or self._terminate_ranks()):  # they save, or have not started yet
                self._is_delivered = False
                signal.alarm(2)

    def _are_runs_saving(self) -> bool:
        self._announced_at = min(self._announced_at, time.monotonic())
        if self._announcement is None or time.monotonic() > self._announced_at + SAVE_SECONDS:
            return False
        return self._announcement.in_slurm()

    def _terminate_ranks(self) -> bool:
        """Send SIGTERM to the ranks of the child, and return whether any have got it."""
        if self.child is None or self._are_runs_saving():
            return False
        if self._stop is Stop.LAUNCHER:
            self.child.terminate()
            return True
        family = descendants(self.child.pid)
        steps = []
        if self._stop is Stop.STEPS:
            steps = [step for srun, step in slurm.steps().items() if srun in family]
        for step in steps:
            slurm.terminate(step)
        return signal_local_ranks(self.child, signal.SIGTERM) or bool(steps)
