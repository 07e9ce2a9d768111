"""The runs, studies and tunings of the releases from 0.6.0 on open, resume and export.

Each of `NAMES` is stored twice: stopped in "results", and finished in "straight". The `NETWORKS` are also exported.
"""

import json
import runpy
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import RunWarning
from decentral.report import Run
from decentral.storage.records import read_best
from decentral.study import grid
from tests.compat.archives import unpacked, versions_since
from tests.support.folders import contents
from tests.support.released_runs import FirstRound, assert_close, read_final, read_trace, stored_folder

pytestmark = pytest.mark.core
safetensors = pytest.importorskip("safetensors.numpy", reason="safetensors is not installed")
pytest.importorskip("torch", reason="PyTorch is not installed")


def finished_runs(examples, pattern):
    """Return the names of the runs in "straight" that have a file with this pattern."""
    names = [file.parent.name.rpartition("-")[0] for file in examples.glob(f"straight/*/{pattern}")]
    assert names
    return sorted(names)


EXAMPLES = {release: unpacked(release) / "runs" for release in versions_since("0.6.0")}
EXPECTED = {release: json.loads((folder / "expected.json").read_text()) for release, folder in EXAMPLES.items()}
NAMES = {release: finished_runs(folder, "run.json") for release, folder in EXAMPLES.items()}
NETWORKS = {release: finished_runs(folder, "*.safetensors") for release, folder in EXAMPLES.items()}
WRONG_STATISTICS = ("0.6.0", "sites")
"""See `pooled_by_samples`."""
WITH_SHARES = ("0.7.0", "epochs")
"""Its schedule has shares of the run, so another length is a change."""
SPARSIFIED = ("top-k-auto", "admm-top-k", "admm-rand-k")
"""Before 0.18.0, `ideal_bits` had 32 bits for each of their values, which are float64."""
OF_0_6 = pytest.mark.parametrize("release", ["0.6.0"])
OF_0_7 = pytest.mark.parametrize("release", ["0.7.0"])
OF_0_12 = pytest.mark.parametrize("release", ["0.12.0"])


def for_each(names):
    """Parametrize a test by the releases and the names of their runs."""
    return pytest.mark.parametrize(
        ("release", "name"), [(release, name) for release in names for name in names[release]]
    )


@pytest.fixture(params=EXAMPLES)
def release(request):
    return request.param


@pytest.fixture(autouse=True)
def examples(release, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(EXAMPLES[release], tmp_path / "work"))
    monkeypatch.syspath_prepend(Path("vendored").absolute())


def stored_record(folder):
    return json.loads((folder / "run.json").read_text())


def assert_whole(record, stored):
    """Assert that a record has each stored entry. It may have more, also in its nested tables."""
    if isinstance(stored, dict):
        for key, value in stored.items():
            assert key in record
            assert_whole(record[key], value)
    elif isinstance(stored, list):
        for found, value in zip(record, stored, strict=True):
            assert_whole(found, value)
    else:
        np.testing.assert_equal(record, stored)  # NaN equals NaN


def run_folders(folder):
    """Return the content of each run folder in a folder."""
    return {record.parent: contents(record.parent) for record in Path(folder).glob("*/run.json")}


def pooled_by_samples(folder):
    """Return the correct statistics of "sites". 0.6.0 weighted them equally, in spite of data.weighting."""
    rows = read_final(folder)["statistics"]
    samples = 8 + 8 * np.arange(len(rows))
    means, variances = rows[:, :4], rows[:, 4:8]
    mean = np.average(means, axis=0, weights=samples)
    variance = np.average(variances + (means - mean) ** 2, axis=0, weights=samples)
    return {"2.running_mean": mean, "2.running_var": variance}


@pytest.mark.slow
@for_each(NAMES)
def test_a_finished_run_keeps_its_folder_and_is_returned_and_extended(release, name):
    folder = stored_folder("straight", name)
    stored = stored_record(folder)
    assert decentral.load(folder / "config.toml").folder == folder
    outcome = decentral.run(decentral.load(f"{name}.toml", ["out=straight"]), resume=True)
    assert outcome.again and outcome.folder == folder
    np.testing.assert_array_equal(outcome.x, read_final(folder)["x"])
    assert_whole(outcome.record, stored)

    longer = "epochs=3" if name == "epochs" else "rounds=10"
    watch = FirstRound()
    experiment = decentral.load(f"{name}.toml", ["out=straight", longer])
    decentral.run(experiment, resume=True, accept_changes=(release, name) == WITH_SHARES, watch=watch)
    assert watch.first == 8


