"""The conda environments with other MPIs, which environments.sh creates."""

import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(sys.prefix, "conda")
ENVIRONMENTS = {"mpich": ROOT / "envs" / "decentral", "intel": ROOT / "envs" / "intel"}
TRANSPORTS = {"UCX_TLS": "tcp,self,sm", "FI_PROVIDER": "tcp"}
"""On some virtual machines, both MPIs otherwise choose a network device that does not work, and abort in MPI_Init."""


def python(mpi: str) -> Path:
    return ENVIRONMENTS[mpi] / "bin" / "python"


@cache
def activated(mpi: str) -> dict[str, str]:
    """Return the variables of a shell in which this environment is active. Skips the test if there is none."""
    micromamba = shutil.which("micromamba")
    if micromamba is None:
        pytest.skip("other MPIs: there is no micromamba, which installs them")
    if not (ROOT / "installed").exists():
        pytest.skip("other MPIs: on x86-64, bash tests/mpis/environments.sh installs them")
    plain = {"PATH": "/usr/bin:/bin:/usr/sbin:/sbin", "HOME": os.path.expanduser("~"), "MAMBA_ROOT_PREFIX": str(ROOT)}
    command = [micromamba, "run", "--prefix", ENVIRONMENTS[mpi], "env", "-0"]
    listed = subprocess.run(command, env=plain, capture_output=True, text=True, check=True).stdout
    return dict(entry.split("=", 1) for entry in listed.split("\0") if entry) | transports()


def transports() -> dict[str, str]:
    """Return the settings of UCX and libfabric. Those of the caller take precedence."""
    return TRANSPORTS | {name: value for name, value in os.environ.items() if name.startswith(("UCX_", "FI_"))}
