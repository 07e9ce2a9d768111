"""The training loss and the gradient norm of a task, and the function of `record.log`."""

import os
import re
import sqlite3
import subprocess
import sys
import warnings
from contextlib import closing
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.cli import printing
from decentral.errors import RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.report import read_runs
from decentral.report.drawing import plots
from decentral.runner import Silent
from decentral.runner.running.heartbeat import Heartbeat
from decentral.storage.records import TRAINING, read_rows
from tests.all_cases import long
from tests.documents.examples import ROOT, blocks
from tests.runner.in_flight import shared
from tests.support.tensorboard import scalars

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
from tests.tasks import jobs  # noqa: E402

SGD = {"name": "d-psgd", "step_size": 0.1, "estimator": {"name": "sgd", "batch": 4}}
WRITER = "def log(row):\n    with open('rows.txt', 'a') as file:\n        print(row, file=file)\n    row.clear()\n"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rows_of(outcome):
    return list(read_rows(outcome.folder / TRAINING))


def logged():
    return [eval(line) for line in Path("rows.txt").read_text().splitlines()]


def run_with_warnings(*arguments, **keys):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RunWarning)
        outcome = jobs.run(*arguments, **keys)
    return outcome, [str(one.message) for one in caught]


def plain_loop(model, texts, steps, step_size, clip_norm):
    """Return the loss and the norm of each step on the whole of these texts."""
    batch = torch.utils.data.default_collate(texts)
    optimizer = torch.optim.SGD(model.parameters(), step_size)
    measured = []
    for _ in range(steps):
        optimizer.zero_grad()
        loss = model(**batch)["loss"]
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), clip_norm or np.inf)
        optimizer.step()
        measured.append((loss.item(), norm.item()))
    return np.array(measured)


@pytest.mark.parametrize(
    ("estimator", "clip_norm", "micro_batch"),
    [
        ({"name": "sgd"}, 0, 0),
        ({"name": "sgd"}, 0, 3),
        ({"name": "sgd"}, 0.05, 3),
        ({"name": "svrg", "every": 3}, 0.05, 0),
        ({"name": "momentum", "momentum": 0, "steps": 3, "step_size": 0.5}, 0, 0),
    ],
)
def test_one_agent_equals_a_plain_loop(estimator, clip_norm, micro_batch):
    torch.manual_seed(0)
    texts = jobs.texts([2, 12, 5, 0, 0, 0, 9])
    model = jobs.Language(shifts=True).double()
    steps = estimator.get("steps", 1)
    expected = plain_loop(deepcopy(model), texts, 8 * steps, 0.5, clip_norm).reshape(2, -1, 2)
    method = {"name": "d-psgd", "step_size": 0.5, "estimator": estimator | {"batch": 7}}
    if steps > 1:
        method["step_size"] = 1.0
    keys = [f"problem.clip_norm={clip_norm}", f"problem.micro_batch={micro_batch}"]
    outcome = jobs.run(decentral.torch.Task(model, texts), keys, algorithm=method, graph="complete:1", rounds=8)
    rows = rows_of(outcome)
    assert [row["round"] for row in rows] == [4, 8]
    np.testing.assert_allclose([row["train_loss"] for row in rows], expected[:, :, 0].mean(axis=1), rtol=1e-5)
    np.testing.assert_allclose([row["train_grad_norm"] for row in rows], expected[:, -1, 1], rtol=1e-5)


def test_the_mean_and_the_worst_of_the_agents_that_remain():
    torch.manual_seed(0)
    sites = [jobs.texts([2, 3]), jobs.texts([9]), jobs.texts([12, 7, 5])]
    model = jobs.Language(shifts=True)
    first = np.vstack([plain_loop(deepcopy(model), sites[agent], 1, 0.1, 0) for agent in (1, 2)])
    task = decentral.torch.Task(model, lambda agent: sites[agent])
    faults = [{"round": 0, "agents": [0]}]
    outcome = jobs.run(
        task,
        algorithm=SGD,
        graph="ring:3",
        faults=faults,
        rounds=1,
        record={"log_every": 1},
        data={"weighting": "equal"},
    )
    [row] = rows_of(outcome)
    assert [row["train_loss"], row["train_grad_norm"]] == pytest.approx(first.mean(axis=0), rel=1e-5)
    assert [row["train_loss_worst"], row["train_grad_norm_worst"]] == pytest.approx(first.max(axis=0), rel=1e-5)


