"""Which files of a folder are images, for the reader and for everything that stands for the folder."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.data import load
from decentral.errors import DataError
from decentral.experiment.site_files import site_digests
from decentral.preparation.common_data import stamp
from decentral.storage.checkpoint import Checkpoint
from tests.support.released_runs import FirstRound

Image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")


@pytest.fixture(autouse=True)
def scans(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for level, name in enumerate(["ill/a.png", "ill/patient/visit/b.png", "well/patient/c.png"]):
        save(f"scans/{name}", level)


def save(path, level=9):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.full((2, 2), level, np.uint8)).save(path, "png")


def classes_by_level(**keys):
    data = load("file", path="scans", size=1, **keys)
    return {int(row[0]): data.classes[int(label > 0)] for row, label in zip(data.X, data.y, strict=True)}


def identities():
    e = decentral.configure(algorithm="nids", graph="path:2", data={"path": "scans"})
    return [e.digest, site_digests({"path": "{agent}"}, "scans", ["scans"]), stamp(Path("scans"))]


def test_the_first_folder_is_the_class():
    assert classes_by_level() == {0: "ill", 1: "ill", 2: "well"}


@pytest.mark.parametrize(
    "name", ["ill/._a.png", "ill/.DS_Store", ".ipynb_checkpoints/a.png", "well/.cache/a.png", "__MACOSX/ill/._a.png"]
)
def test_hidden_files_change_nothing(name):
    before = identities()
    save(f"scans/{name}")
    assert identities() == before and classes_by_level() == {0: "ill", 1: "ill", 2: "well"}


def test_an_image_in_a_subfolder_changes_every_digest():
    before = identities()
    save("scans/well/patient/d.png")
    assert all(one != other for one, other in zip(before, identities(), strict=True))


def test_links_are_followed_but_not_in_circles():
    save("elsewhere/d.png")
    Path("scans/well/linked").symlink_to(Path("elsewhere").absolute())
    Path("scans/ill/patient/back").symlink_to(Path("scans").absolute())
    assert classes_by_level() == {0: "ill", 1: "ill", 2: "well", 9: "well"}
    assert len(load("file", path="scans").y) == 4


def test_the_parts_of_a_data_set_are_no_classes():
    for name in ("train/ill", "train/well", "test/ill"):
        save(f"parts/{name}/a.png")
    with pytest.raises(DataError, match="parts has the parts test, train in place of classes: .* data.test"):
        load("file", path="parts")
    assert len(load("file", path="parts/train", test="parts/test").test[1]) == 1


@pytest.mark.parametrize("second", [["ill", "well"], ["Ill", "Well"], ["ill"]])
def test_parts_with_any_names_are_known_by_their_subfolders(second):
    for name in ("training/ill", "training/well", *(f"held-out/{name}" for name in second)):
        save(f"parts/{name}/a.png")
    Path("parts/training/notes.txt").write_text("no image")
    with pytest.raises(DataError, match='parts held-out, training in place of classes: .* data.reader = "0.20.0"'):
        load("file", path="parts")
    assert list(load("file", path="parts", reader="0.20.0").classes) == ["held-out", "training"]


@pytest.mark.parametrize(
    "names", [("cat/images", "dog/images"), ("cat/1", "cat/2", "dog/3"), ("cat/1", "cat/2", "dog/1", "dog/2", "dog")]
)
def test_classes_may_have_subfolders(names):
    for name in names:
        save(f"pets/{name}/a.png")
    assert list(load("file", path="pets").classes) == ["cat", "dog"]


def test_a_run_that_an_earlier_release_began_on_such_folders_goes_on(monkeypatch):
    for name in ("ill/front", "ill/side", "well/front", "well/side"):
        save(f"views/{name}/a.png", len(name))
    job = {"graph": "path:2", "algorithm": "nids", "step_size": 0.1, "data": {"path": "views", "size": 1}}
    with monkeypatch.context() as earlier:
        earlier.setattr("decentral.data.rules.Rules.refuses_parts", False)
        decentral.run(job | {"rounds": 2})
    with pytest.raises(DataError, match="in place of classes"):
        decentral.run(job | {"rounds": 4, "seed": 1})
    monkeypatch.setattr(Checkpoint, "first_version", "0.20.0")
    watch = FirstRound()
    assert decentral.run(job | {"rounds": 4}, resume=True, watch=watch).rounds == 4 and watch.first == 2
