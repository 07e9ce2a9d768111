"""The runs of 0.5.0 open, resume and export.

Each is stored twice: stopped in "results", and finished and exported in "straight".
"""

import shutil
from importlib.util import find_spec

import numpy as np
import pytest

import decentral
from tests.compat.archives import unpacked
from tests.support.released_runs import FirstRound, assert_close, read_final, read_trace, stored_folder

EXAMPLES = unpacked("0.5.0") / "runs"
NEEDS_TORCH = pytest.mark.skipif(not find_spec("torch"), reason="PyTorch is not installed")
NAMES = sorted(path.stem for path in EXAMPLES.glob("*.toml"))
NETWORKS = [pytest.param(name, marks=NEEDS_TORCH) for name in NAMES if name != "arrays"]
RUNS = ["arrays", *NETWORKS]


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(EXAMPLES, tmp_path / "work"))


@pytest.mark.parametrize("name", RUNS)
def test_a_run_keeps_its_folder(name):
    for out in ("results", "straight"):
        folder = stored_folder(out, name)
        assert decentral.load(f"{name}.toml", [f"out={out}", "data.objective=benchmark"]).folder == folder
        assert decentral.load(folder / "config.toml").folder == folder


@pytest.mark.parametrize("name", RUNS)
def test_a_finished_run_is_returned_and_extended(name):
    stored = read_final(stored_folder("straight", name))
    outcome = decentral.run(decentral.load(f"{name}.toml", ["out=straight"]), resume=True)
    assert outcome.again
    np.testing.assert_array_equal(outcome.x, stored["x"])
    watch = FirstRound()
    decentral.run(decentral.load(f"{name}.toml", ["out=straight", "rounds=10"]), resume=True, watch=watch)
    assert watch.first == 8


@pytest.mark.parametrize("name", RUNS)
def test_a_stopped_run_ends_with_the_models_and_metrics_of_the_release(name):
    finished = stored_folder("straight", name)
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch)
    assert watch.first == 4
    assert_close(name, read_final(outcome.folder), read_final(finished))
    assert_close(name, read_trace(outcome.folder), read_trace(finished))


@pytest.mark.core
def test_one_checkpoint_has_a_file_for_each_rank():
    assert len(list(stored_folder("results", "task-parts").glob("checkpoint/round-4.*"))) == 2


@pytest.mark.core
@pytest.mark.parametrize("name", NETWORKS)
def test_a_finished_run_exports_the_weights_that_the_release_exported(name):
    safetensors = pytest.importorskip("safetensors.numpy", reason="safetensors is not installed")
    folder = stored_folder("straight", name)
    for agent, file in [(None, "model.safetensors"), (1, "agent-1.safetensors")]:
        expected = safetensors.load_file(folder / file)
        exported = safetensors.load_file(decentral.export(folder, file, agent=agent))
        assert exported.keys() == expected.keys()
        assert_close(name, exported, expected)


@pytest.mark.core
@pytest.mark.parametrize(("out", "status"), [("straight", "finished"), ("results", "failed")])
def test_the_runs_are_compared(out, status, command):
    result = command("compare", out, "--csv")
    assert result.status == 0, result.err
    assert result.out.count(f",{status},") == len(NAMES)


@pytest.mark.usefixtures("blank_figures")
def test_a_report_shows_a_metric_of_the_task(command):
    folder = stored_folder("straight", "task-admm")
    result = command("report", folder)
    assert result.status == 0, result.err
    assert "test_size" in (folder / "report.html").read_text()
