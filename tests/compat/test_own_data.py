"""Runs on a user's own data that a release began with its defaults keep their objective and their features."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.compat.archives import unpacked
from tests.support.folders import contents
from tests.support.released_runs import FirstRound, read_final, stored_folder

pytest.importorskip("pyarrow", reason="pyarrow is not installed")
from tests.compat import own_data_runs

EXAMPLES = unpacked("0.16.0") / "own-data"
EXPECTED = json.loads((EXAMPLES / "expected.json").read_text())
NAMES = [name for name in EXPECTED if name != "trials"]


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(EXAMPLES, tmp_path / "work"))


def experiment(name, out="results", **changes):
    if name == "windows":
        changes["data.encoding"] = "cp1252"
    return own_data_runs.experiment(name, out, **changes)


@pytest.mark.parametrize("name", own_data_runs.LINEAR)
def test_a_finished_run_predicts_as_before(name):
    folder = stored_folder("straight", name)
    assert decentral.coefficients(folder).names == EXPECTED[name]["names"]
    np.testing.assert_allclose(own_data_runs.predictions(name, folder), EXPECTED[name]["predictions"], rtol=1e-12)


@pytest.mark.parametrize("name", NAMES)
def test_a_stopped_run_resumes_to_the_optimum_of_its_own_objective(name):
    watch = FirstRound()
    outcome = decentral.run(experiment(name), resume=True, watch=watch)
    assert (watch.first, outcome.status) == (4, EXPECTED[name]["status"])
    np.testing.assert_allclose(outcome.x, read_final(stored_folder("straight", name))["x"], rtol=1e-6, atol=1e-7)
    assert decentral.load(outcome.folder / "config.toml").folder == outcome.folder
    assert decentral.run(experiment(name), resume=True).again


@pytest.mark.parametrize("name", ["sites", "costs", "diabetes", "frame", "task"])
@pytest.mark.parametrize("out", ["results", "straight"])
def test_without_resume_a_new_run_starts_and_the_stored_one_stays(name, out):
    stored = stored_folder(out, name)
    before = contents(stored)
    watch = FirstRound()
    outcome = decentral.run(experiment(name, out), watch=watch, try_remedies=False)
    assert watch.first == 0 and outcome.folder != stored and contents(stored) == before
    assert decentral.run(experiment(name, out), resume=True).folder == outcome.folder


def test_a_finished_run_is_extended_with_its_objective():
    watch = FirstRound()
    outcome = decentral.run(experiment("task", "straight", rounds=10), resume=True, watch=watch)
    assert watch.first == 8 and "agents weighted equally" in outcome.record["problem"]["description"]


def test_changed_data_get_todays_defaults_in_spite_of_resume():
    Path("plain.csv").write_text(Path("plain.csv").read_text().replace(",100,", ",101,"))
    outcome = decentral.run(experiment("costs", rounds=1), resume=True, try_remedies=False)
    assert "free intercept" in outcome.record["problem"]["description"]


def test_the_keys_of_the_changelog_restore_the_objective():
    keys = {"data.intercept": "penalized", "data.weighting": "equal", "data.classes": [100, 250], "problem.l2": 0.1}
    outcome = decentral.run(experiment("costs", "new", **keys))
    np.testing.assert_allclose(outcome.x, read_final(stored_folder("straight", "costs"))["x"], atol=1e-6)


def test_a_study_keeps_its_runs_only_with_resume(command):
    before = {path.parent: contents(path.parent) for path in Path("results/study").glob("*/run.json")}
    assert command("study", "study.toml", "--resume").status == 0
    assert {path.parent for path in Path("results/study").glob("*/run.json")} == before.keys()
    assert command("study", "study.toml").status == 0
    listed = Path("results/study/runs.txt").read_text().split()
    assert len(listed) == 2 and not {folder.name for folder in before} & set(listed)
    assert {folder: contents(folder) for folder in before} == before


def test_a_tuning_continues_with_its_objective():
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", workers=1, resume=True)
    assert [trial["cost"] for trial in tuning.done().values()][:2] == EXPECTED["trials"]
    assert len(list(Path("results/tuned-tune").glob("*/run.json"))) == 3


@pytest.mark.parametrize("resumes", [True, False])
def test_the_former_winner_outlasts_a_tuning_in_its_folder(command, resumes):
    best = Path("results/tuned-tune/best-nids-grad_norm_sq.toml")
    best.write_text("# the former winner\n")
    options = ["--for", "grad_norm_sq", "--workers", 1, "--trials", 3]
    if resumes:
        options.append("--resume")
    else:
        for record in list(best.parent.glob("*/run.json")):
            shutil.rmtree(record.parent)
    for _ in range(2):  # The second time, the file is this version's own.
        assert command("tune", "tuned.toml", *options).status == 0
    (kept,) = Path("results/.outdated").rglob("best-*.toml")
    assert kept.read_text() == "# the former winner\n"
    assert "step_size" in best.read_text()


def test_a_repeated_tuning_keeps_the_former_winner(command):
    Path("results/tuned-tune/best-nids-grad_norm_sq.toml").write_text("# the former winner\n")
    before = contents(Path("results/tuned-tune"))
    assert command("tune", "tuned.toml", "--trials", 2, "--for", "grad_norm_sq", "--workers", 1).status == 0
    kept = contents(Path("results/.outdated/tuned-tune/1"))
    assert sorted(kept.values()) == sorted(before.values())
    assert "step_size" in Path("results/tuned-tune/best-nids-grad_norm_sq.toml").read_text()
