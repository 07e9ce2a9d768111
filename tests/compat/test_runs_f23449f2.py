"""The runs, the study and the tuning of 0.6.0 open, resume and export.

`make_runs_f23449f2.py` wrote each of `NAMES` twice: stopped in "results", and finished and exported in "straight".
"""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import RunWarning
from decentral.storage.records import read_best
from decentral.study import grid
from tests.compat.test_runs_0359691 import FirstRound, assert_close, read_final, read_trace, stored_folder

pytestmark = pytest.mark.core
safetensors = pytest.importorskip("safetensors.numpy", reason="safetensors is not installed")
pytest.importorskip("torch", reason="PyTorch is not installed")

EXAMPLES = Path(__file__).parent / "f23449f2" / "runs"
EXPECTED = json.loads((EXAMPLES / "expected.json").read_text())
NETWORKS = ["epochs", "best", "mean", "sites"]
NAMES = [*NETWORKS, "uniform"]


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(EXAMPLES, tmp_path / "work"))
    monkeypatch.syspath_prepend(Path("vendored").absolute())


def pooled_by_samples(folder):
    """Return the correct statistics of "sites". The release weighted them equally, in spite of data.weighting."""
    rows = read_final(folder)["statistics"]
    samples = 8 + 8 * np.arange(len(rows))
    means, variances = rows[:, :4], rows[:, 4:8]
    mean = np.average(means, axis=0, weights=samples)
    variance = np.average(variances + (means - mean) ** 2, axis=0, weights=samples)
    return {"2.running_mean": mean, "2.running_var": variance}


@pytest.mark.parametrize("name", NAMES)
def test_a_finished_run_keeps_its_folder_and_is_returned_and_extended(name):
    folder = stored_folder("straight", name)
    assert decentral.load(folder / "config.toml").folder == folder
    outcome = decentral.run(decentral.load(f"{name}.toml", ["out=straight"]))
    assert outcome.again and outcome.folder == folder
    np.testing.assert_array_equal(outcome.x, read_final(folder)["x"])

    longer = "epochs=3" if name == "epochs" else "rounds=10"
    watch = FirstRound()
    decentral.run(decentral.load(f"{name}.toml", ["out=straight", longer]), resume=True, watch=watch)
    assert watch.first == 8


@pytest.mark.parametrize("name", NAMES)
def test_a_stopped_run_ends_with_the_models_and_metrics_of_the_release(name):
    finished = stored_folder("straight", name)
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch)
    assert watch.first == 4 and outcome.folder == stored_folder("results", name)
    assert_close(name, read_final(outcome.folder), read_final(finished))
    expected = read_trace(finished)
    if name == "sites":  # See `pooled_by_samples`.
        del expected["test_loss"]
    assert_close(name, read_trace(outcome.folder), expected)
    assert outcome.record.get("best", {}) == pytest.approx(read_best(finished) or {})


@pytest.mark.parametrize("name", NETWORKS)
def test_a_finished_run_exports_the_weights_that_the_release_exported(name):
    folder = stored_folder("straight", name)
    (file,) = folder.glob("*.safetensors")
    expected = safetensors.load_file(file)
    if name == "sites":
        expected |= pooled_by_samples(folder)
    exported = safetensors.load_file(decentral.export(folder, "new.safetensors", best=name == "best"))
    assert exported.keys() == expected.keys()
    assert_close(name, exported, expected)


def test_a_run_that_stopped_early_is_returned_with_its_best_model():
    outcome = decentral.run("patience.toml")
    assert outcome.again and "stopped early" in outcome.why
    assert (outcome.rounds, outcome.record["best"]["round"]) == (20, 16)


def test_a_run_with_accepted_changes_still_says_so():
    with pytest.warns(RunWarning, match="the code of problem.task changed at round 4"):
        assert decentral.run("repaired.toml").again


def test_the_study_continues_and_all_runs_are_compared(command):
    stopped = grid.load("study.toml").runs[0].experiment.folder
    assert command("study", "study.toml").status == 0
    np.testing.assert_allclose(read_final(stopped)["x"], EXPECTED["study"], rtol=1e-9, atol=1e-12)
    assert command("compare", "results/study", "--csv").out.count(",finished,") == 2
    assert command("compare", "straight", "--csv").out.count(",finished,") == len(NAMES)


def test_the_tuning_continues():
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", workers=1)
    assert [trial["cost"] for trial in tuning.done().values()][:2] == EXPECTED["trials"]
    assert len(list(Path("results/tuned-tune").glob("*/run.json"))) == 3


@pytest.mark.parametrize("edit", ["record.early_stopping=4", "schedule.milestones=[30]"])
def test_a_run_that_stopped_early_goes_on(edit):
    watch = FirstRound()
    outcome = decentral.run(decentral.load("patience.toml", [edit]), accept_changes=True, watch=watch)
    fresh = decentral.run(decentral.load("patience.toml", [edit, "out=empty"]))
    assert (watch.first, outcome.rounds) == (20, fresh.rounds)
    assert outcome.record["best"] == pytest.approx(fresh.record["best"])
    assert [change["what"] for change in outcome.record.get("changes", [])] in ([], [["schedule.milestones"]])


def test_a_later_best_model_of_an_old_folder_is_not_given_to_a_shorter_run():
    stopped = stored_folder("results", "best")
    with np.load(stopped / "best.npz") as file:
        later = dict(file) | {"round": 8, "value": 1.0}
    np.savez(stopped / "best.npz", **later)
    assert decentral.run(decentral.load("best.toml", ["rounds=6"]), resume=True).record["best"]["round"] <= 6
