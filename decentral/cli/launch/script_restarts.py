"""Restart a user's script after a failure. With --min-hosts, it goes on with the hosts that answer."""

import math
import os
import signal
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

from decentral.cli.launch.across_hosts import without_bridges
from decentral.cli.launch.host_list import HostList
from decentral.cli.launch.hosts import Answer, ask_each
from decentral.cli.launch.mpirun import Mpirun, say
from decentral.cli.launch.placement import PAUSE_SECONDS, WAIT_SECONDS
from decentral.cli.launch.program import subcommand
from decentral.cli.launch.request import Request
from decentral.cli.launch.stopping import StopSignals, end_job
from decentral.cli.launch.supervisor import Job, run_once
from decentral.errors import ConfigError
from decentral.launcher import ListedSites
from decentral.transport.status import SCRIPT_VARIABLE, Status

WATCH_SECONDS = 10
"""The pause between two probes of the hosts. A host has left or returned when two in a row say so."""
TRIAL_SECONDS = 300
"""If the script fails this soon after hosts have returned, they may lack its files. They are then left out for as long."""
KILLED = {signal.SIGKILL, signal.SIGTERM, 128 + signal.SIGKILL, 128 + signal.SIGTERM}
"""The exit statuses of Hydra and of Open MPI if a rank was ended from outside."""
BAD_INPUT = 2
"""The exit status after a configuration error, also of argparse."""


def with_all_sites(request: Request) -> Request:
    """Check a request with --min-hosts, and return it with its number of ranks."""
    if command := subcommand(request.command):
        raise ConfigError(
            f"--min-hosts is for scripts that call peers.resume, not for decentral {command}: leave it out, and "
            "--restarts waits for a lost host. If that stays away, --resume prints how to continue without it"
        )
    listed = HostList.of(request)
    if not listed.names:
        raise ConfigError("--min-hosts needs a list of hosts: give --host, or a --hostfile that exists")
    if request.min_hosts > len(listed.names):
        raise ConfigError(f"--min-hosts {request.min_hosts}: give at most the {len(listed.names)} hosts of the list")
    if name := listed.host_without_slots():
        raise ConfigError(
            f'the hostfile does not say how many ranks {name} takes, which --min-hosts must know: write "{name} slots=1" '
            "with that number, or leave out the numbers of all hosts"
        )
    ranks = len(listed.host_of_each_rank(request.ranks))
    if request.ranks not in (0, ranks):
        raise ConfigError(
            f"-n {request.ranks} does not fill the hosts evenly, which --min-hosts needs: give -n {ranks}, or leave -n out"
        )
    return request._replace(ranks=ranks)


