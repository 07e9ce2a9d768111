"""An edit of a built-in component is a changed input, as one of a user's file is."""

import os
import shutil
from pathlib import Path

import pytest

import decentral
from decentral.preparation import inputs
from decentral.registry import built_in_sources

pytestmark = pytest.mark.core


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """A function that appends to a file of a copy of the package, from which the digests are taken."""
    root = tmp_path / "decentral"
    for package in ("algorithms", "compressors", "estimators", "problems"):
        shutil.copytree(built_in_sources.ROOT / package, root / package, ignore=shutil.ignore_patterns("__pycache__"))
    monkeypatch.setattr(built_in_sources, "ROOT", root)

    def append(name, text="# edited\n"):
        with (root / name).open("a") as file:
            file.write(text)

    return append


def job(tmp_path, name="lead"):
    algorithm = {"name": name, "step_size": 0.05, "compressor": "quantize", "estimator": "saga"}
    return {"out": str(tmp_path / "out"), "graph": "ring:4", "rounds": 3, "algorithm": algorithm}


@pytest.mark.parametrize(
    ("file", "what"),
    [
        ("algorithms/lead.py", "method"),
        ("algorithms/base.py", "method"),
        ("compressors/quantize.py", "compressor"),
        ("estimators/saga.py", "estimator"),
        ("problems/linear_models.py", "problem"),
    ],
)
def test_an_edit_repeats_the_runs_that_use_the_file(tmp_path, edit, file, what):
    decentral.run(job(tmp_path))
    edit("algorithms/cedas.py")
    assert decentral.run(job(tmp_path)).again
    edit(file)
    with pytest.warns(decentral.errors.RunWarning, match="the source of the .* changed since the stored run") as said:
        assert not decentral.run(job(tmp_path)).again
    assert any(f"source of the {what}" in str(one.message) for one in said)


def test_an_edit_of_its_parent_repeats_the_study_of_a_subclass(tmp_path, edit, capfd):
    mine = tmp_path / "mine.py"
    mine.write_text("from decentral.algorithms import load\nclass Mine(load('lead')):\n    pass\n")
    study = job(tmp_path, f"{mine}:Mine") | {"study": {"seeds": 2}}
    decentral.run_study(study, workers=1, quiet=True)
    edit("algorithms/lead.py")
    decentral.run_study(study, workers=1, quiet=True)
    assert "changed since the stored run, so the study repeats 2 runs" in capfd.readouterr().err


def test_a_process_that_began_before_an_edit_does_not_vouch_for_the_new_source(edit):
    kind = decentral.algorithms.load("lead")
    edit("algorithms/lead.py")
    in_old_process = built_in_sources.digest(kind)
    os.utime(Path(built_in_sources.ROOT, "algorithms/lead.py"), (0, 0))
    assert built_in_sources.digest(kind) != in_old_process


def test_resume_keeps_the_result_of_another_version_with_other_sources(tmp_path, edit, monkeypatch):
    decentral.run(job(tmp_path))
    edit("algorithms/lead.py")
    monkeypatch.setattr(inputs, "__version__", "99.0.0")
    assert decentral.run(job(tmp_path), resume=True).again
