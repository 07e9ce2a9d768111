"""The emulated hosts of launch/lab.sh, for the scripts that measure on them. They run from the root of the repository."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

LAB = ["bash", "launch/lab.sh"]
HOSTS = 4
TIMEOUT_SECONDS = 600


@contextmanager
def hosts(rate: str, latency: str, *options: str) -> Iterator[None]:
    """Keep the hosts up inside the context. Their TCP uses CUBIC, Linux's default, whatever this machine has chosen."""
    subprocess.run([*LAB, "up", str(HOSTS), "--rate", rate, "--latency", latency, *options], check=True)
    try:
        for number in range(1, HOSTS + 1):
            route = ["ip", "route", "replace", "10.77.0.0/24", "dev", "eth0", "congctl", "cubic"]
            subprocess.run([*LAB, "on", f"{os.environ.get('LAB', 'lab')}{number}", *route], check=True)
        yield
    finally:
        subprocess.run([*LAB, "down"], check=True)


def launch(module: str, *arguments: str) -> None:
    """Run a Python module with one rank on each host."""
    command = [sys.executable, "-m", module, *arguments]
    subprocess.run([*LAB, "run", "-n", str(HOSTS), *command], check=True, timeout=TIMEOUT_SECONDS)


def check_hosts(comm: Any) -> None:
    """Raise RuntimeError unless each rank has a host of its own. COLLECTIVE."""
    names = comm.allgather(socket.gethostname())
    if len(set(names)) != HOSTS:
        raise RuntimeError(f"the ranks are on {names}, and not on {HOSTS} hosts")
