"""A working folder in which a user starts jobs with one MPI."""

import os
import pty
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

from decentral.storage.records import read_final
from tests.mpis import conda
from tests.slurm.cluster import PATIENCE, wait_for

FILES = Path(__file__).parents[1] / "slurm" / "files"


class Shell:
    """A working folder, with the environment of one MPI. That of the tests themselves is "own"."""

    def __init__(self, mpi, folder):
        self.mpi, self.folder = mpi, folder
        self.variables = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        if mpi != "own":
            self.variables = conda.activated(mpi)
        shutil.copytree(FILES, folder, dirs_exist_ok=True)

    def run(self, *command, **variables):
        return subprocess.run(
            command, cwd=self.folder, env=self.variables | variables, input="", capture_output=True, text=True, timeout=PATIENCE
        )  # fmt: skip

    def final_model(self, *words):
        done = self.run("decentral", *words)
        assert done.returncode == 0, done.stdout + done.stderr
        [file] = self.folder.glob("results/*/final.npz")
        return read_final(file).tobytes(), done.stdout

    def ranks(self):
        return [int(file.name.removeprefix("ready-")) for file in self.folder.glob("ready-*")]

    @contextmanager
    def held(self, ranks, *words):
        """Launch a job in a terminal, and yield the launcher and the terminal once so many ranks are in their rounds."""
        (self.folder / "hold").touch()
        terminal, inside = pty.openpty()
        with (self.folder / "log").open("w") as log:
            launcher = subprocess.Popen(
                ["setsid", "--ctty", "decentral", "launch", *words],
                cwd=self.folder, env=self.variables, stdin=inside, stdout=log, stderr=log,
            )  # fmt: skip
        try:
            wait_for(lambda: len(self.ranks()) == ranks or launcher.poll() is not None, self.log)
            assert launcher.poll() is None, self.log()
            yield launcher, terminal
        finally:
            for process in filter(is_running, [launcher.pid, *self.ranks()]):
                os.kill(process, signal.SIGKILL)
            launcher.wait()
            os.close(terminal)
            os.close(inside)
            (self.folder / "hold").unlink()

    def log(self):
        return (self.folder / "log").read_text()


def is_running(process):
    with suppress(OSError):
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False
