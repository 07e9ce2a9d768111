"""Decide on which hosts each start of a job runs, and wait for hosts that it cannot do without."""

import re
import time
from collections.abc import Callable
from pathlib import Path

from decentral.cli.launch.across_hosts import without_bridges
from decentral.cli.launch.host_list import HostList
from decentral.cli.launch.hosts import PROBE_SECONDS, ask_each, survey_hosts, without_hosts
from decentral.cli.launch.mpirun import Mpirun, say
from decentral.cli.launch.request import Request
from decentral.errors import ConfigError

WAIT_SECONDS = 600
PAUSE_SECONDS = 2


def check_hosts(mpirun: Mpirun, request: Request) -> tuple[Mpirun, bool]:
    """Name the hosts that do not answer or get no rank, before the first start.

    Returns:
        The mpirun for the networks of these hosts, and whether all of them see the working folder.
    """
    survey = survey_hosts(mpirun, request)
    if survey.missing and request.restarts:
        say(_cannot_start(survey.missing))
        if missing := wait_for(mpirun, request, list(survey.missing), is_stopped=lambda: False):
            raise ConfigError(f"still no answer from {', '.join(missing)}, so the job was not started")
        survey = survey_hosts(mpirun, request)
    if survey.missing:
        raise ConfigError(_cannot_start(survey.missing))
    if survey.unused:
        say(
            f"warning: -n {request.ranks} puts no rank on {', '.join(survey.unused)}, so no data are read there. "
            "To use all hosts, start more ranks or give the others fewer slots"
        )
    return without_bridges(mpirun, survey.answers), all(answer.shares_folder for answer in survey.answers)


def _cannot_start(missing: dict[str, str]) -> str:
    errors = next(iter(missing.values()))
    message = (
        f"MPI started no process on {', '.join(missing)} within {PROBE_SECONDS} s. Each host must accept ssh without "
        "a prompt, have MPI at the same path, and be able to connect back to this host, with no firewall or NAT between"
    )
    paragraph = re.sub(r"(?m)^-+\n", "", errors).partition("\n\n")[0]
    if paragraph:
        message += f". mpirun said:\n{paragraph}"
    return message


def wait_for(mpirun: Mpirun, request: Request, missing: list[str], is_stopped: Callable[[], bool]) -> list[str]:
    """Wait until these hosts answer, and return those that have not when the time is over."""
    seconds = request.wait
    if seconds is None:
        seconds = WAIT_SECONDS
    say(f"waiting up to {seconds} s (--wait) for {', '.join(missing)}, which may hold data or a part of the checkpoint")
    deadline = time.monotonic() + seconds
    while missing and time.monotonic() < deadline and not is_stopped():
        time.sleep(PAUSE_SECONDS)
        missing = list(ask_each(mpirun, request, missing)[1])
    return missing


class Restarts:
    """Places the restarts of a lost run. Agents move only if all hosts share the working folder, and --wait is not given."""

    def __init__(self, mpirun: Mpirun, shares_folder: bool, scratch: Path, is_stopped: Callable[[], bool]) -> None:
        self._mpirun = mpirun
        self._may_move = shares_folder
        self._scratch = scratch
        self._is_stopped = is_stopped
        self.left_out: list[str] = []
        """The hosts that the last start went without."""

    def place(self, request: Request, has_begun: bool) -> Request | None:
        """Return the next start, or None if a host that it needs stays away. `has_begun` is about the last start."""
        names = HostList.of(request).names
        missing = list(ask_each(self._mpirun, request, names)[1])
        if self._is_stopped():
            return None
        if missing and missing == self.left_out and not has_begun:  # They hold files outside the working folder.
            self._may_move = False
        self.left_out = []
        message = "the run was lost, and goes on from its last checkpoint"
        if 0 < len(missing) < len(names) and self._may_move and request.wait is None:
            self.left_out = missing
            fewer = without_hosts(self._mpirun, request, missing, self._scratch)
            say(f"{message}, with {fewer.ranks} of {request.ranks} ranks: no answer from {', '.join(missing)}")
            return fewer
        if missing:
            missing = wait_for(self._mpirun, request, missing, self._is_stopped)
        if missing:
            say(f"the run is unfinished: no answer from {', '.join(missing)}. When all hosts are back, add --resume")
            return None
        say(message)
        return request
