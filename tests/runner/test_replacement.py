"""A result of another version stays in its folder until its replacement is complete."""

import json
import os
import signal
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.experiment.meanings import as_meant, objective_in
from decentral.releases import Former
from decentral.runner import Silent
from decentral.runner.running import attempt
from tests.runner.kill_points import copies_before_each_change, without_repeats
from tests.support.watching import run_or_stop

pytestmark = pytest.mark.core
FORMER = "0.16.0"
JOB = """
rounds = 20
published = true
graph = "ring:4"
problem = "quadratic"
algorithm = { name = "nids", step_size = 0.1 }
record = { every = 1 }
"""


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.toml").write_text(JOB)


def version_in(folder):
    return json.loads((folder / "run.json").read_text())["versions"]["decentral"]


def as_former(folder):
    record = json.loads((folder / "run.json").read_text())
    record["versions"]["decentral"] = FORMER
    (folder / "run.json").write_text(json.dumps(record))
    return folder


def files(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("[!.]*") if path.is_file()}


def refuse(*arguments, **options):
    raise ConfigError("the data need an encoding")


class Stopping(Silent):
    def progress(self, k, row):
        if k == 5 and not hasattr(self, "has_stopped"):
            self.has_stopped = True
            os.kill(os.getpid(), signal.SIGINT)


def test_a_complete_run_takes_the_place_of_the_result():
    folder = as_former(decentral.run("job.toml").folder)
    before = files(folder)
    outcome = decentral.run("job.toml")
    assert (outcome.folder, outcome.again, version_in(folder)) == (folder, False, decentral.__version__)
    assert files(folder.parent / ".outdated" / folder.name / "1") == before
    assert files(folder).keys() == before.keys()
    assert (folder / "config.toml").read_bytes() == before[Path("config.toml")]
    assert sorted(os.listdir("results")) == [".outdated", folder.name]
    assert decentral.run("job.toml").again


@pytest.mark.parametrize("stage", ["load_problem", "complete"])
def test_a_refused_run_changes_nothing(stage, monkeypatch):
    folder = as_former(decentral.run("job.toml").folder)
    before = files(folder)
    monkeypatch.setattr(f"decentral.runner.driver.{stage}", refuse)
    with pytest.raises(ConfigError, match="encoding"):
        decentral.run("job.toml")
    assert files(folder) == before and os.listdir("results") == [folder.name]
    assert decentral.run("job.toml", resume=True).again


def test_an_interrupted_replacement_is_resumed(monkeypatch):
    monkeypatch.setattr(attempt, "HEARTBEAT", 0.0)
    first = decentral.run("job.toml")
    before = files(as_former(first.folder))
    assert run_or_stop("job.toml", watch=Stopping()).status == "interrupted"
    assert files(first.folder) == before
    with pytest.raises(ConfigError, match="continue with --resume"):
        decentral.run("job.toml")
    outcome = decentral.run("job.toml", resume=True)
    assert (outcome.folder, version_in(first.folder)) == (first.folder, decentral.__version__)
    np.testing.assert_array_equal(outcome.x, first.x)


def test_a_resumed_replacement_keeps_its_own_objective(monkeypatch):
    monkeypatch.setattr(attempt, "HEARTBEAT", 0.0)
    Path("rows.csv").write_text("x,label\n" + "".join(f"{i % 7},{i % 3 % 2}\n" for i in range(40)))
    method = {"name": "nids", "step_size": 0.01}
    keys = {"problem": {"name": "logistic", "precondition": False}, "record": {"every": 1}}
    e = decentral.configure(data={"path": "rows.csv"}, graph="ring:4", rounds=20, algorithm=method, **keys)
    assert as_former(decentral.run(as_meant(e, [Former.OBJECTIVE_BY_FORMAT])).folder) == e.folder
    assert run_or_stop(e, watch=Stopping()).status == "interrupted"
    assert objective_in(decentral.run(e, resume=True).folder) == "auto"


@pytest.mark.slow
def test_no_kill_loses_either_result(tmp_path):
    out = tmp_path / "results"
    first = decentral.run(decentral.load("job.toml", [f"out={out}"]))
    before, name = files(as_former(first.folder)), first.folder.name
    with copies_before_each_change(out, tmp_path) as copies:
        decentral.run(decentral.load("job.toml", [f"out={out}"]))
    states = without_repeats(copies)
    assert any(not (copy / name).exists() for copy in states)  # between the two moves
    for copy in states:
        if files(copy / name) != before:
            assert (copy / name / "final.npz").exists() or (copy / ".replacing" / name / "final.npz").exists()
        has_begun = (copy / ".replacing" / name / "run.json").exists()
        outcome = decentral.run(decentral.load("job.toml", [f"out={copy}"]), resume=has_begun)
        assert (outcome.folder, version_in(copy / name)) == (copy / name, decentral.__version__)
        assert [files(place) for place in copy.glob(".outdated/*/*")] == [before]
        np.testing.assert_array_equal(outcome.x, first.x)


@pytest.mark.slow
def test_a_study_keeps_a_result_whose_replacement_is_refused(monkeypatch):
    Path("study.toml").write_text(JOB + "[study]\nseeds = 2\n")
    place = Path(decentral.run_study("study.toml", workers=1, quiet=True).attrs["folder"])
    before = {folder: files(as_former(folder)) for folder in (path.parent for path in place.glob("*/run.json"))}
    with monkeypatch.context() as patch, suppress(ConfigError):
        patch.setattr("decentral.runner.driver.load_problem", refuse)
        decentral.run_study("study.toml", workers=1, quiet=True)
    assert len(before) == 2 and {folder: files(folder) for folder in before} == before

    assert len(decentral.run_study("study.toml", workers=1, quiet=True, resume=True)) == 2
    assert {folder: files(folder) for folder in before} == before

    assert len(decentral.run_study("study.toml", workers=1, quiet=True)) == 2
    assert {version_in(folder) for folder in before} == {decentral.__version__}
    assert {folder: files(place / ".outdated" / folder.name / "1") for folder in before} == before
    assert not (place / ".replacing").exists()
