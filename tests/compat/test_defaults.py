"""What 0.18.0 has stored keeps its coordinates, its intercept and its rows, although its configuration now gives others."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.compat.archives import unpacked
from tests.compat.released_defaults import FILES, ROWS
from tests.support.released_runs import FirstRound, read_final


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked("defaults"), tmp_path / "work"))


def stored_folder(out, name):
    (folder,) = Path(out).glob(f"{name}-{'[0-9a-f]' * 8}")
    return folder


@pytest.mark.parametrize("name", FILES)
def test_a_stopped_run_resumes_to_the_same_model(name):
    straight = stored_folder("straight", name)
    assert decentral.load(straight / "config.toml").folder == straight
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch, try_remedies=False)
    assert watch.first == 4 and outcome.folder == stored_folder("results", name)
    np.testing.assert_allclose(outcome.x, read_final(straight)["x"], rtol=1e-9, atol=1e-12)
    assert decentral.load(outcome.folder / "config.toml").folder == outcome.folder
    assert decentral.run(f"{name}.toml", resume=True).again


@pytest.mark.parametrize("name", ["published", "own-loss", "own-constant"])
def test_a_finished_run_predicts_and_is_extended(name):
    straight = stored_folder("straight", name)
    weights = read_final(straight)["x"].mean(axis=0)
    np.testing.assert_allclose(decentral.predict(straight, ROWS), ROWS @ weights[:2] + weights[2:].sum())
    watch = FirstRound()
    decentral.run(decentral.load(f"{name}.toml", ["out=straight", "rounds=10"]), resume=True, watch=watch)
    assert watch.first == 8


def test_a_study_continues_in_its_folders(command):
    before = {path.parent for path in Path("results/study").glob("*/run.json")}
    assert command("study", "study.toml", "--resume").status == 0
    assert len(before) == 2 and {path.parent for path in Path("results/study").glob("*/run.json")} == before


def test_a_tuning_continues_in_its_coordinates():
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", workers=1, resume=True)
    assert [trial["cost"] for trial in tuning.done().values()][:2] == json.loads(Path("trials.json").read_text())
    assert tuning.tuned.problem["precondition"] is False
