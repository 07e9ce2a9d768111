"""launch/setup.sh builds the kernels when their sources change, and not when it only adds packages."""

import os
import shutil
import subprocess

import pytest

from tests.support.nested_pytest import ROOT

SOURCES = ["setup.py", "decentral/kernels/dense.c", "decentral/kernels/buffers.h"]
STAND_IN = """#!/bin/sh
case "$*" in
  *--editable*) echo "build with $CPPFLAGS"; exit ${BUILD_STATUS:-0} ;;
esac
"""


@pytest.fixture
def set_up(tmp_path):
    """Run the script with stand-ins for Python and MPI. Return a line for each build."""
    shutil.copytree(ROOT / "launch", tmp_path / "launch")
    for name in *SOURCES, ".venv/bin/python", "bin/mpirun", "bin/mpicc":
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(STAND_IN)
        path.chmod(0o755)

    def run(*words, status=0, **variables):
        variables.update(PATH=f"{tmp_path}/bin:{os.defpath}", BUILD_STATUS=str(status))
        command = ["bash", "launch/setup.sh", *words]
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60)
        assert done.returncode == status, done.stderr
        return [line for line in done.stdout.splitlines() if line.startswith("build with")]

    return run


def test_more_packages_need_no_build(set_up):
    assert set_up()
    assert not set_up("core")
    assert not set_up("test")


@pytest.mark.parametrize("name", SOURCES)
def test_a_changed_source_is_built(set_up, tmp_path, name):
    set_up()
    (tmp_path / name).write_text("changed")
    assert set_up()


def test_a_failed_installation_is_repeated(set_up):
    set_up(status=1)
    assert set_up()
