"""What 0.19.0 has stored keeps its images and its length, although its configuration now gives others."""

import shutil

import numpy as np
import pytest

import decentral
from decentral.storage.records import read_last
from tests.compat.archives import unpacked
from tests.support.released_runs import FirstRound, read_final, stored_folder

pytest.importorskip("PIL.Image", reason="Pillow is not installed")


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked("inputs"), tmp_path / "work"))


@pytest.mark.parametrize(("name", "first"), [("images", 4), ("sites", 4), ("open-ended", 400)])
def test_a_stopped_run_resumes_to_the_same_model(name, first):
    straight = stored_folder("straight", name)
    assert decentral.load(straight / "config.toml").folder == straight
    watch = FirstRound()
    outcome = decentral.run(f"{name}.toml", resume=True, watch=watch, try_remedies=False)
    assert watch.first == first and outcome.folder == stored_folder("results", name)
    np.testing.assert_allclose(outcome.x, read_final(straight)["x"], rtol=1e-9, atol=1e-12)
    assert decentral.load(outcome.folder / "config.toml").folder == outcome.folder
    assert decentral.run(f"{name}.toml", resume=True).again


def test_a_finished_run_is_extended_on_its_images():
    watch = FirstRound()
    outcome = decentral.run(decentral.load("images.toml", ["out=straight", "rounds=10"]), resume=True, watch=watch)
    assert watch.first == 8 and outcome.record["data"]["rows"] == 18


def test_a_new_run_has_all_images():
    assert decentral.run("images.toml").record["data"]["rows"] == 36


def test_a_network_is_pruned_with_its_images_and_its_weighted_statistics():
    pytest.importorskip("torch")
    from decentral.torch.pruning import prune_run

    folder = stored_folder("straight", "network")
    unpruned = prune_run(folder, ["wanda"], ["0.5"])[0]
    assert unpruned.metrics["test_loss"] == pytest.approx(read_last(folder / "trace.csv")["test_loss"], rel=1e-5)
