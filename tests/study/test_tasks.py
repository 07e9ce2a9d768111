"""Studies and tunings of a task."""

import warnings
from pathlib import Path

import pytest

import decentral
from decentral.cli.tables import print_tuned
from decentral.report import Run

pytest.importorskip("torch", reason="PyTorch is not installed")
JOB = """
import torch, decentral

def loss(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

def metrics(model, batch):
    return {"score": -loss(model, batch)}

def make():
    x = torch.randn(96, 4)
    data = torch.utils.data.TensorDataset(x, x.argmax(1))
    return decentral.torch.Task(torch.nn.Linear(4, 4), data, test=data, loss=loss, metrics=metrics)
"""
CONFIG = """
rounds = 3
graph = "path:2"
problem = { task = "job.py:make" }
algorithm = { name = "d-psgd", step_size = 0.05 }
"""


@pytest.fixture(autouse=True)
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.py").write_text(JOB)
    Path("job.toml").write_text(CONFIG)


def tuned():
    pytest.importorskip("optuna")
    with warnings.catch_warnings(record=True, action="always") as caught:
        (tuning,) = decentral.tune(decentral.load("job.toml"), trials=3, goal="test_score", workers=1)
    return tuning, " ".join(str(warning.message) for warning in caught)


def test_tuning_picks_the_highest_value_of_a_maximized_metric(monkeypatch, capsys):
    monkeypatch.setattr(Run, "maximize", ["test_score"])
    tuning, said = tuned()
    values = [trial["value"] for trial in tuning.done().values()]
    assert tuning.best["value"] == max(values) > values[0]
    assert "maximize" not in said and "stored run" not in said
    print_tuned([tuning], "")
    printed = capsys.readouterr().out
    assert "to maximize test_score" in printed and "compare results/job-tuned-test_score\n" in printed
    again, said = tuned()
    assert again.best == tuning.best


def test_tuning_warns_if_it_minimizes_a_score():
    assert tuned()[1].count('Task(maximize=["score"])') == 1
