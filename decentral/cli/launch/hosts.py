"""Ask the hosts of a job with short jobs: which of them answer, which get no rank, and what disks and networks they have.

mpirun does not start while a host is missing, and may wait for it without a word.
"""

import os
import re
import subprocess
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

from decentral.cli.launch.host_list import HostList
from decentral.cli.launch.mpirun import Mpirun
from decentral.cli.launch.request import Request

PROBE_SECONDS = 20
PROBES_AT_ONCE = 64
REACHES_HOSTS = re.compile(r"--?(prefix|launch-agent|tune|launcher(-exec)?|bootstrap(-exec)?|iface)")
"""The options with one value that say how hosts are reached."""
QUESTION = """
test -e "$0" && shared=yes
site=$(ompi_info --path sysconfdir --parsable 2>/dev/null | sed -n 's/^path:sysconfdir://p')
grep -qs '^ *btl_tcp_if_' ~/.openmpi/mca-params.conf "${site:-$OPAL_PREFIX/etc}/openmpi-mca-params.conf" && chosen=yes
echo "decentral-host;$(uname -n);$shared;$chosen;"$(ls /sys/class/net 2>/dev/null)";"
sleep 1"""
"""A shell script, whose argument is a file of the launcher. It sleeps because mpirun may hang after ranks that end at once."""
ANSWER = re.compile(r"decentral-host;(.*?);(.*?);(.*?);(.*?);")


@dataclass(frozen=True)
class Answer:
    """What one rank says about its host."""

    hostname: str
    shares_folder: bool
    """Whether it sees the launcher's working folder. That is tested only for a job with restarts."""
    chooses_interfaces: bool
    """Whether a parameter file there says which network interfaces Open MPI uses."""
    interfaces: list[str]


@dataclass
class Survey:
    """The state of the listed hosts."""

    answers: list[Answer] = field(default_factory=list)
    missing: dict[str, str] = field(default_factory=dict)
    """The hosts that did not answer, each with the error output of mpirun."""
    unused: list[str] = field(default_factory=list)


def survey_hosts(mpirun: Mpirun, request: Request) -> Survey:
    """Start a short job that is placed like the real one. If it does not reach every host, ask each host alone."""
    names = HostList.of(request).names
    if not names or mpirun.name == "srun":
        return Survey()
    with ExitStack() as stack:
        marker = ""
        if request.restarts:
            with suppress(OSError):
                marker = stack.enter_context(tempfile.NamedTemporaryFile(prefix=".decentral-", dir=".")).name
        probe = _Probe(mpirun, request._replace(command=()).words(), marker)
        placed, _ = probe.result()
        if len(placed) < request.ranks:
            placed = []
        used = {answer.hostname for answer in placed}
        if len(used) >= len(names):
            return Survey(placed)
        answers, missing = ask_each(mpirun, request, names, marker)
    unused = []
    if used and ":" not in request.command:  # A colon starts a further program, with ranks of its own.
        unused = [name for name, answer in answers.items() if answer.hostname not in used]
    if used:  # The job can start, so an entry that fails alone is no host, like "^name".
        missing = {}
    return Survey(list(answers.values()), missing, unused)


def ask_each(
    mpirun: Mpirun, request: Request, names: list[str], marker: str = "", script: str = QUESTION
) -> tuple[dict[str, Answer], dict[str, str]]:
    """Start one rank on each of these hosts. Returns the answers, and the error output for the hosts that gave none."""
    listed = HostList.of(request)
    answers, missing = {}, {}
    with tempfile.TemporaryDirectory(prefix="decentral-hosts-") as scratch:
        for first in range(0, len(names), PROBES_AT_ONCE):
            probes = {}
            for number, name in enumerate(names[first : first + PROBES_AT_ONCE]):
                host = listed.only([name], Path(scratch, str(number)))
                probes[name] = _Probe(mpirun, [*_reaching_options(request), "-n", "1", *host], marker, script)
            for name, probe in probes.items():
                found, errors = probe.result()
                if found:
                    answers[name] = found[0]
                else:
                    missing[name] = errors
    return answers, missing


def without_hosts(mpirun: Mpirun, request: Request, missing: list[str], scratch: Path) -> Request:
    """Return the request restricted to the other hosts and to their slots. A hostfile is written into `scratch`."""
    listed = HostList.of(request)
    hosts = listed.only(set(listed.names) - set(missing), scratch / "hosts")
    slots, _ = _Probe(mpirun, [*_reaching_options(request), *hosts]).result()  # without -n, one rank per slot
    return request._replace(ranks=min(len(slots) or request.ranks, request.ranks), hosts=hosts)


def _reaching_options(request: Request) -> list[str]:
    """Return the user's options that may say how hosts are reached."""
    kept: list[str] = []
    for index, option in enumerate(request.options):
        if option.endswith("mca"):
            kept += request.options[index : index + 3]
        elif REACHES_HOSTS.fullmatch(option):
            kept += request.options[index : index + 2]
        elif REACHES_HOSTS.fullmatch(option.partition("=")[0]):
            kept.append(option)
    return kept


class _Probe:
    """A running job whose ranks answer `QUESTION`."""

    def __init__(self, mpirun: Mpirun, options: list[str], marker: str = "", script: str = QUESTION) -> None:
        self._deadline = time.monotonic() + PROBE_SECONDS
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115 (`result` closes it)
        words = [*options, "sh", "-c", script, marker or "/dev/null/none"]
        self._process = mpirun.start(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self._errors)

    def result(self) -> tuple[list[Answer], str]:
        """Wait for the job, and return its answers and its error output."""
        with self._errors:
            output = os.fsdecode(probe_output(self._process, self._deadline))
            self._errors.seek(0)
            errors = self._errors.read().decode(errors="replace").strip()
        answers = [
            Answer(hostname, bool(shared), bool(chosen), interfaces.split())
            for hostname, shared, chosen, interfaces in ANSWER.findall(output)
        ]
        return answers, errors


def probe_output(probe: subprocess.Popen[bytes], deadline: float) -> bytes:
    """Return what a probe has printed until the deadline, and end it."""
    with probe:
        try:
            return probe.communicate(timeout=max(deadline - time.monotonic(), 0.1))[0]
        except subprocess.TimeoutExpired as expired:
            probe.terminate()
            try:
                probe.wait(max(deadline + 2 - time.monotonic(), 0.1))
            except subprocess.TimeoutExpired:
                probe.kill()
            return expired.output or b""
