"""data.weighting = "samples" minimizes the loss of the pooled samples, as scikit-learn does."""

import numpy as np
import pytest
from scipy.sparse import csr_array
from sklearn.linear_model import LogisticRegression, Ridge

import decentral
from decentral import algorithms
from decentral.errors import ConfigError
from tests.all_cases import covering

RNG = np.random.default_rng(0)
OWNER = np.repeat(np.arange(5), [180, 10, 25, 5, 20])
X = RNG.normal(size=(240, 4))
Y = X @ np.ones(4) + (X * RNG.normal(size=(5, 4))[OWNER]).sum(axis=1) + RNG.normal(size=240)
L2 = 0.1
RIDGE = Ridge(alpha=L2 * 240, fit_intercept=False).fit(X, Y).coef_


def ridge_loss(x):
    return np.mean((X @ x - Y) ** 2) / 2 + L2 / 2 * x @ x


def configured(folder, algorithm, y=Y, features=X, weighting="samples", **keys):
    data = {"X": features, "y": y, "agent": OWNER, "weighting": weighting, "intercept": False}
    table = {"graph": "star:5", "problem": {"name": "least-squares", "l2": L2}, "rounds": 1200, "x0": 0.5}
    return decentral.configure(
        algorithm=algorithm, data=data, out=str(folder), **(table | {"record": {"every": 400}} | keys)
    )


EXACT = [
    name
    for name in algorithms.NAMES
    if algorithms.build({"name": name}).floor is None and name not in ("dpdc3", "all-reduce")
]


@pytest.mark.parametrize("name", EXACT)
@pytest.mark.usefixtures("short_search")
def test_every_exact_method_reaches_the_pooled_optimum(name, tmp_path):
    outcome = decentral.run(
        configured(tmp_path, name, target={"gap_worst": 1e-12}, record={"every": 50}, rounds=20_000)
    )
    assert abs(outcome.x - RIDGE).max() < 1e-5


def test_equal_weights_give_another_optimum(tmp_path):
    pooled = decentral.run(configured(tmp_path, "nids"))
    equal = configured(tmp_path, "nids", weighting="equal")
    outcome = decentral.run(equal)  # It follows in the same process, which keeps F* if the data are the same.
    assert abs(outcome.x - pooled.x).max() > 0.1
    assert abs(outcome.trace["gap"][-1]) < 1e-12
    assert "weighted by samples" in pooled.record["problem"]["description"]


@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "lt-admm-cc", "compressor": "quantize:4", "estimator": {"name": "saga", "batch": 8}},
        {"name": "lead", "estimator": {"name": "l-svrg", "batch": 4}},
        {"name": "scaffold", "clients": 3},
        {"name": "fedavg", "local_steps": 1},
        {"name": "fedavg", "local_steps": 1, "weights": "samples"},
        {"name": "all-reduce", "optimizer": "sgd", "step_size": 0.05, "weight_decay": 0.0},
        {"name": "lt-admm-cc-inner", "step_size": 0.02, "weight_decay": 0.0, "beta2": 0.9999},
    ],
    ids=str,
)
@pytest.mark.usefixtures("short_search")
def test_estimators_cohorts_and_optimizers(algorithm, tmp_path):
    assert abs(decentral.run(configured(tmp_path, algorithm, rounds=2500)).x - RIDGE).max() < 1e-6


def test_fedavg_searches_its_step_size_with_weights(tmp_path):
    outcome = decentral.run(configured(tmp_path, {"name": "fedavg", "weights": "samples"}, target={"gap": 1e-3}))
    assert ridge_loss(outcome.x[0]) - ridge_loss(RIDGE) <= 1e-3


@pytest.mark.core
def test_the_metrics_and_constants_follow(tmp_path):
    names = ["loss", "gap", "grad_norm_sq", "distance_sq", "gap_worst"]
    experiment = configured(tmp_path, "lt-admm-cc", rounds=3, record={"metrics": names}, precondition=False)
    outcome = decentral.run(experiment)
    mean = outcome.x.mean(axis=0)
    right = {
        "loss": ridge_loss(mean),
        "gap": ridge_loss(mean) - ridge_loss(RIDGE),
        "grad_norm_sq": np.square(X.T @ (X @ mean - Y) / 240 + L2 * mean).sum(),
        "distance_sq": np.square(outcome.x - RIDGE).sum(axis=1).mean(),
        "gap_worst": max(map(ridge_loss, outcome.x)) - ridge_loss(RIDGE),
    }
    assert {name: outcome.trace[name][-1] for name in names} == pytest.approx(right, rel=1e-9)
    largest = 180 / 48 * (np.linalg.eigvalsh(X[:180].T @ X[:180] / 180)[-1] + L2)
    assert decentral.setup(experiment).facts.L == pytest.approx(largest)


