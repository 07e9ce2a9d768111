"""A machine whose mpirun is a stub."""

import os
from pathlib import Path

import pytest

from decentral import host

BEGUN, ENDED = (f"""printf '\\036decentral-status {{"event": "{event}"}}\\n'""" for event in ("begun", "ended"))
"""Shell commands that report a status as a run does."""


def stub(folder: Path, text: str, version: str = "mpirun (Open MPI) 5.0.11") -> None:
    (folder / "mpirun").write_text(f'#!/bin/sh\n[ "$1" = --version ] && {{ echo "{version}"; exit; }}\n{text}\n')
    (folder / "mpirun").chmod(0o755)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder on a machine with 8 cores, Open MPI 5 and no scheduler."""
    stub(tmp_path, "")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {"PATH": f"{tmp_path}:/usr/bin:/bin"})
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    (tmp_path / "cgroup").write_text("0::/")
    monkeypatch.setattr(host, "GROUP", tmp_path / "cgroup")
    monkeypatch.setattr(host, "LIMITS", tmp_path)
    monkeypatch.setattr("decentral.cli.launch.search_path", lambda _: os.environ["PATH"])
    return tmp_path
