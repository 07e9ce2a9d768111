"""The checkpoint files of the integrations stay complete when a save is interrupted. No framework is needed."""

from pathlib import Path

import pytest
import torch

from decentral.errors import ConfigError
from decentral.integrations import _accelerate_checkpoints as folders
from decentral.integrations import _lightning_files as files

pytestmark = pytest.mark.core


def save_folder(destination, step):
    with folders.staged(destination, destination.parent) as folder:
        (folder / "step.txt").write_text(str(step))
        torch.save({"moment": torch.full((3,), step)}, folder / "optimizer.pt")
        torch.save(step, folder / folders.OWN_STATES / f"{step}.pt")


def names(folder):
    return sorted(path.name for path in folder.iterdir())


def test_a_folder_appears_only_when_it_is_complete(tmp_path):
    destination = tmp_path / "runs" / "last"
    with folders.staged(destination, tmp_path) as folder:
        (folder / "step.txt").write_text("1")
        assert not destination.exists()
    assert (destination / "step.txt").read_text() == "1"
    assert names(tmp_path) == ["runs"]
    assert not folders.has_own_states(destination)


def test_a_second_save_replaces_the_states_and_keeps_other_files(tmp_path):
    destination = tmp_path / "last"
    save_folder(destination, 1)
    (destination / "notes.txt").write_text("mine")
    save_folder(destination, 2)
    assert names(destination) == [folders.OWN_STATES, "notes.txt", "optimizer.pt", "step.txt"]
    assert names(destination / folders.OWN_STATES) == ["2.pt", folders.SEAL]
    assert (destination / "step.txt").read_text() == "2"
    assert folders.has_own_states(destination)


def test_an_interrupted_move_is_finished_later(tmp_path, monkeypatch):
    def fail(source, target):
        raise OSError("the disk is gone")

    destination = tmp_path / "last"
    save_folder(destination, 1)
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match="the disk is gone"):
        patch.setattr(Path, "replace", fail)
        save_folder(destination, 2)
    folders.finish_saving(destination)
    assert (destination / "step.txt").read_text() == "2"
    assert folders.has_own_states(destination)


def test_states_are_ignored_after_another_run_has_replaced_the_optimizer(tmp_path):
    save_folder(tmp_path / "last", 1)
    torch.save({"moment": torch.zeros(3)}, tmp_path / "last" / "optimizer.pt")
    assert not folders.has_own_states(tmp_path / "last")


def save_file(path, step, write=torch.save):
    states = files.new_states(path)
    states.mkdir(parents=True)
    checkpoint = {"state_dict": {"weight": torch.full((3,), step)}}
    checkpoint[files.KEY] = files.entry(checkpoint, states)
    files.replace(path, lambda part: write(checkpoint, part), states)
    return states.resolve()


def test_a_file_names_its_states_until_its_weights_are_edited(tmp_path):
    path = tmp_path / "last.ckpt"
    save_file(path, 1)
    states = save_file(path, 2)
    assert names(files.states_root(path)) == [states.name]
    checkpoint = torch.load(path)
    assert files.states_of(checkpoint, path) == states
    checkpoint["state_dict"]["weight"][0] = 7
    assert files.states_of(checkpoint, path) is None
    assert files.states_of({}, path) is None


def test_a_failed_write_keeps_the_earlier_file_and_its_states(tmp_path):
    def write_half(checkpoint, part):
        part.write_text("half")
        raise OSError("the disk is full")

    path = tmp_path / "last.ckpt"
    states = save_file(path, 1)
    with pytest.raises(ConfigError, match="the disk is full"):
        save_file(path, 2, write_half)
    assert files.states_of(torch.load(path), path) == states
    assert states.is_dir()
    assert not list(tmp_path.rglob("*.part*"))
