"""The plugins of the suite: time limits, the selection of files and cases, processor times and warm starts."""

import subprocess
import sys
from itertools import combinations
from pathlib import Path

import pytest

from tests import all_cases, times, warm_starts
from tests.support.mpirun import MPIRUN, PLAIN_MPIRUN, environment
from tests.support.nested_pytest import run_pytest

HANGING = """
import time
import pytest
from mpi4py import MPI
from tests import hangs

hangs.SECONDS = 1

@pytest.mark.time_limit(60)
def test_long():
    time.sleep(2.5)

@pytest.mark.parametrize("sender", [1])
def test_stuck(sender):
    if MPI.COMM_WORLD.rank != sender:
        MPI.COMM_WORLD.recv(source=sender)
"""
SELECTED = """
import pytest
@pytest.mark.core
def test_marked(): pass
def test_unmarked(): pass
"""
BUSY_CHILD = """
import subprocess, sys
def test_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass"])
"""
LENIENT = "-W", "ignore::pytest.PytestUnknownMarkWarning"


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_a_hanging_test_ends_the_job_and_is_named(tmp_path: Path) -> None:
    status, out = run_pytest(tmp_path, HANGING, ranks=2)
    assert status != 0
    assert "FAILED test_sample.py::test_stuck[rank0of2-1] - it did not end within 1 s" in out, out
    assert "in test_stuck" in out
    assert "test_long" not in out


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_mpirun_starts_with_the_process_id_of_a_killed_one(tmp_path: Path) -> None:
    leave_folder = 'mkdir "$TMPDIR/ompi.$$"; touch "$TMPDIR/ompi.$$/pmix.$(hostname -s).tool"; exec "$@"'
    command = ["/bin/sh", "-c", leave_folder, "sh", *PLAIN_MPIRUN, "-n", "1", "echo", "started"]
    variables = environment() | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
    assert done.stdout == "started\n", done.stderr


@pytest.mark.parametrize(
    ("expression", "summary"),
    [("core and not mpi", "1 passed, 1 deselected"), ("not core", "1 error"), ("core and mpi or not mpi", "1 error")],
)
def test_a_file_is_imported_only_if_it_may_have_selected_tests(tmp_path: Path, expression: str, summary: str) -> None:
    (tmp_path / "test_other.py").write_text("import absent_module")
    _, out = run_pytest(tmp_path, SELECTED, "-m", expression, *LENIENT)
    assert summary in out, out


def test_the_folder_of_the_gpu_stage_is_not_collected(tmp_path: Path) -> None:
    for folder, text in {"gpu": "import absent_module", "kernels/gpu": "def test_emulated(): pass"}.items():
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "test_device.py").write_text(text)
    status, out = run_pytest(tmp_path, "")
    assert status == 0 and "1 passed in" in out, out


def test_a_marker_from_another_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "shared.py").write_text("import pytest\nimportant = pytest.mark.core")
    status, out = run_pytest(tmp_path, "from shared import important\n@important\ndef test_it(): pass", *LENIENT)
    assert status == 4
    assert "takes the marker core from another file" in out


@pytest.mark.parametrize(("expression", "summary"), [("core and not mpi", "1 passed"), ("not mpi", "3 passed")])
def test_a_slow_test_leaves_only_the_core(tmp_path: Path, expression: str, summary: str) -> None:
    module = SELECTED + "@pytest.mark.core\n@pytest.mark.slow\ndef test_slow(): pass"
    _, out = run_pytest(tmp_path, module, "-m", expression, *LENIENT)
    assert summary in out, out


def test_the_summary_has_the_time_of_each_folder_and_of_its_slowest_tests(tmp_path: Path) -> None:
    run_pytest(tmp_path, BUSY_CHILD, "--record-times=times")
    seconds, name = (tmp_path / "times").read_text().split()
    assert float(seconds) >= 0.28 and name == "test_sample.py::test_child"

    lines = ["2 tests/a/x.py::slow[1]", "3 tests/a/x.py::slow[2]", "0.4 tests/a/x.py::fast", "9 tests/b/c/y.py::other"]
    shown = [" ".join(line.split()) for line in times.summary(lines)]
    assert shown == [
        "Processor time of the tests: 14 s",
        "9 s tests/b",
        "9 s c/y.py::other",
        "5 s tests/a",
        "5 s x.py::slow",
    ]


def test_covering_cases_have_every_value_of_two_axes_and_every_pair_of_three(monkeypatch) -> None:
    monkeypatch.setattr(all_cases, "ALL_CASES", False)
    assert all_cases.covering("abc", "xy") == [("a", "x"), ("b", "y"), ("c", "x")]
    cases = all_cases.covering("abc", "xy", "12")
    assert len(cases) < 12 and len({pair for case in cases for pair in combinations(case, 2)}) == 6 + 6 + 4
    monkeypatch.setattr(all_cases, "ALL_CASES", True)
    assert len(set(all_cases.covering("abc", "xy", "12"))) == 12


FRESH = """
import os, sys
assert "torch" not in sys.modules
import torch
print(os.getcwd(), "torch._dynamo" in sys.modules, torch.initial_seed(), flush=True)
sys.exit(3)
"""


@pytest.mark.warm
@pytest.mark.skipif(not warm_starts.is_possible(), reason="warm starts are off")
def test_a_warm_process_has_its_own_folder_seed_and_status(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FRESH]
    first, second = (
        subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60) for _ in range(2)
    )
    assert first.returncode == 3 and first.stdout.startswith(f"{tmp_path} True "), first.stderr
    assert first.stdout != second.stdout
