"""A user's module, loss and data function give the right values, or a message that names `Task`."""

from pathlib import Path

import numpy as np
import pytest

import decentral

pytestmark = pytest.mark.core

torch = pytest.importorskip("torch")
X = np.random.default_rng(0).normal(size=(80, 4))
Y = (X[:, 0] + np.sin(9 * X[:, 1]) > 0).astype(int)
WEIGHTED = "F.cross_entropy(out, y, weight=torch.tensor([1.0, 9.0]).double())"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("rows.npz", X=X, Y=Y)


def run(net="nn.Linear(4, k)", loss="F.cross_entropy(out, y)", rows="(X, Y), (X, Y)", estimator="sgd", **keys):
    Path("mine.py").write_text(f"""
import random, numpy as np, torch, torch.nn.functional as F
from torch import nn
X, Y = np.load("rows.npz").values()
class Noisy(list):
    def __getitem__(self, i): return X[i] + random.random(), Y[i]
def net(features, k): return {net}
def loss(out, y): return {loss}
def data(): return {rows}
""")
    table = {"rounds": 8, "graph": "ring:4", "data": {"name": "mine.py:data"}}
    table["problem"] = {"name": "torch", "model": "mine.py:net", "loss": loss if loss == "mse" else "mine.py:loss"}
    table["algorithm"] = {"name": "atc", "step_size": 0.2, "estimator": {"name": estimator, "batch": 8}}
    return decentral.run(decentral.parse(table | keys), try_remedies=False)


def outputs_of(outcome, rows=X):
    problem = decentral.setup(decentral.load(outcome.folder / "config.toml"), formulas=True).problem
    return problem.mean_module({"x": outcome.x})(torch.tensor(rows)).detach().numpy()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*weight_norm", "ignore:.*taken as the labels")
@pytest.mark.parametrize(
    ("net", "loss", "threshold"),
    [
        ("nn.Linear(4, 1)", "F.binary_cross_entropy_with_logits(out[:, 0], y.double())", 0),
        ("nn.Sequential(nn.Linear(4, 1), nn.Sigmoid())", "F.binary_cross_entropy(out[:, 0], y.double())", 0.5),
        ("nn.Linear(4, 1)", "mse", 0),
        ("nn.Linear(4, 10)", "F.cross_entropy(out, y)", None),
        ("nn.Sequential(nn.LazyLinear(k))", "F.cross_entropy(out, y)", None),
        ("nn.utils.weight_norm(nn.Linear(4, k))", "F.cross_entropy(out, y)", None),
    ],
)
def test_errors_and_predictions_are_those_of_the_module(net, loss, threshold):
    outcome = run(net, loss, record={"metrics": ["test_error"]}, data={"name": "mine.py:data", "classes": [0, 1]})
    outputs = outputs_of(outcome)
    classes = outputs.argmax(axis=1) if threshold is None else outputs[:, 0] > threshold
    assert 0 < outcome.row["test_error"] == pytest.approx(np.mean(classes != Y))
    np.testing.assert_array_equal(decentral.predict(outcome, X[classes < 2]), classes[classes < 2])


@pytest.mark.parametrize(
    ("text", "targets"), [("X[:, :3]", X[:, :3]), ("X > 0", X > 0), ("X[:, 0].round()", X[:, 0].round())]
)
def test_regression_keeps_values_and_precision(text, targets):
    outcome = run(loss="mse", rows=f"(X, {text}), (X, {text})")
    expected = np.mean((decentral.predict(outcome, X) - targets) ** 2)
    assert outcome.row["test_loss"] == pytest.approx(expected, rel=1e-12)


def test_token_ids_reach_a_sparse_embedding():
    ids = (X > 0).astype(int)
    outcome = run(
        "nn.Sequential(nn.Embedding(2, 3, sparse=True), nn.Flatten(), nn.Linear(12, k))", rows="1 * (X > 0), Y"
    )
    np.testing.assert_array_equal(decentral.predict(outcome, ids), outputs_of(outcome, ids).argmax(axis=1))


def test_the_seed_fixes_all_global_generators():
    noise = "random.random() + np.random.rand() + torch.rand(()).item()"
    job = {"net": f"nn.Sequential(nn.Linear(4, k), nn.PReLU(init={noise}))", "rows": f"X + {noise}, Y"}
    np.testing.assert_array_equal(run(**job).x, run(**job, out="second").x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "words"),
    [
        ({"rows": "Noisy(Y)"}, "only once"),
        ({"rows": "X, Y + 1"}, "integers 0 to 1"),
        ({"rows": "abs(X).astype('uint8'), Y"}, "255"),
        ({"loss": WEIGHTED}, "class weights"),
        ({"loss": "F.cross_entropy(nn.PReLU().double()(out), y)"}, "not trained"),
    ],
)
def test_warnings(job, words):
    with pytest.warns(UserWarning, match=f"{words}.*decentral.torch.Task"):
        run(**job)


@pytest.mark.filterwarnings("ignore:.*class weights")
@pytest.mark.parametrize(
    ("job", "words"),
    [
        ({"rows": "[{'x': x, 'y': 1} for x in X]"}, "dict.*Task"),
        ({"rows": "[(x[:1] if i else x, i % 2) for i, x in enumerate(X)]"}, "differ in shape.*Task"),
        ({"rows": "X, np.where(X[:, 2] > 1, -100, Y)"}, "ignore_index.*Task"),
        ({"net": "nn.GRU(4, k)"}, "one tensor.*Task"),
        ({"loss": "F.cross_entropy(-out, y)", "record": {"metrics": ["test_error"]}}, "which class.*Task"),
        ({"loss": WEIGHTED, "estimator": "saga"}, "cancel"),
        ({"rows": "X, X", "problem": {"name": "least-squares"}}, "several targets"),
    ],
)
def test_refusals(job, words):
    with pytest.raises(decentral.DecentralError, match=words):
        run(**job)
