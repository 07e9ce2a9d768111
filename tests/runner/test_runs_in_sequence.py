"""Runs that share a process: a tracker gets each as its own, and a signal ends the sequence."""

import os
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.algorithms.exact_diffusion import NIDS
from decentral.errors import RunWarning
from decentral.linear_model import Ridge
from decentral.neighborhood.ranks import Ranks
from decentral.runner import Silent
from decentral.runner.running import user_log
from decentral.study import workers
from tests.documents.examples import ROOT, blocks

JOB = {"graph": "ring:4", "problem": "quadratic", "algorithm": {"name": "extra", "step_size": 0.01}, "rounds": 10}
LOGGED = JOB | {"record": {"log": "tracking.py:log", "every": 10}}
RAISED = {signal.SIGINT: KeyboardInterrupt, signal.SIGTERM: SystemExit}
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


class Signals(Silent):
    def __init__(self, number):
        self.number = number

    def start(self, *_):
        signal.raise_signal(self.number)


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


@pytest.mark.core
@pytest.mark.parametrize(("number", "error"), RAISED.items())
@pytest.mark.parametrize("rounds", [1, 10])
def test_a_signal_ends_a_loop_over_runs_after_the_checkpoint(number, error, rounds):
    with pytest.raises(error) as raised:
        for seed in range(2):
            decentral.run(JOB | {"seed": seed, "rounds": rounds}, watch=Signals(number))
            pytest.fail("the stopped run has returned")
    assert error is KeyboardInterrupt or raised.value.code == 143
    [folder] = Path("results").glob("run-*")
    assert list(folder.glob("checkpoint/*"))
    assert decentral.run(JOB | {"rounds": rounds}, resume=True).rounds == rounds
    assert decentral.run(JOB | {"seed": 5}).status == "finished"


def signalling(number, process):
    """Return the table of a method that sends a signal in its third round, once."""

    class Signalling(NIDS):
        def round(self, s, k, hood, oracle):
            if k == 2 and not Path("sent").exists():
                Path("sent").touch()
                os.kill(process, number)
                time.sleep(0.2)
            return super().round(s, k, hood, oracle)

    return {"name": Signalling, "step_size": 0.01}


@pytest.mark.parametrize(("number", "error"), RAISED.items())
@pytest.mark.parametrize("call", ["run_study", "tune"])
def test_a_signal_ends_a_study_and_a_tuning(call, number, error):
    keys = JOB | {"algorithm": signalling(number, os.getpid()), "rounds": 10**5}
    with pytest.raises(error) as raised:
        if call == "tune":
            decentral.tune(decentral.configure(**keys), goal="gap", trials=2, workers=1)
        else:
            decentral.run_study(keys | {"study": {"seeds": 2}}, workers=1, quiet=True)
    assert error is KeyboardInterrupt or raised.value.code == 143
    assert len(list(Path("results").glob("**/checkpoint"))) == 1


@pytest.mark.parametrize(("number", "error"), RAISED.items())
@pytest.mark.parametrize("moment", ["start", "stop"])
def test_a_signal_ends_a_fit(moment, number, error, monkeypatch):
    monkeypatch.setattr(Silent, moment, lambda *_: signal.raise_signal(number))
    X = np.random.default_rng(0).normal(size=(40, 2))
    with pytest.raises(error):
        Ridge(algorithm="nids").fit(X, X[:, 0])


def test_a_signal_in_the_last_round_of_a_worker_starts_no_other_run(monkeypatch):
    monkeypatch.setattr(Silent, "stop", lambda _: signal.raise_signal(signal.SIGTERM))
    runs = [decentral.parse(JOB | {"seed": seed}) for seed in range(2)]
    with pytest.raises(SystemExit, match="143"):
        workers._work([0, 1], runs, [0], 0, "")
    assert not runs[1].folder.exists()


@pytest.mark.mpi
@pytest.mark.parametrize(("number", "error"), RAISED.items())
def test_a_signal_to_one_rank_raises_on_all(number, error, tmp_path):
    ranks = Ranks.start()
    keys = JOB | {"graph": f"path:{ranks.size}", "rounds": 10**5, "out": ranks.all_gather(str(tmp_path))[0]}
    with pytest.raises(error):
        decentral.run(keys, watch=Signals(number))  # Only rank 0 calls it.
    assert list(Path(keys["out"]).glob("*/checkpoint/*"))
