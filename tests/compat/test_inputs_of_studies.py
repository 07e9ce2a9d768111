"""A study that 0.19.0 has stored keeps its length, although its configuration now gives another."""

import shutil
from pathlib import Path

from tests.compat.archives import unpacked


def test_a_study_continues_in_its_folders(command, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked("inputs"), tmp_path / "work"))
    before = set(Path("results/study").glob("*/run.json"))
    assert command("study", "study.toml", "--resume").status == 0
    assert len(before) == 2 and set(Path("results/study").glob("*/run.json")) == before