@pytest.mark.parametrize("faults", [[], [{"round": 5, "agents": [3]}]], ids=["all agents", "one is lost"])
def test_a_crash_loses_and_repeats_no_row(faults):
    class Crash(Silent):
        def training(self, row):
            if row["round"] == 12:
                raise MemoryError

    keys = {"rounds": 16, "faults": faults, "record": {"every": 2, "checkpoint": 7, "tensorboard": True}}
    whole = jobs.run(out="whole", **keys)
    with pytest.raises(MemoryError):
        decentral.run(jobs.configured(**keys), watch=Crash())
    resumed = jobs.run(resume=True, **keys)
    assert rows_of(resumed) == rows_of(whole)
    events = scalars(resumed.folder)
    assert [event.step for event in events["test_loss"]] == resumed.trace["round"].tolist()
    assert [event.step for event in events["train_loss"]] == list(range(4, whole.rounds + 1, 4))


def test_an_extension_continues_the_curve_and_logs_only_new_rows():
    Path("writer.py").write_text(WRITER)
    record = {"every": 6, "log": "writer.py:log"}
    jobs.run(rounds=6, record=record)
    extended = jobs.run(rounds=12, record=record, resume=True)
    whole = jobs.run(rounds=12, record={"every": 6}, out="whole")
    assert rows_of(extended) == rows_of(whole)
    assert [row["round"] for row in logged()] == [0, 4, 6, 8, 12, 12]
    assert [row for row in logged() if "train_loss" in row] == rows_of(whole)
    assert [row["test_loss"] for row in logged() if "test_loss" in row] == whole.trace["test_loss"].tolist()


def test_a_target_ends_the_rows_and_an_extension_has_them_all():
    keys = {"algorithm": SGD, "rounds": 12, "record": {"every": 1, "log_every": 1, "metrics": ["loss"]}}
    whole = jobs.run("plain", out="whole", **keys)
    early = jobs.run("plain", target={"loss": float(whole.trace["loss"][3])}, **keys)
    assert 0 < early.rounds <= 3 and rows_of(early) == rows_of(whole)[: early.rounds]
    assert rows_of(jobs.run("plain", resume=True, **keys)) == rows_of(whole)


def test_the_function_is_no_part_of_the_run():
    stored = jobs.run()
    Path("writer.py").write_text(WRITER)
    again = jobs.run(record={"log": "writer.py:log"}, resume=True)
    assert again.again and again.folder == stored.folder
    jobs.run(record={"log": "writer.py:log"}, out="other")
    Path("writer.py").write_text(WRITER + "    return 1\n")
    assert jobs.run(record={"log": "writer.py:log"}, out="other", resume=True).again


def failing(row):
    Path(f"called-{row['round']}").touch()
    raise ConnectionError("the server is down")


def test_a_failing_function_warns_once():
    outcome, said = run_with_warnings(record={"log": failing, "every": 2})
    assert outcome.status == "finished" and Path("called-4").exists()
    assert sum("ConnectionError: the server is down" in text for text in said) == 1


@pytest.mark.parametrize(
    ("name", "message"),
    [("writr.py:log", "there is no file writr.py"), ("writer.py:logg", 'no function "logg"'), ("writer.py", "give")],
)
def test_a_wrong_function_is_refused_before_the_run(name, message):
    Path("writer.py").write_text(WRITER)
    with pytest.raises(decentral.DecentralError, match=f"record.log.*{message}"):
        jobs.run(record={"log": name})
    assert not Path("results").exists()


