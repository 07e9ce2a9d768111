"""Runs that share a process: a tracker gets each as its own, and SIGTERM ends the sequence."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import decentral
from decentral.errors import RunWarning
from decentral.runner import Silent
from decentral.runner.running import user_log
from tests.documents.examples import ROOT, blocks

JOB = {"graph": "ring:4", "problem": "quadratic", "algorithm": {"name": "extra", "step_size": 0.01}, "rounds": 10}
LOGGED = JOB | {"record": {"log": "tracking.py:log", "every": 10}}
STUDY = """
graph = "ring:4"
problem = "quadratic"
rounds = 10
algorithm = {name = "extra", step_size = 0.01}
record = {log = "tracking.py:log", every = 10}
study = {vary = {"algorithm.name" = ["extra", "d-psgd", "diging"]}}
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Terminates(Silent):
    def start(self, *_):
        signal.raise_signal(signal.SIGTERM)


@pytest.mark.parametrize("decorate", [lambda function: function, contextmanager])
def test_a_generator_spans_each_new_run(decorate, monkeypatch):
    seen = []

    def log(run):
        seen.append(run.settings["seed"])
        yield lambda row: seen.append(row["round"])
        seen.append(run.status)

    monkeypatch.setattr(user_log, "own_function", lambda *_: decorate(log))
    for seed in 1, 2, 1:
        decentral.run(decentral.parse(LOGGED | {"seed": seed}))
    assert seen == [1, 0, 10, "finished", 2, 0, 10, "finished"]
    breaks = Silent()
    breaks.stop = lambda: 1 / 0
    with pytest.raises(ZeroDivisionError):
        decentral.run(decentral.parse(LOGGED | {"seed": 3}), watch=breaks)
    assert seen[-1] == "failed"


@pytest.mark.core
@pytest.mark.parametrize(
    ("body", "message"),
    [("yield 1 / 0", "round 0"), ("yield", "must yield a function"), ("yield len; 1 / 0", "at the end of the run")],
)
def test_a_faulty_generator_gets_a_warning(body, message):
    Path("tracking.py").write_text(f"def log(run): {body}")
    with pytest.warns(RunWarning, match=message):
        assert decentral.run(LOGGED).status == "finished"


def test_the_recipe_for_mlflow_in_a_study():
    [recipe] = [block for block in blocks(ROOT / "docs/reports.md") if block.file == "tracking.py"]
    Path(recipe.file).write_text(recipe.code)
    Path("study.toml").write_text(STUDY)
    variables = {"MLFLOW_TRACKING_URI": "sqlite:///mlflow.db", "MLFLOW_DISABLE_TELEMETRY": "true"}
    command = [sys.executable, "-m", "decentral", "study", "study.toml", "--workers", "1"]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=200)
    query = "select status, count() from runs join metrics using (run_uuid) where key = ? group by run_uuid"
    with closing(sqlite3.connect("mlflow.db")) as store:
        assert store.execute(query, ["grad_norm_sq"]).fetchall() == [("FINISHED", 2)] * 3


@pytest.mark.parametrize("resume", [False, True])
def test_no_other_run_starts_after_sigterm(resume):
    stopped = decentral.run(JOB, watch=Terminates())
    with pytest.raises(SystemExit, match="143"):
        decentral.run(JOB | {"seed": 5}, resume=resume)
    assert list(Path("results").glob("*/run.json")) == [stopped.folder / "run.json"]


@pytest.mark.parametrize("rounds", [10, 20])
def test_a_script_that_resumes_after_sigterm_goes_on(rounds):
    decentral.run(JOB, watch=Terminates())
    assert decentral.run(JOB | {"rounds": rounds}, resume=True).rounds == rounds
    assert decentral.run(JOB | {"seed": 5}).status == "finished"
