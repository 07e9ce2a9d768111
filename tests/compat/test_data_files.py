"""A run that 0.1.0 began continues with the rows and features that it began with."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.experiment.own_data import as_benchmark
from decentral.runner.running import attempt
from tests.compat.archives import unpacked
from tests.compat.stored_examples import StopAfter, Stopped
from tests.support.checkpoints import latest
from tests.support.mpirun import MPIRUN, mpirun
from tests.support.released_runs import stored_folder
from tests.support.watching import Watch

pytestmark = pytest.mark.core

EXAMPLES = unpacked("0.1.0") / "tables"
EXPECTED = json.loads((EXAMPLES / "expected.json").read_text())


@pytest.fixture(autouse=True)
def examples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(EXAMPLES, tmp_path / "work"))


def assert_ends_as_uninterrupted(x: np.ndarray, name: str) -> None:
    np.testing.assert_allclose(x, EXPECTED[name], rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("name", EXPECTED)
def test_a_checkpoint_resumes_with_its_rows(name: str) -> None:
    watch = Watch()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch)
    assert any("assigns the rows as version 0.1.0 did" in said for said in watch.said)
    assert_ends_as_uninterrupted(outcome.x, name)


def test_the_checkpoint_suffices_without_the_record() -> None:
    experiment = decentral.load("agent-column.toml")
    (stored_folder("results", "agent-column") / "run.json").unlink()
    assert_ends_as_uninterrupted(decentral.run(experiment, resume=True, watch=Watch()).x, "agent-column")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["agent-column", "agent-column-and-fault"])
def test_the_rows_stay_after_a_second_stop(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "HEARTBEAT", 0)
    experiment = decentral.load(f"{name}.toml", ["record.checkpoint=10"])
    with pytest.raises(Stopped):
        decentral.run(experiment, resume=True, watch=StopAfter(31))
    assert latest(as_benchmark(experiment)).round == 30
    assert_ends_as_uninterrupted(decentral.run(experiment, resume=True, watch=Watch()).x, name)


def test_a_resumed_run_predicts_with_the_agent_as_a_feature() -> None:
    outcome = decentral.run("agent-column.toml", resume=True, watch=Watch())
    assert outcome.record["data"]["columns"] == ["x", "agent"]
    assert decentral.predict(outcome, [[5.0, 1], [-5.0, 1]]).tolist() == [1, 0]


def test_a_new_run_in_the_same_process_assigns_rows_by_the_column() -> None:
    elsewhere = decentral.load("agent-column.toml", ["out=new"])
    before = decentral.run(elsewhere, watch=Watch())
    resumed = decentral.run("agent-column.toml", resume=True, watch=Watch())
    after = decentral.run("agent-column.toml", force=True, watch=Watch())
    assert_ends_as_uninterrupted(resumed.x, "agent-column")
    assert after.record["data"]["columns"] == ["x"]
    np.testing.assert_array_equal(after.x, before.x)


@pytest.mark.slow
@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_a_checkpoint_resumes_with_its_rows_on_two_ranks() -> None:
    status, _, err = mpirun(2, "-m", "decentral", "run", "agent-column.toml", "--resume")
    assert status == 0, err
    with np.load(stored_folder("results", "agent-column") / "final.npz") as final:
        assert_ends_as_uninterrupted(final["x"], "agent-column")