@pytest.mark.warm
def test_the_recipe_for_mlflow():
    [recipe] = [block for block in blocks(ROOT / "docs/reports.md") if block.file == "tracking.py"]
    Path(recipe.file).write_text(recipe.code)
    script = "from tests.tasks import jobs; print(jobs.run(rounds=8, record={'log': 'tracking.py:log'}).folder)"
    variables = {
        "MLFLOW_TRACKING_URI": "sqlite:///mlflow.db",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "PYTHONPATH": str(ROOT),
    }
    done = subprocess.run(
        [sys.executable, "-c", script], env=os.environ | variables, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0 and "record.log" not in done.stderr, done.stderr
    folder = Path(done.stdout.splitlines()[-1])
    with closing(sqlite3.connect("mlflow.db")) as store:
        for name, file in (("train_loss", TRAINING), ("test_loss", "trace.csv")):
            stored = store.execute("select step, value from metrics where key = ? order by step", [name]).fetchall()
            assert stored and stored == [(row["round"], row[name]) for row in read_rows(folder / file)]


def test_the_progress_line_and_the_report_show_them(capsys, monkeypatch):
    monkeypatch.setattr(printing, "LINE_SECONDS", -1)
    outcome = decentral.run(jobs.configured(rounds=8), watch=printing.Printer(quiet=False))
    last = rows_of(outcome)[-1]
    line = capsys.readouterr().out.splitlines()[-1]
    for name in "train_loss", "train_grad_norm":
        assert f"{name} {last[name]:.4g} (worst {last[name + '_worst']:.4g})" in line

    def drawn():
        return {picture.name: picture.figure for picture in plots.pictures(read_runs(outcome.folder))}

    curve = drawn()["training"].axes[0].lines[0]
    assert curve.get_xydata().tolist() == [[row["round"], row["train_loss"]] for row in rows_of(outcome)]
    (outcome.folder / TRAINING).unlink()
    assert "training" not in drawn()


def own_loss(model, batch):
    return model(**batch)["loss"]


@pytest.mark.parametrize("rounds", [1, 8])
@pytest.mark.parametrize("loss", [None, own_loss], ids=["weight 0", "NaN"])
def test_a_site_without_labels_is_named(loss, rounds):
    sites = [jobs.texts([5, 0, 7]), jobs.texts([0, 0]), jobs.texts([9])]
    task = decentral.torch.Task(jobs.Language(shifts=True), lambda agent: sites[agent], loss=loss)
    outcome, said = run_with_warnings(task, graph="ring:3", rounds=rounds)
    [warning] = [text for text in said if "no gradient" in text]
    assert re.match("agent 1 has .* -100", warning) and warning in outcome.record["warnings"]
    assert all(np.isfinite(row["train_loss_worst"]) for row in rows_of(outcome))


def test_a_few_batches_without_labels_give_no_warning():
    task = decentral.torch.Task(jobs.Language(shifts=True), jobs.texts([0, 9, 7] * 8))
    _, said = run_with_warnings(task, ["algorithm.estimator.batch=1"], rounds=8, record={"log_every": 1})
    assert not [text for text in said if "no gradient" in text]


def test_a_test_set_without_labels_is_named():
    _, said = run_with_warnings(replace(jobs.language(), test=jobs.texts([0, 0])))
    assert [text for text in said if text.startswith("test_loss") and "-100" in text]


OVERLAPPING = [name for name in algorithms.NAMES if algorithms.build({"name": name}).overlaps]


@pytest.mark.mpi
@pytest.mark.parametrize("name", ["lt-admm-cc-inner", *OVERLAPPING[:2], *map(long, OVERLAPPING[2:])])
def test_ranks_give_the_rows_of_one_process_without_meeting(name, tmp_path, monkeypatch):
    class Early(Silent):
        rounds = []

        def training(self, row):
            self.rounds.append((row["round"], len(meetings)))

    meetings = []
    meet = Heartbeat.meet
    monkeypatch.setattr(Heartbeat, "meet", lambda *arguments: meetings.append(1) or meet(*arguments))
    monkeypatch.setattr("decentral.runner.running.attempt.FLUSH", np.inf)
    monkeypatch.setattr("decentral.runner.running.attempt.HEARTBEAT", 0.0)
    method = {"name": name, "step_size": 0.01, "estimator": {"name": "sgd", "batch": 4}}
    if name == "lt-admm-cc-inner":
        method["delay"] = True
    record = {"every": 100, "log_every": 2, "best": "test_loss"}
    keys = {"algorithm": method, "graph": "ring:8", "rounds": 6, "record": record}
    together = decentral.run(jobs.configured(out=shared(tmp_path), **keys), watch=Early(), try_remedies=False)
    assert len(meetings) == 2  # after the first round, and after the last
    if Ranks.start().rank == 0:
        assert Early.rounds == [(2, 1), (4, 1), (6, 2)]
        alone = decentral.run(jobs.configured(out="alone", **keys), ranks=Ranks(), try_remedies=False)
        assert rows_of(together) == rows_of(alone)
