"""Leave out the hosts that do not answer: mpirun does not start while one is missing."""

from __future__ import annotations

import os
import re
import subprocess
import time
from pathlib import Path

from decentral.cli.launch.mpirun import HOSTFILES, Mpirun
from decentral.cli.launch.request import Request

PROBE_SECONDS = 20


def on_answering_hosts(mpirun: Mpirun, request: Request, scratch: Path) -> tuple[Request, list[str]]:
    """Return the request restricted to the hosts that answer and to their slots, and the names of the other hosts.

    A shortened hostfile is written into the folder `scratch`.
    """
    option, value = request.hosts or ("--hostfile", next(filter(None, map(os.environ.get, HOSTFILES)), ""))
    is_file = option.endswith(("file", "-f"))
    try:
        entries = Path(value).read_text(errors="replace").splitlines() if is_file else value.split(",")
    except OSError:  # no hostfile: this machine alone, or the hosts of a scheduler
        return request, []
    names = sorted(set(filter(None, map(_host, entries))))
    deadline = time.monotonic() + PROBE_SECONDS
    probes = {name: _probe(mpirun, request, "-n", "1", "--host", name, command=("sleep", "1")) for name in names}
    missing = [name for name, probe in probes.items() if probe_output(probe, deadline) is None]
    if len(missing) in (0, len(names)):
        return request, []
    entries = [entry for entry in entries if _host(entry) not in missing]
    if is_file:
        (scratch / "hosts").write_text("\n".join(entries) + "\n")
    hosts = (option, str(scratch / "hosts") if is_file else ",".join(entries))
    every_slot = _probe(mpirun, request, *hosts, command=("sh", "-c", "echo; sleep 1"))  # without -n
    slots = (probe_output(every_slot, time.monotonic() + PROBE_SECONDS) or b"").count(b"\n")
    return request._replace(ranks=min(slots or request.ranks, request.ranks), hosts=hosts), missing


def _host(entry: str) -> str:
    """The name in "a:3" or "a slots=3"; the empty string for a comment."""
    return re.split(r"[\s:#]", entry.strip())[0]


def _probe(mpirun: Mpirun, request: Request, *where: str, command: tuple[str, ...]) -> subprocess.Popen[bytes]:
    """Start a command as ranks are started: with the user's MCA parameters, which may say how hosts are reached."""
    options = request.options
    parameters = [word for i, option in enumerate(options) if option.endswith("mca") for word in options[i : i + 3]]
    return mpirun.start(
        [*parameters, *where, *command], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )


def probe_output(probe: subprocess.Popen[bytes], deadline: float) -> bytes | None:
    """What a probe printed, or None if it failed or missed the deadline."""
    with probe:
        try:
            output, _ = probe.communicate(timeout=max(deadline - time.monotonic(), 0.1))
        except subprocess.TimeoutExpired:
            if probe.poll() == 0:  # a daemon still holds the pipe
                return b""
            probe.terminate()
            try:
                probe.wait(2)
            except subprocess.TimeoutExpired:
                probe.kill()
            return None
    return output if probe.returncode == 0 else None
