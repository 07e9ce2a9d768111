"""A failure shows at once, ends its job, and can be repeated alone."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.nested_pytest import ROOT, run_pytest

ON_RANKS = """
import os, pytest
from mpi4py import MPI
def test_before(): open("before", "w").close()
@pytest.mark.parametrize("case", ["a b"])
def test_broken(rank, case):
    assert rank == 0 or os.path.exists("fixed"), "the reason"
    MPI.COMM_WORLD.Barrier()
"""
DRAWN = """
from hypothesis import Phase, settings
def test_phases(): assert Phase.shrink not in settings(max_examples=3).phases
"""
STAND_IN = """#!/bin/sh
echo "$0 $*" >>calls
case "$0 $*" in
  *own_cores*) echo 2 ;;
  *"$BROKEN"*) exit 1 ;;
esac
"""


def test_a_failure_is_printed_before_the_next_test(tmp_path):
    _, out = run_pytest(tmp_path, "import os\ndef test_a(): assert 0, 'the reason'\ndef test_b(): os._exit(9)")
    assert "FAILED test_sample.py::test_a" in out and "the reason" in out


def test_a_failing_rank_ends_its_job_and_all_ranks_repeat_its_test(tmp_path):
    options = "-p", "pytest_mpi", "--with-mpi"
    status, out = run_pytest(tmp_path, ON_RANKS, *options, "--record-failures=record", ranks=2)
    assert status != 0 and "the reason" in out and "did not end" not in out, out
    (tmp_path / "before").unlink()
    (tmp_path / "fixed").touch()
    status, out = run_pytest(tmp_path, ON_RANKS, *options, "--repeat-failures=record", ranks=2)
    assert status == 0 and "1 passed" in out, out
    assert not (tmp_path / "before").exists()


def test_a_file_that_could_not_be_imported_is_repeated_whole(tmp_path):
    run_pytest(tmp_path, "import absent", "-p", "xdist", "-n", "1", "--record-failures=record")
    (tmp_path / "test_other.py").write_text("import absent")
    status, out = run_pytest(tmp_path, "def test_a(): pass\ndef test_b(): pass", "--repeat-failures=record")
    assert status == 0 and "2 passed" in out, out


@pytest.mark.parametrize("shrink", [0, 1])
def test_hypothesis_shrinks_on_request(tmp_path, shrink):
    status, out = run_pytest(tmp_path, DRAWN, prelude=f"import os; os.environ['DECENTRAL_SHRINK'] = '{shrink}'")
    assert status == shrink, out


@pytest.mark.parametrize("seconds, code, status", [("100", "exit(3)", 3), ("0.1", "import time; time.sleep(99)", 124)])
def test_the_time_limit(seconds, code, status):
    command = [sys.executable, ROOT / "launch/support/time_limit.py", seconds, sys.executable, "-c", code]
    assert subprocess.run(command, timeout=120).returncode == status


@pytest.fixture
def script(tmp_path):
    """Run launch/test.sh with stand-ins, and without GNU's own programs. Return its status and its stages."""
    for folder in (
        "launch",
        "tests/mpis",
        "tests/gpu",
        ".venv/bin",
        ".pytest_cache/stages",
        ".pytest_cache/times",
        "bin",
    ):
        (tmp_path / folder).mkdir(parents=True)
    shutil.copy(ROOT / "launch/test.sh", tmp_path / "launch")
    tools = [f".venv/bin/{name}" for name in ("python", "ruff", "mypy", "mkdocs")]
    for name in "launch/setup.sh", "launch/floors.sh", "tests/mpis/environments.sh", "tests/gpu/stage.sh", *tools:
        (tmp_path / name).write_text(STAND_IN)
        (tmp_path / name).chmod(0o755)
    for name in "bash", "dirname", "mktemp", "rm", "cat":
        os.symlink(shutil.which(name), tmp_path / "bin" / name)

    def run(*words, broken="no command"):
        variables = {"PATH": str(tmp_path / "bin"), "BASH_COMPAT": "32", "BROKEN": broken}
        command = ["bash", "launch/test.sh", *words]
        done = subprocess.run(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True, timeout=60)
        return done.returncode, [line[3:] for line in done.stdout.splitlines() if line.startswith("== ")]

    return run


def test_stages_run_alone(script):
    assert script() == (0, ["style", "format", "core", "core-ranks"])
    for stage in script("--all")[1]:
        assert script("--stage", stage) == (0, [stage])
    assert script("--stage", "rank") == script("--stage") == (2, [])


def test_the_times_of_the_last_run_are_kept(script, tmp_path):
    script("--stage", "style")
    script("--stage", "types", "manual")
    lines = (tmp_path / ".pytest_cache/times/stages").read_text().splitlines()
    assert [line.split()[0] for line in lines] == ["types", "manual"]


def test_the_workflow_has_a_machine_for_every_stage(script):
    yaml = pytest.importorskip("yaml", reason="MkDocs is not installed")
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    named = " ".join(workflow["jobs"]["test"]["strategy"]["matrix"]["stages"]).split()
    assert script("--stage", *named) == (0, named)
    assert {*script("--all")[1], "gpu", "long"} == {*named, "mpis"}  # .ci/run installs the other MPIs for each.


def test_the_gpu_stage_runs_only_on_request(script):
    assert "gpu" not in script("--all")[1]
    assert script("--stage", "gpu", broken="gpu/stage.sh") == (1, ["gpu"])
    assert script("--failed") == (0, ["gpu"])


@pytest.mark.parametrize("broken, stage", [("mypy", "types"), ("-n 8", "layout"), ("floors.sh", "floors")])
def test_only_the_failed_stage_is_repeated(script, broken, stage):
    stages = "style format mpis types manual ranks layout serial floors numerics slurm".split()
    assert script("--all", broken=broken) == (1, stages)
    assert script("--failed", broken=broken) == (1, [stage])
    assert script("--failed") == (0, [stage])
    assert script("--failed") == (0, [])


@pytest.mark.parametrize("broken", ["-m venv", "-m pip", "import torch", "-m pytest"])
def test_the_floors_fail_unless_their_tests_have_run_with_pytorch(tmp_path, broken):
    """Stand-ins take the place of a micromamba that fails, and of every Python."""
    (tmp_path / "launch/support").mkdir(parents=True)
    for name in "launch/floors.sh", "launch/support/requirements-test.txt":
        shutil.copy(ROOT / name, tmp_path / name)
    programs = tmp_path / ".venv" / "bin"
    programs.mkdir(parents=True)
    python = (
        STAND_IN
        + 'case "$*" in *floors.py*) echo numpy==1; echo torch==2 ;; "-m venv"*) mkdir -p $3/bin; cp $0 $3/bin/python ;; esac'
    )
    for name, text in {"python": python, "python3.14": python, "micromamba": "#!/bin/sh\nexit 1"}.items():
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    variables = {"PATH": f"{programs}:{os.defpath}", "BROKEN": broken}
    assert subprocess.run(["bash", "launch/floors.sh"], cwd=tmp_path, env=variables, timeout=60).returncode != 0
    calls = (tmp_path / "calls").read_text().splitlines()
    assert broken in calls[-1]
    assert all("torch==2" in call for call in calls if "-m pip" in call)