@pytest.mark.slow
@for_each(NAMES)
def test_a_stopped_run_ends_with_the_models_and_metrics_of_the_release(release, name):
    finished = stored_folder("straight", name)
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch)
    assert watch.first == 4 and outcome.folder == stored_folder("results", name)
    assert_close(name, read_final(outcome.folder), read_final(finished))
    expected = read_trace(finished)
    if (release, name) == WRONG_STATISTICS:
        del expected["test_loss"]
    if name in SPARSIFIED and int(release.split(".")[1]) < 18:
        added = read_trace(outcome.folder)["ideal_bits"] - expected.pop("ideal_bits")
        assert (added % 32 == 0).all() and ((added > 0) == (expected["round"] > 4)).all()
    assert_close(name, read_trace(outcome.folder), expected)
    assert outcome.record.get("best", {}) == pytest.approx(read_best(finished) or {})
    stored = stored_record(finished)
    if name == "admm-top-k" and stored["parameters"].get("edge_update") == "zero-sum":  # The plain one ran.
        stored["parameters"]["edge_update"] = "plain"
    for key in stored.keys() & {"parameters", "changes", "schedule"}:
        assert_whole(outcome.record[key], stored[key])


@pytest.mark.slow
def test_each_entry_of_each_run_json_is_read():
    folders = [file.parent for file in Path().rglob("run.json")]
    assert folders
    for folder in folders:
        stored = stored_record(folder)
        assert_whole(Run.read(folder).record, stored)


@pytest.mark.slow
@OF_0_7
@pytest.mark.parametrize(("name", "entry"), [("target", "worst_at_target"), ("diverged", "advice"), ("fault", "lost")])
def test_a_run_with_another_ending_is_returned_whole(name, entry):
    stored = stored_record(stored_folder("results", name))
    assert stored[entry]
    outcome = decentral.run(f"{name}.toml", resume=True)
    assert outcome.again
    assert_whole(outcome.record, stored)


@pytest.mark.parametrize(("release", "name"), [("0.12.0", "target")])
def test_a_stopped_run_reaches_its_target_in_the_round_of_the_release(name):
    reached = stored_folder("reached", name)
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch)
    assert watch.first == 4 and outcome.status == stored_record(reached)["status"]
    assert_close(name, read_trace(outcome.folder), read_trace(reached))
    assert_close(name, read_final(outcome.folder), read_final(reached))


@pytest.mark.parametrize(("release", "name"), [("0.13.0", "auto-rounds")])
def test_a_stopped_run_has_the_rows_of_the_release_and_meets_its_target_between_the_last_two(name):
    """That release checked the target only in its rows."""
    released = read_trace(stored_folder("reached", name))
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch)
    assert watch.first == 4 and outcome.status == "target"
    found = read_trace(outcome.folder)
    is_released = np.isin(found["round"], released["round"][:-1])  # It lacked the early rows.
    assert_close(name, {key: found[key][is_released] for key in found}, {key: released[key][:-1] for key in released})
    assert released["round"][-2] < outcome.rounds <= released["round"][-1]


@OF_0_12
def test_a_run_whose_agents_did_not_learn_still_says_so(command):
    stored = stored_record(stored_folder("results", "unlearned"))
    outcome = decentral.run("unlearned.toml", resume=True)
    assert outcome.again and outcome.record["agents_losses"] == stored["agents_losses"]
    assert "did not learn" in command("compare", str(outcome.folder)).out


@pytest.mark.slow
@for_each(NETWORKS)
def test_a_finished_run_exports_the_weights_that_the_release_exported(release, name):
    folder = stored_folder("straight", name)
    (file,) = folder.glob("*.safetensors")
    expected = safetensors.load_file(file)
    if (release, name) == WRONG_STATISTICS:
        expected |= pooled_by_samples(folder)
    exported = safetensors.load_file(decentral.export(folder, "new.safetensors", best=name == "best"))
    assert exported.keys() == expected.keys()
    assert_close(name, exported, expected)


@pytest.mark.slow
def test_a_run_that_stopped_early_is_returned_with_its_best_model():
    outcome = decentral.run("patience.toml", resume=True)
    assert outcome.again and "stopped early" in outcome.why
    assert (outcome.rounds, outcome.record["best"]["round"]) == (20, 16)


def test_a_run_with_accepted_changes_still_says_so():
    with pytest.warns(RunWarning, match="the code of problem.task changed at round 4"):
        assert decentral.run("repaired.toml", resume=True).again


