"""The function of `record.log` runs beside the rounds."""

import os
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing

import pytest

import decentral
from decentral.errors import RunWarning
from decentral.runner.progress import Silent
from decentral.runner.running import user_log

JOB = {"graph": "ring:4", "problem": "quadratic", "algorithm": {"name": "extra", "step_size": 0.01}, "rounds": 40}


@pytest.fixture
def run(tmp_path, monkeypatch):
    def run(function, watch=None, **keys):
        monkeypatch.setattr(user_log, "own_function", lambda *_: function)
        experiment = decentral.parse(JOB | {"out": str(tmp_path), "record": {"log": "tracking.py:log"}} | keys)
        return decentral.run(experiment, watch=watch, try_remedies=False)

    return run


@pytest.mark.core
def test_a_slow_function_delays_no_round_and_gets_all_rows(run):
    ended = threading.Event()
    watch = Silent()
    watch.stop = ended.set
    seen = []
    run(lambda row: seen.append((row["round"], bool(seen) or ended.wait(20))), watch)
    assert seen == [(k, True) for k in range(41)]


@pytest.mark.core
@pytest.mark.parametrize(("timeout", "silence"), [(0.05, 1000), (0, 0.05)])
def test_a_function_that_hangs_is_given_up(timeout, silence, run, monkeypatch):
    monkeypatch.setattr(user_log, "SILENCE", silence)
    released = threading.Event()
    with pytest.warns(RunWarning, match="misses the rows from round 0 on"):
        outcome = run(lambda row: row["round"] or released.wait(20), transport={"timeout": timeout})
    released.set()
    assert outcome.status == "finished"


def test_a_function_may_be_bound_to_the_main_thread(run):
    with closing(sqlite3.connect(":memory:")) as store:
        store.execute("create table rounds (k)")
        run(lambda row: store.execute("insert into rounds values (:round)", row))
        assert store.execute("select k from rounds").fetchall() == [(k,) for k in range(41)]


def test_mlflow_has_the_same_active_run_as_the_script(tmp_path):
    (tmp_path / "tracking.py").write_text("def log(row):\n    import mlflow\n    mlflow.log_metric('k', row['round'])")
    script = f"""
import decentral.runner.running.user_log
decentral.runner.running.user_log.SILENCE = 200
job = {JOB} | dict(record=dict(log="tracking.py:log", every=20), transport=dict(timeout=0))
decentral.run(job)
import mlflow
mlflow.end_run()
mlflow.start_run()
decentral.run(job, force=True)
"""
    variables = {"MLFLOW_TRACKING_URI": "sqlite:///mlflow.db", "MLFLOW_DISABLE_TELEMETRY": "true"}
    subprocess.run([sys.executable, "-c", script], env=os.environ | variables, cwd=tmp_path, check=True, timeout=200)
    query = "select status, count(key) from runs left join metrics using (run_uuid) group by run_uuid"
    with closing(sqlite3.connect(tmp_path / "mlflow.db")) as store:
        assert store.execute(query).fetchall() == [("FINISHED", 3)] * 2