class ScriptRestarts:
    """Starts a script until it ends. `prepare` completes the command for the hosts of one start."""

    def __init__(
        self, mpirun: Mpirun, request: Request, stop: StopSignals, prepare: Callable[[Mpirun, Request], Request]
    ):
        self._mpirun = mpirun._replace(variables=mpirun.variables | {SCRIPT_VARIABLE: "1"})
        self._request, self._stop, self._prepare = request, stop, prepare
        self._restarts_left = request.restarts
        self._last_save: Status | None = None
        self._has_failed_since_save = False
        self._listed = HostList.of(request)
        self._left_out: dict[str, float] = {}  # until when
        self._has_asked_to_pause = self._has_lost_host = False

    def run(self) -> int:
        """Return the exit status."""
        returned: set[str] = set()
        with self._stop, tempfile.TemporaryDirectory(prefix="decentral-launch-") as scratch:
            present = self._answers()
            while (used := self._enough_hosts(present)) is not None:
                began = time.monotonic()
                job, is_paused = self._start(used, Path(scratch))
                is_lost = job.lost_host or job.is_silent or self._has_lost_host or job.status in KILLED
                if self._stop.received:
                    break
                if not (job.status or is_lost or is_paused):
                    return 0
                present = self._answers()
                is_lost |= bool(used.keys() - present.keys())
                if job.last_save not in (None, self._last_save):
                    self._last_save = job.last_save
                    self._has_failed_since_save = False
                if is_paused:
                    say("the script has saved, and restarts with the hosts that are back")
                elif not is_lost and returned and time.monotonic() < began + TRIAL_SECONDS:
                    say(
                        f"the script failed after the return of {', '.join(sorted(returned))}: are its files and data there?"
                    )
                    self._left_out |= dict.fromkeys(returned, time.monotonic() + TRIAL_SECONDS)
                    present = {name: answer for name, answer in present.items() if name not in returned}
                elif not self._may_restart(job, is_lost):
                    return job.status or 1
                returned = present.keys() - used.keys()
        if self._stop.received:
            return 128 + self._stop.received
        return 1

    def _may_restart(self, job: Job, is_lost: bool) -> bool:
        """Decide on a restart after a failure, and say why. The loss of a host or a rank need not repeat itself."""
        cause = "the job has lost a host or a rank"
        if not is_lost:
            cause = f"the job has failed with status {job.status}"
            if job.status == BAD_INPUT:
                say(f"{cause}, which means a configuration error, so it is not restarted")
                return False
            if self._has_failed_since_save:
                say(f"{cause}. That is its second failure without a new peers.save, so it is not restarted")
                return False
            self._has_failed_since_save = True
        if not self._restarts_left:
            say("the job is unfinished, and has no restarts left. The same command continues from its last save")
            return False
        self._restarts_left -= 1
        say(f"{cause}, and restarts from its last save (restarts left: {self._restarts_left})")
        return True

    def _answers(self) -> dict[str, Answer]:
        names = [name for name in self._listed.names if self._left_out.get(name, 0) < time.monotonic()]
        return ask_each(self._mpirun, self._request, names)[0]

    def _absent(self, present: dict[str, Answer]) -> str:
        return ", ".join(name for name in self._listed.names if name not in present)

    def _enough_hosts(self, present: dict[str, Answer]) -> dict[str, Answer] | None:
        """Wait until enough hosts answer, and return them. Return None if the time is over, or the launcher was stopped."""
        needed = self._request.min_hosts or len(self._listed.names)
        seconds: float | None = self._request.wait
        if seconds is None:
            seconds = math.inf if self._request.min_hosts else WAIT_SECONDS
        deadline = time.monotonic() + seconds
        if len(present) < needed:
            say(f"no answer from {self._absent(present)}: waiting until {needed} hosts answer")
        while not self._stop.received:
            if len(present) >= needed:
                return present
            if time.monotonic() > deadline:
                say(f"the job is unfinished: no answer from {self._absent(present)} within {seconds} s (--wait)")
                break
            time.sleep(PAUSE_SECONDS)
            present = self._answers()
        return None

    def _start(self, present: dict[str, Answer], scratch: Path) -> tuple[Job, bool]:
        """Run the script once. Return how that went, and whether it has paused at a save."""
        mpirun, request = self._mpirun, self._request
        if not request.min_hosts:
            return run_once(mpirun, self._prepare(mpirun, request), self._stop), False
        pause = scratch / "pause"
        hosts = self._listed.host_of_each_rank(request.ranks)
        sites = ListedSites(hosts, {answer.hostname: hosts.index(name) for name, answer in present.items()}, str(pause))
        if len(sites.first) < len(present) or os.uname().nodename not in sites.first:
            raise ConfigError(
                f"--min-hosts needs hosts with distinct names, and the launcher on one of them. It runs on {os.uname().nodename}, "
                f"and the hosts call themselves {', '.join(answer.hostname for answer in present.values())}"
            )
        if absent := self._absent(present):
            say(f"training on {len(present)} of {len(self._listed.names)} hosts, without {absent}")
        mpirun = without_bridges(mpirun, list(present.values()))
        request = request._replace(
            ranks=sum(host in present for host in hosts), hosts=self._listed.only(present, scratch / "hosts")
        )
        request = self._prepare(mpirun, request._replace(command=("env", sites.assignment(), *request.command)))
        self._has_asked_to_pause = self._has_lost_host = False
        is_over = threading.Event()
        threading.Thread(target=self._watch, args=[set(present), pause, is_over], daemon=True).start()
        try:
            job = run_once(mpirun, request, self._stop)
            return job, self._has_asked_to_pause and not pause.exists()
        finally:
            is_over.set()
            pause.unlink(missing_ok=True)

    def _watch(self, used: set[str], pause: Path, is_over: threading.Event) -> None:
        """End the job if one of its hosts falls silent, and ask it to pause if another answers."""
        before = used
        while not is_over.wait(WATCH_SECONDS):
            now = set(self._answers())
            if is_over.is_set() or self._stop.child is None:
                return
            if silent := used - now - before:
                say(f"no answer from {', '.join(sorted(silent))}: ending the job")
                self._has_lost_host = True
                end_job(self._stop.child)
                return
            if (back := (now & before) - used) and not self._has_asked_to_pause:
                say(f"{', '.join(sorted(back))} answered, and will join at the next peers.save")
                pause.touch()
                self._has_asked_to_pause = True
            before = now