@pytest.mark.slow
def test_the_study_continues_and_all_runs_are_compared(release, command):
    stopped = grid.load("study.toml").runs[0].experiment.folder
    assert command("study", "study.toml", "--resume").status == 0
    np.testing.assert_allclose(read_final(stopped)["x"], EXPECTED[release]["study"], rtol=1e-9, atol=1e-12)
    assert command("compare", "results/study", "--csv").out.count(",finished,") == 2
    assert command("compare", "straight", "--csv").out.count(",finished,") == len(NAMES[release])


@pytest.mark.slow
def test_the_tuning_continues(release):
    journal = Path("results/tuned-tune/journal.log").read_text()
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", resume=True, workers=1)
    assert [trial["cost"] for trial in tuning.done().values()][:2] == EXPECTED[release]["trials"]
    assert tuning.key in journal  # A new series would find the same costs in the stored run folders.
    assert len(list(Path("results/tuned-tune").glob("*/run.json"))) == 3


@OF_0_7
def test_a_tuned_study_is_returned_without_a_new_run(release):
    expected = EXPECTED[release]["tuned_study"]
    trials = run_folders("results/graphs-tune")
    winners = run_folders(expected["folder"])
    frame = decentral.run_study("graphs.toml", trials=2, goal="grad_norm_sq", resume=True, workers=1, quiet=True)
    assert frame.attrs["folder"] == expected["folder"]
    assert frame["folder"].tolist() == expected["runs"]
    assert run_folders("results/graphs-tune") == trials
    assert run_folders(expected["folder"]) == winners


@pytest.mark.slow
@OF_0_7
def test_a_tuned_study_takes_its_trials_from_the_journal_and_continues(command):
    for folder in run_folders("results/graphs-tune"):
        shutil.rmtree(folder)
    result = command("tune", "graphs.toml", "--trials", "3", "--for", "grad_norm_sq", "--workers", "1", "--resume")
    assert result.status == 0, result.err
    assert len(run_folders("results/graphs-tune")) == 2  # the third trial on each graph


@OF_0_7
def test_a_tuned_study_is_compared_under_the_labels_of_its_graphs(release, command):
    result = command("compare", EXPECTED[release]["tuned_study"]["folder"])
    assert result.status == 0, result.err
    assert "Chain" in result.out and "Triangle" in result.out


@OF_0_7
def test_a_study_of_a_graph_object_is_returned_without_a_new_run(monkeypatch):
    stored = run_folders("results/sweep")
    monkeypatch.setattr(decentral, "run_study", partial(decentral.run_study, resume=True), raising=False)
    frame = runpy.run_path("sweep.py")["frame"]
    assert [Path(folder) for folder in frame["folder"]] == list(stored)
    assert run_folders("results/sweep") == stored


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "edit"),
    [("0.6.0", "record.early_stopping=4"), ("0.6.0", "schedule.milestones=[30]"), ("0.7.0", "record.early_stopping=4")],
)
def test_a_run_that_stopped_early_goes_on(edit):
    watch = FirstRound()
    outcome = decentral.run(decentral.load("patience.toml", [edit]), accept_changes=True, watch=watch)
    edits = [edit, "out=empty"]
    if edit.startswith("schedule"):  # The patience begins anew, so this run gets further than one from round 0.
        edits += ["record.early_stopping=0", f"rounds={outcome.rounds}"]
        waits_from = max(20, outcome.record["best"]["round"])
        assert outcome.rounds == waits_from + outcome.record["early_stopping"]["rounds"]
    fresh = decentral.run(decentral.load("patience.toml", edits))
    assert (watch.first, outcome.rounds) == (20, fresh.rounds)
    assert outcome.record["best"] == pytest.approx(fresh.record["best"])
    assert [change["what"] for change in outcome.record.get("changes", [])] in ([], [["schedule.milestones"]])


@OF_0_6
def test_a_later_best_model_of_an_old_folder_is_not_given_to_a_shorter_run():
    stopped = stored_folder("results", "best")
    with np.load(stopped / "best.npz") as file:
        later = dict(file) | {"round": 8, "value": 1.0}
    np.savez(stopped / "best.npz", **later)
    assert decentral.run(decentral.load("best.toml", ["rounds=6"]), resume=True).record["best"]["round"] <= 6


@pytest.mark.parametrize("release", ["0.14.0"])
def test_a_stopped_run_that_names_the_default_update_of_its_release_is_continued(release):
    watch = FirstRound()
    outcome = decentral.run("named-update.toml", resume=True, watch=watch)
    assert watch.first == 4 and "changes" not in outcome.record
    np.testing.assert_allclose(outcome.x, EXPECTED[release]["named-update"], rtol=1e-9, atol=1e-12)
