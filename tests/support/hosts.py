"""The emulated hosts of launch/lab.sh."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.commands import TEXT
from tests.support.mpirun import MPIRUN, environment
from tests.waiting import SLEEPING_RANKS

SCRIPT = Path(__file__).parents[2] / "launch" / "lab.sh"
NAME = f"test{os.getpid()}-"


def variables() -> dict[str, str]:
    kept = {k: v for k, v in environment().items() if not k.startswith(("PRTE_", "OMPI_MCA"))}
    return {**kept, **SLEEPING_RANKS, "LAB": NAME, "DECENTRAL_VENV": str(Path(sys.executable).parents[1])}


def start(*arguments: str, new_session: bool = False, **others: str) -> subprocess.Popen[str]:
    command = ["bash", str(SCRIPT), *arguments]
    return subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=variables() | others,
        start_new_session=new_session,
    )


def lab(*arguments: str, **others: str) -> tuple[int, str, str]:
    process = start(*arguments, **others)
    out, err = process.communicate(timeout=120)
    return process.returncode, out, err


def namespaces() -> list[str]:
    return [
        line.split()[0]
        for line in subprocess.check_output(["ip", "netns"], text=True).splitlines()
        if line.startswith(NAME)
    ]


@pytest.fixture
def three_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(TEXT)
    if MPIRUN is None or "Open MPI) 5" not in subprocess.check_output([MPIRUN, "--version"], text=True):
        pytest.skip("needs Open MPI 5")
    status, _, err = lab("up", "3")
    if status == 2:
        pytest.skip(err)
    assert status == 0, err
    yield
    lab("down")
    assert not namespaces()
