"""The model that a user takes from a run is the one that its last row has measured, and takes the user's own rows."""

import json
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.storage.records import read_settings
from tests.all_cases import covering
from tests.compat.stored_examples import StopAfter, Stopped

torch = pytest.importorskip("torch")
safetensors = pytest.importorskip("safetensors")

NET = """
from torch import nn
def net(features, classes):
    return nn.Sequential(nn.BatchNorm1d(features), nn.Linear(features, classes))
"""
SIZES = {"equal": [24, 24, 24], "unequal": [120, 12, 12]}
JOB = {"graph": "complete:3", "rounds": 6, "step_size": 0.05, "record": {"metrics": ["test_loss"]}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)


def new_module(features=3):
    scope = {}
    exec(NET, scope)
    return scope["net"](features, 3).eval()


def rows_of_sites(sizes, seed):
    """Each site has its own mean, so the statistics depend on how the sites count."""
    site = np.repeat(np.arange(len(sizes)), sizes)
    X = np.random.default_rng(seed).normal(size=(len(site), 3)) + 1 + 3 * site[:, None]
    return X, X.argmax(axis=1), site


def cross_entropy(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


def tensors(X, y):
    return torch.tensor(X).float(), torch.tensor(y)


def from_file(path, X):
    """Return the module and the rows that a program without this package makes of an exported file."""
    with safetensors.safe_open(path, "pt") as file:
        metadata = file.metadata()
        state = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    scope = {name: np.array(json.loads(metadata[name])) for name in ("shift", "size") if name in metadata}
    scope |= {"norm": np.linalg.norm, "append": np.append}
    rows = []
    for x in X:
        scope["x"] = x
        exec(metadata.get("input", ""), scope)
        rows.append(scope["x"])
    module = new_module(len(rows[0]))
    module.load_state_dict(state)
    return module, np.array(rows)


def job_of(problem, weighting, scale, sizes):
    X, y, site = rows_of_sites(SIZES[sizes], 0)
    test = rows_of_sites([20, 3, 3], 1)[:2]
    data = {"weighting": weighting} if weighting else {}
    if problem == "task":
        sets = [torch.utils.data.TensorDataset(*tensors(X[site == i], y[site == i])) for i in range(3)]
        held = torch.utils.data.TensorDataset(*tensors(*test))
        task = decentral.torch.Task(new_module().train(), lambda agent: sets[agent], test=held, loss=cross_entropy)
        return JOB | {"task": task, "data": data}, test
    np.savez("train.npz", X=X, y=y, agent=site)
    np.savez("test.npz", X=test[0], y=test[1], agent=np.zeros(len(test[1]), int))
    job = JOB | {"data": data | {"path": "train.npz", "test": "test.npz", "scale": scale}}
    if problem == "softmax":
        return job | {"problem": "softmax"}, test
    return job | {"problem": {"name": "torch", "model": "net.py:net"}, "estimator": {"name": "sgd", "batch": 4}}, test


@pytest.mark.parametrize(
    ("problem", "weighting", "scale", "sizes", "method"),
    covering(
        ["torch", "task", "softmax"],
        ["", "samples", "equal"],
        ["none", "standard", "maxabs", "unit"],
        ["unequal", "equal"],
        ["fedavg", "d-psgd"],
    )
    + [(problem, "", "standard", "unequal", "d-psgd") for problem in ("torch", "task")],
)
def test_the_delivered_model_has_the_reported_test_loss(problem, weighting, scale, sizes, method):
    job, (X, y) = job_of(problem, weighting, scale, sizes)
    outcome = decentral.run(job | {"algorithm": method})
    reported = pytest.approx(outcome.row["test_loss"], rel=1e-5)
    assert read_settings(outcome.folder)["data.weighting"] == (weighting or "samples")
    if problem == "softmax":
        assert -np.log(decentral.predict(outcome, X, probabilities=True)[np.arange(len(y)), y]).mean() == reported
        return
    exported, rows = from_file(decentral.export(outcome), X)
    assert cross_entropy(exported, tensors(rows, y)).item() == reported
    assert cross_entropy(outcome.load_into(new_module()), tensors(rows, y)).item() == reported
    if problem == "torch":
        from decentral.torch.pruning import prune_run

        np.testing.assert_array_equal(decentral.predict(outcome, X), exported(tensors(rows, y)[0]).argmax(1))
        assert prune_run(outcome.folder, ["wanda"], ["0.5"])[0].metrics["test_loss"] == reported


@pytest.mark.parametrize("scale", ["none", "standard"])
def test_only_a_transform_is_announced(scale, command, capfd):
    outcome = decentral.run(job_of("torch", "", scale, "equal")[0] | {"algorithm": "d-psgd"})
    capfd.readouterr()
    decentral.export(outcome)
    outcome.load_into(new_module())
    formula = "x = (x - shift) / size"
    assert capfd.readouterr().err.count(formula) == (2 if scale == "standard" else 0)
    assert command("export", str(outcome.folder)).err.count(formula) == (scale == "standard")


def test_a_stopped_run_has_its_scaling_too(monkeypatch):
    monkeypatch.setattr("decentral.runner.running.attempt.HEARTBEAT", 0)
    job, _ = job_of("torch", "", "standard", "equal")
    e = decentral.configure(**job | {"algorithm": "d-psgd", "record.checkpoint": 2, "data.intercept": True})
    with suppress(Stopped):
        decentral.run(e, watch=StopAfter(3))
    assert not (e.folder / "final.npz").exists()
    X = rows_of_sites(SIZES["equal"], 0)[0]
    _, rows = from_file(decentral.export(e.folder), X)
    np.testing.assert_allclose(rows, np.column_stack([(X - X.mean(axis=0)) / X.std(axis=0), np.ones(len(X))]))


def test_the_file_names_the_values_of_a_text_column():
    lines = [f"{k % 7}.5,{'ab'[k % 2]},{k % 3}" for k in range(30)]
    Path("table.csv").write_text("\n".join(["age,site,label", *lines]))
    job = job_of("torch", "", "none", "equal")[0] | {"data": {"path": "table.csv", "test": 0.2}, "algorithm": "d-psgd"}
    with safetensors.safe_open(decentral.export(decentral.run(job)), "pt") as file:
        metadata = file.metadata()
    assert metadata["input"] == "x = one_hot(x, columns)"
    assert [column.get("values") for column in json.loads(metadata["columns"])] == [None, ["a", "b"]]
