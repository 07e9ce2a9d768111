"""The paths for large inputs give the results of those for small inputs. `tests/thresholds.py` selects them."""

import ast
import json
import os
import shutil
import subprocess
import sys
from contextlib import chdir
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests import thresholds
from tests.runner import sized_runs
from tests.support.mpirun import MPIRUN, mpirun
from tests.support.released_runs import read_final, read_trace

NAMES = list(sized_runs.CASES if find_spec("torch") else sized_runs.CONVEX)
PRINT_VALUES = """
import importlib, json, sys
rows = json.loads(sys.argv[1])
print(json.dumps([getattr(importlib.import_module("decentral." + module), name) for module, name, _ in rows]))
"""


@pytest.fixture(scope="module")
def usual_runs(tmp_path_factory):
    """A folder with the inputs, and with the uninterrupted runs at the usual thresholds in "straight"."""
    folder = tmp_path_factory.mktemp("thresholds")
    with chdir(folder):
        sized_runs.write_inputs()
        for name in NAMES:
            decentral.run(sized_runs.configured(name, "straight"))
    return folder


@pytest.fixture
def workspace(usual_runs, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(usual_runs, tmp_path / "work"))


def assert_same_result(name):
    straight = sized_runs.configured(name, "straight").folder
    resumed = sized_runs.configured(name, "resumed").folder
    for read in (read_final, read_trace):
        expected = read(straight)
        found = read(resumed)
        assert found.keys() == expected.keys()
        for key in expected:
            np.testing.assert_allclose(found[key], expected[key], rtol=1e-9, atol=1e-12, err_msg=f"{name}: {key}")


@pytest.mark.parametrize("name", NAMES)
def test_a_resumed_run_has_the_same_result_with_low_thresholds(name, workspace, low_thresholds):
    sized_runs.run_in_two_halves(name)
    assert_same_result(name)


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.warm
def test_resumed_runs_on_ranks_have_the_same_results_with_low_thresholds(workspace, low_thresholds):
    status, _, err = mpirun(3, sized_runs.__file__, *NAMES, seconds=300)
    assert status == 0, err
    for name in NAMES:
        assert_same_result(name)
        checkpoints = sized_runs.configured(name, "resumed").folder / "checkpoint"
        assert len(list(checkpoints.glob(f"round-{sized_runs.ROUNDS}.*"))) == 3  # Only a large state is in parts.


def test_every_threshold_exists_and_is_low_in_a_new_process(low_thresholds):
    rows = [row for row in thresholds.THRESHOLDS if find_spec("torch") or not thresholds.needs_torch(row[0])]
    environment = os.environ | {"MPI4PY_RC_INITIALIZE": "false"}
    command = [sys.executable, "-c", PRINT_VALUES, json.dumps(rows)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [value for _, _, value in rows]


def test_a_module_that_imports_a_threshold_has_a_row_of_its_own():
    listed = {(f"decentral.{module}", name) for module, name, _ in thresholds.THRESHOLDS}
    package = Path(decentral.__file__).parent
    copies = set()
    for path in package.rglob("*.py"):
        module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
        for statement in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(statement, ast.ImportFrom):
                names = [alias.name for alias in statement.names if (statement.module, alias.name) in listed]
                copies.update((module, name) for name in names)
    assert copies
    assert copies - listed == set()
