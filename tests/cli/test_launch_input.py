"""`decentral launch` leaves the standard input to the calling shell, unless the ranks may read it."""

import os
import subprocess
import sys

import pytest

from tests.support.stub_mpirun import ENDED, stub

OPEN_MPI = "mpirun (Open MPI) 5.0.11"
HYDRA = "HYDRA build details:"
JOB = {"SLURM_JOB_ID": "1", "SLURM_NTASKS": "2"}
LAUNCH = """
import os, sys
from decentral.cli import launch
launch.search_path = lambda _: os.environ["PATH"]
sys.exit(launch.launch(sys.argv[1:]))
"""


@pytest.mark.parametrize(("version", "variables", "words", "taken"), [
    (OPEN_MPI, {}, "job.toml", ""), (OPEN_MPI, {}, "--restarts 1 job.toml", ""), (HYDRA, {}, "job.toml", ""),
    (OPEN_MPI, JOB, "study job.toml", ""), (OPEN_MPI, {}, "train.py", "next"), (OPEN_MPI, {}, "run /dev/stdin", "next"),
])  # fmt: skip
def test_who_gets_the_input(version, variables, words, taken, tmp_path):
    stub(tmp_path, f"/bin/cat >> taken; {ENDED}", version)
    (tmp_path / "srun").symlink_to("mpirun")
    (tmp_path / "job.toml").touch()
    (tmp_path / "train.py").touch()
    command = [sys.executable, "-c", LAUNCH, "-n", "2", *words.split()]
    environment = os.environ | variables | {"PATH": str(tmp_path)}
    subprocess.run(command, input=b"next", cwd=tmp_path, env=environment, timeout=60, check=True)
    assert (tmp_path / "taken").read_text() == taken