@pytest.mark.parametrize(("is_sparse", "problem"), covering([False, True], ["logistic", "softmax"]))
@pytest.mark.usefixtures("short_search")
def test_classifiers_with_masses(problem, is_sparse, tmp_path):
    labels = np.digitize(Y, {"logistic": [0], "softmax": [-1, 1]}[problem])
    peer = LogisticRegression(alpha=L2 * 240, fit_intercept=False, tol=1e-12, max_iter=1000).fit(X, labels)
    keys = {"graph.weights": "uniform", "record": {"metrics": ["gap", "error_rate"], "every": 400}}
    features = csr_array(X) if is_sparse else X
    experiment = configured(tmp_path, "lt-admm-cc", labels, features, problem={"name": problem, "l2": L2}, **keys)
    outcome = decentral.run(experiment)
    assert abs(outcome.x - peer.coef_.ravel()).max() < 1e-6
    assert outcome.trace["error_rate"][-1] == pytest.approx(1 - peer.score(X, labels))
    assert abs(outcome.trace["gap"][-1]) < 1e-12


def test_each_site_has_its_own_file(tmp_path):
    for agent in range(5):
        rows = np.column_stack((X, Y))[OWNER == agent]
        np.savetxt(tmp_path / f"{agent}.csv", rows, delimiter=",", header="a,b,c,d,y", comments="")
    data = {"path": str(tmp_path / "{agent}.csv"), "label": "y", "intercept": False}
    keys = {"graph": "star:5", "problem": "least-squares", "l2": L2, "algorithm": "lead", "target": {"gap": 1e-12}}
    outcome = decentral.run(decentral.configure(data=data, out=str(tmp_path), **keys))
    assert outcome.rounds < 300
    assert abs(outcome.x.mean(axis=0) - RIDGE).max() < 1e-5


MODEL = """
import numpy as np, torch
from torch.utils.data import TensorDataset
import decentral.torch

def linear(*arguments, **keys):
    return torch.nn.Linear(4, 1, bias=False)

def task(path):
    file = np.load(path)
    def train(agent):
        rows = file["owner"] == agent
        return TensorDataset(torch.from_numpy(file["X"][rows]), torch.from_numpy(file["y"][rows, None]))
    def loss(model, batch):
        return torch.nn.functional.mse_loss(model(batch[0]), batch[1])
    return decentral.torch.Task(linear().double(), train, loss=loss)
"""


@pytest.mark.parametrize(("weights", "kind"), covering(["metropolis", "uniform"], ["model", "task"]))
def test_networks_and_tasks(kind, weights, tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "own.py").write_text(MODEL)
    np.savez(tmp_path / "rows.npz", X=X, y=Y, owner=OWNER)
    keys = {"problem": {"name": "torch", "model": f"{tmp_path}/own.py:linear", "loss": "mse"}}
    keys["data"] = {"X": X, "y": Y, "agent": OWNER, "weighting": "samples"}
    if kind == "task":
        keys["problem"] = {"task": f"{tmp_path}/own.py:task", "params": {"path": str(tmp_path / "rows.npz")}}
        keys["data"] = {"weighting": "samples"}
    experiment = decentral.configure(
        graph={"topology": "star:5", "weights": weights},
        algorithm={
            "name": "lt-admm-cc",
            "step_size": 0.05,
            "local_steps": 2,
            "estimator": {"name": "sgd", "batch": 180},
        },
        record={"metrics": ["loss", "grad_norm_sq"], "every": 200},
        rounds=200,
        out=str(tmp_path),
        **keys,
    )
    outcome = decentral.run(experiment)
    right = np.linalg.lstsq(X, Y, rcond=None)[0]
    assert abs(outcome.x - right).max() < 1e-6
    assert outcome.trace["loss"][-1] == pytest.approx(np.mean((X @ right - Y) ** 2))
    assert outcome.trace["grad_norm_sq"][-1] < 1e-12


@pytest.mark.parametrize("name", ["gossip-adamw", "diloco", "noloco", "sparseloco"])
def test_an_adamw_that_would_cancel_the_weights_is_refused(name, tmp_path):
    with pytest.raises(ConfigError, match="would cancel"):
        decentral.setup(configured(tmp_path, name, graph="ring:5"))


@pytest.mark.parametrize("wrong", ["sample", True, ["samples"]], ids=str)
def test_a_wrong_value_names_the_right_ones(wrong, tmp_path):
    with pytest.raises(ConfigError, match="known: equal, samples"):
        configured(tmp_path, "nids", weighting=wrong)
