"""Start programs under mpirun."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.neighborhood import launched

MPIRUN = shutil.which("mpirun", path=os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", ""))))
pytestmark = pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun")
PLAIN_MPIRUN = ("/bin/sh", "-c", 'rm -rf "${TMPDIR:-/tmp}/ompi.$$"; exec "$@"', "sh", str(MPIRUN))
"""The start of a command for mpirun. Open MPI fails if a killed mpirun with the same process ID has left its folder."""
PERMISSIONS = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
}
"""Open MPI needs these to run as root, and with more ranks than cores."""


def environment() -> dict[str, str]:
    path = os.pathsep.join(p for p in (str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")) if p)
    return {**os.environ, **PERMISSIONS, "OMP_NUM_THREADS": "1", "PYTHONPATH": path}


def start(ranks: int, *arguments: str) -> subprocess.Popen[str]:
    command = [*PLAIN_MPIRUN, "-n", str(ranks), sys.executable, *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment())


def mpirun(ranks: int, *arguments: str, seconds: float = 60) -> tuple[int, str, str]:
    with start(ranks, *arguments) as process:  # Open pipes would fail a later test, when they are collected.
        try:
            out, err = process.communicate(timeout=seconds)
        finally:
            process.kill()
    return process.returncode, out, err


def ours(err: str) -> list[str]:
    """What we say, without the warning that the machine is busy."""
    return [line for line in err.splitlines() if line.startswith("decentral: ") and "warning: 1 KiB" not in line]


RUN = ("-m", "decentral", "run", "small.toml")
APART = (
    "-c",
    "import sys; from decentral import cli, runner; runner.run_folder.LARGE = 0; sys.exit(cli.main(sys.argv[2:]))",
    "decentral",
)
"""The command `decentral`, whose ranks write their own rows to checkpoints, as those of large states do."""
