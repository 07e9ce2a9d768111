"""The name of a Task object covers every constant of its code, and a run that was stored under its former name goes on."""

import json

import numpy as np
import pytest

import decentral
from decentral.networks import task_loading
from decentral.registry.fingerprint import fingerprint
from tests.support.released_runs import FirstRound

torch = pytest.importorskip("torch")

CODE = """
import torch
class Layer(torch.nn.Module):
    def forward(self, x):
        return x[{layer}]
def helper(x):
    return x[{helper}]
def loss(model, batch, *, factor={factor}):
    unused = {constant}
    return factor * helper(model(batch[0]))[{loss}].square().mean() + 0 * len([unused])
"""
USUAL = {"layer": ":, :", "helper": ":, :", "loss": ":, :1", "factor": "1", "constant": "0"}
JOB = {"name": "job", "algorithm": "d-psgd", "step_size": 0.02, "graph": "path:2"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def task(**changes):
    scope = {"__name__": "__main__"}
    exec(CODE.format(**USUAL | changes), scope)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), scope["Layer"]())
    return decentral.torch.Task(model, torch.utils.data.TensorDataset(torch.randn(32, 3)), loss=scope["loss"])


@pytest.mark.parametrize(
    ("place", "one", "other"),
    [
        ("loss", ":, :1", ":, 1:"),
        ("loss", "..., 0", "0, ..."),
        ("helper", ":, :1", ":, :2"),
        ("layer", ":, :1", ":, :2"),
        ("factor", "1", "2"),
        ("constant", "1j", "2j"),
        ("constant", "model in {'a', 'b'}", "model in {'a', 'c'}"),
        ("constant", "((1, 2), (3,))", "((1,), (2, 3))"),
        ("constant", "(" * 9 + "1" + ",)" * 9, "(" * 9 + "2" + ",)" * 9),
    ],
)
def test_another_constant_gives_another_name(place, one, other):
    first, same, second = (task_loading.register(task(**{place: value})) for value in (one, one, other))
    assert first == same != second


def test_ranks_compare_the_slices_of_their_code():
    assert fingerprint(task().loss).code != fingerprint(task(loss=":, 1:").loss).code


def test_a_run_under_the_former_name_is_continued_until_a_constant_changes(monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(task_loading, "present_name", lambda name: "")
        stored = decentral.run(JOB | {"task": task_loading.former_name(task_loading.register(task())), "rounds": 2})
    (stored.folder / "run.json").write_text(json.dumps(stored.record | {"begun_by": "0.19.0"}))

    watch = FirstRound()
    longer = decentral.run(JOB | {"task": task(), "rounds": 4}, resume=True, watch=watch)
    assert watch.first == 2
    np.testing.assert_array_equal(longer.x, decentral.run(JOB | {"task": task(), "rounds": 4, "name": "fresh"}).x)

    decentral.run(JOB | {"task": task(loss=":, 1:"), "rounds": 4}, resume=True, watch=watch)
    assert watch.first == 0
