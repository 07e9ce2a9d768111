"""Put `rank_start.py` before a user's program, with what no rank knows by itself: the others' hosts, and a port."""

import os
import random
import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import suppress

from decentral.cli.launch import rank_start
from decentral.cli.launch.hosts import probe_output
from decentral.cli.launch.mpirun import HOSTFILES, SCHEDULERS, Mpirun, say
from decentral.cli.launch.program import subcommand
from decentral.cli.launch.request import Request
from decentral.errors import ConfigError

START = (sys.executable, "-P", "-S", rank_start.__file__)
PORTS = range(15000, 29400)
"""Below PyTorch's default ports, and those that the system could give to a connection before rank 0 listens."""
PROBE_SECONDS = 120


def with_torch_variables(mpirun: Mpirun, request: Request) -> Request:
    """Return a request whose ranks start with the environment variables of torchrun."""
    if subcommand(request.command):
        return request
    hosts = [rank_start.FROM_SLURM] if mpirun.name == "srun" else _hosts(mpirun, request)
    if hosts is None:
        say("warning: RANK and the other variables of torchrun are not set, because the ranks' hosts are unknown")
        return request
    address = os.environ.get("MASTER_ADDR") or rank_start.FIRST_HOST
    port = os.environ.get("MASTER_PORT") or str(_free_port())
    return request._replace(command=(*START, ",".join(hosts), address, port, *request.command))


def _hosts(mpirun: Mpirun, request: Request) -> list[str] | None:
    """Return the host of each rank, or None if they are unknown. If they may differ, a short job finds them."""
    has_several_programs = ":" in request.command
    if has_several_programs or not shutil.which(request.command[0], path=mpirun.variables["PATH"]):
        return None
    places_ranks = (*SCHEDULERS, *HOSTFILES, "HYDRA_HOST_FILE", "I_MPI_HYDRA_HOST_FILE")
    if not (request.hosts or request.options or any(map(os.environ.get, places_ranks))):
        return ["localhost"] * request.ranks
    words = request._replace(command=START).words()
    probe = mpirun.start(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    output = probe_output(probe, time.monotonic() + PROBE_SECONDS)
    found = dict(re.findall(r"rank (\d+) is on ([^;]*);", os.fsdecode(output)))
    if len(found) != request.ranks:
        return None
    return [found[rank] for rank in sorted(found, key=int)]


def _free_port() -> int:
    """Return a port that is free on this host. It is random, so that jobs that start together get different ones."""
    for port in random.SystemRandom().sample(PORTS, min(len(PORTS), 100)):
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            return port
    raise ConfigError(f"found no free port from {PORTS[0]} to {PORTS[-1]}: set MASTER_PORT")
