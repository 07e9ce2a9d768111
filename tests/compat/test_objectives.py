"""What 0.17.0 has stored keeps its objective and its coordinates, although its configuration now gives others."""

import json
import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.compat.archives import unpacked
from tests.compat.released_objectives import FILES
from tests.support.released_runs import FirstRound, read_final


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked("objectives"), tmp_path / "work"))


def stored_folder(out, name):
    (folder,) = Path(out).glob(f"{name}-{'[0-9a-f]' * 8}")
    return folder


def description(folder):
    return json.loads((folder / "run.json").read_text())["problem"]["description"]


@pytest.mark.parametrize("name", FILES)
def test_a_stopped_run_resumes_with_its_own_objective(name):
    if name == "groups":
        pytest.importorskip("torch", reason="PyTorch is not installed")
    straight = stored_folder("straight", name)
    assert decentral.load(straight / "config.toml").folder == straight
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch, try_remedies=False)
    assert watch.first == 4 and description(outcome.folder) == description(straight)
    np.testing.assert_allclose(outcome.x, read_final(straight)["x"], rtol=1e-9, atol=1e-12)
    assert decentral.load(outcome.folder / "config.toml").folder == outcome.folder
    assert decentral.run(f"{name}.toml", resume=True).again


@pytest.mark.parametrize("name", ["libsvm", "published", "lasso"])
def test_a_finished_run_is_extended_with_its_objective(name):
    straight = stored_folder("straight", name)
    watch = FirstRound()
    longer = decentral.load(f"{name}.toml", ["out=straight", "rounds=10"])
    outcome = decentral.run(longer, resume=True, watch=watch, try_remedies=False)
    assert watch.first == 8 and description(outcome.folder) == description(straight)


@pytest.mark.parametrize("name", ["libsvm", "published"])
def test_a_new_run_has_the_pooled_objective_unless_its_key_restores_the_other(name):
    def run(*overrides, **options):
        return decentral.run(decentral.load(f"{name}.toml", overrides), try_remedies=False, **options)

    stored = description(stored_folder("straight", name))
    assert "free intercept" in description(run(force=True).folder)
    assert "free intercept" in description(run("data.objective=pooled", "out=straight", resume=True).folder)
    assert description(run("data.objective=benchmark", "out=new").folder) == stored


def test_a_pickled_experiment_keeps_its_objective():
    for name, experiment in pickle.loads(Path("experiments.pickle").read_bytes()).items():
        assert experiment.folder == stored_folder("results", name)
        assert "no intercept" in description(decentral.run(experiment, resume=True, try_remedies=False).folder)


def test_a_study_continues_with_its_objective(command):
    Path("study.toml").write_text(Path("study.toml").read_text() + "\n[study]\nseeds = 2\n")
    assert command("study", "study.toml", "--resume").status == 0
    descriptions = [description(path.parent) for path in Path("results/study").glob("*/run.json")]
    assert len(descriptions) == 4 and all("no intercept" in text for text in descriptions)
    shown = command("compare", "results/study")
    assert shown.status == 0 and "0.17.0" not in shown.out.replace("decentral 0.17.0", "")


def test_a_tuning_continues_with_its_objective():
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", workers=1, resume=True)
    assert [trial["cost"] for trial in tuning.done().values()][:2] == json.loads(Path("trials.json").read_text())
    descriptions = [description(path.parent) for path in Path("results/tuned-tune").glob("*/run.json")]
    assert len(descriptions) == 3 and all("no intercept" in text for text in descriptions)
