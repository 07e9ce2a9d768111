"""Which processes are ranks, and the one message for those that were started together but cannot work together."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from decentral import launcher
from decentral.errors import LaunchError
from decentral.neighborhood.ranks import Ranks
from tests.commands import Command
from tests.support.mpirun import MPIRUN, environment, mpirun

pytestmark = [
    pytest.mark.core,
    pytest.mark.skipif(MPIRUN is None or launcher.launched() > 1, reason="needs mpirun, outside of mpirun"),
]
STEP = "SLURM_STEP_NUM_TASKS=2 SLURM_PROCID=1 SLURM_LOCALID=0"


def variables(text: str) -> dict[str, str]:
    return dict(word.split("=") for word in text.split())


@pytest.mark.parametrize(
    ("given", "size", "rank", "local"),
    [
        ("SLURM_JOB_ID=7 SLURM_NTASKS=4 SLURM_PROCID=0 WORLD_SIZE=4", 0, 0, 0),  # a batch script
        (STEP, 2, 1, 0),
        (f"{STEP} PMIX_RANK=1 PMIX_NAMESPACE=slurm.pmix.7.0", 2, 1, 0),
        (f"{STEP} PMIX_RANK=5 PMIX_NAMESPACE=prterun-1", 6, 5, 0),
        (f"{STEP} OMPI_COMM_WORLD_SIZE=8 OMPI_COMM_WORLD_RANK=6 OMPI_COMM_WORLD_LOCAL_RANK=2", 8, 6, 2),
        (f"{STEP} MPI_LOCALNRANKS=4 MPI_LOCALRANKID=3 PMI_SIZE=8 PMI_RANK=7", 8, 7, 3),
        (f"{STEP} FLUX_JOB_SIZE=8 FLUX_TASK_RANK=5 FLUX_TASK_LOCAL_ID=1", 8, 5, 1),
        ("MPI_LOCALNRANKS=1 MPI_LOCALRANKID=0 PMI_ID=2", 3, 2, 0),
        ("JSM_NAMESPACE_SIZE=8 JSM_NAMESPACE_RANK=5 JSM_NAMESPACE_LOCAL_RANK=1 PMIX_RANK=5", 8, 5, 1),
        ("PALS_RANKID=1 PALS_LOCAL_RANKID=1 PALS_LOCAL_SIZE=4", 4, 1, 1),
        ("PMIX_RANK=0", 2, 0, 0),
    ],
)
def test_the_variables_of_launchers(monkeypatch: pytest.MonkeyPatch, given: str, size: int, rank: int, local: int):
    for name, value in variables(given).items():
        monkeypatch.setenv(name, value)
    launcher.refuse_torchrun()
    assert (launcher.launched(), launcher.launched_rank(), launcher.local_rank()) == (size, rank, local)
    for name in (*launcher.SIZE, *launcher.RANK):  # as the workers of a study do
        monkeypatch.delenv(name, raising=False)
    assert launcher.launched() == 0


@pytest.mark.parametrize("more", ["", "PMI_SIZE=2 PMI_RANK=0", "PMIX_RANK=0 PMIX_NAMESPACE=slurm.pmix.7.0"])
def test_a_command_in_the_shell_of_srun_is_one_process(monkeypatch: pytest.MonkeyPatch, more: str) -> None:
    for name, value in variables(f"{STEP} SLURM_PROCID=0 SLURM_PTY_PORT=1 {more}").items():
        monkeypatch.setenv(name, value)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as shell:
        monkeypatch.setenv("SLURM_TASK_PID", str(shell.pid))
        assert launcher.launched() == 0 and Ranks.start().comm is None
        monkeypatch.setattr(os, "getpgrp", lambda: shell.pid)  # srun -n 2 --pty decentral run
        assert launcher.launched() == 2


@pytest.mark.skipif(not os.path.exists("/proc/self/stat"), reason="needs Linux")
@pytest.mark.parametrize(("step", "size"), [("batch", 0), ("0", 2)])
def test_a_job_that_was_submitted_from_that_shell(monkeypatch: pytest.MonkeyPatch, step: str, size: int) -> None:
    """sbatch passes the variables of the shell's step on."""
    for name, value in variables(f"{STEP} SLURM_PROCID=0 SLURM_PTY_PORT=1").items():
        monkeypatch.setenv(name, value)
    daemon = [f"slurmstepd: [7.{step}]", "-c", "sh -c 'echo $$; exec cat'; true"]
    with subprocess.Popen(daemon, executable="bash", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        monkeypatch.setenv("SLURM_TASK_PID", job.stdout.readline().strip())
        assert launcher.launched() == size


def test_mpich_under_open_mpi_gets_a_hint(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "2")
    for library in "Open MPI v5.0.11", "MPICH 5.0.2":
        launcher.warn_of_foreign_library(library)
        assert ("use that library's mpiexec" in capsys.readouterr().err) == ("MPICH" in library)


@pytest.mark.slow
def test_a_launcher_that_sets_only_pmix_rank() -> None:
    script = """
import os
for name in [name for name in os.environ if name.startswith("OMPI_COMM_WORLD")]:
    del os.environ[name]
from decentral.neighborhood.ranks import Ranks
assert Ranks.start().size == 2
"""
    status, _, err = mpirun(2, "-c", script)
    assert status == 0, err


@pytest.mark.parametrize("name", ["run", "study", "tune", "check"])
def test_torchrun_gets_one_message(name: str, config: Path, command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", "1")
    for local_rank in "", "0", "1":
        monkeypatch.setenv("LOCAL_RANK", local_rank)
        result = command(name, config)
        assert result.status == 2 and ("decentral launch -n 2" in result.err) == (local_rank != "1")
    with pytest.raises(LaunchError, match="torchrun"):
        Ranks.start()
    assert os.listdir() == [config.name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("WORLD_SIZE=2 RANK=0", "torchrun"),
        (f"{STEP} SLURM_PROCID=0", "DECENTRAL_SRUN_MPI"),
        (STEP, ""),
        ("PALS_RANKID=1", "several processes but each sees a world of size 1"),
    ],
)
def test_a_script_is_refused_without_a_traceback(given: str, message: str) -> None:
    script = "import decentral.neighborhood.ranks as r; r.exits.REPORT_SECONDS = 0; r.Ranks.start()"
    env = environment() | variables(given) | {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self"}
    done = subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2 and message in done.stderr and "Traceback" not in done.stderr
    assert done.stderr.count("decentral: ") == bool(message)
