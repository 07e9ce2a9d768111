"""The marker `warm`: the Python processes of a test, such as its ranks, are forks of a server that has imported PyTorch.

That import takes most of the time of a small job. The process that the test or mpirun has started stays as a stand-in: it
passes on signals, and ends with the status of the fork. `decentral launch` and processes on emulated hosts start as usual.

Do not mark a test of imports, of PyTorch's shutdown, of memory or of the tree of processes, or one that stops a
process from outside with SIGSTOP. `DECENTRAL_COLD=1` ignores the marker, and so does every system but Linux.
"""

import os
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.startup import warm_client

SCRIPT = Path(__file__).with_name("startup") / "warm_server.py"
SERVERS = pytest.StashKey["Servers"]()


class Servers:
    """The servers of one process of pytest."""

    def __init__(self):
        self.folder = tempfile.TemporaryDirectory(prefix="warm-", dir="/tmp")  # The path of a socket must be short.
        self.processes = []
        variables = os.environ | {"OMP_NUM_THREADS": "1"}
        for number in range(warm_client.SERVERS):
            command = [sys.executable, SCRIPT, self.folder.name, str(number)]
            self.processes.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables)
            )
        for process in self.processes:
            assert process.stdout.readline() == b"ready\n"

    def processor_seconds(self):
        """Return the time of the servers, and of their forks that have ended."""
        ticks = 0
        for process in self.processes:
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2].split()
            ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
        return ticks / os.sysconf("SC_CLK_TCK")

    def stop(self):
        for process in self.processes:
            process.stdin.close()
            process.stdout.close()
            process.wait()
        self.folder.cleanup()


def is_possible():
    return sys.platform == "linux" and os.environ.get("DECENTRAL_COLD") != "1" and find_spec("torch") is not None


def pytest_configure(config):
    config.addinivalue_line("markers", "warm: the processes of this test are forked from one that has imported PyTorch")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Unlike a fixture, this also reaches the jobs that the fixtures of a module start."""
    if not item.get_closest_marker("warm") or not is_possible():
        return (yield)
    if SERVERS not in item.config.stash:
        item.config.stash[SERVERS] = Servers()
    os.environ[warm_client.FOLDER] = item.config.stash[SERVERS].folder.name
    try:
        return (yield)
    finally:
        del os.environ[warm_client.FOLDER]
        time.sleep(0.05)  # The server learns the processor time of a fork just after the test has seen its end.


def pytest_unconfigure(config):
    if SERVERS in config.stash:
        config.stash[SERVERS].stop()
