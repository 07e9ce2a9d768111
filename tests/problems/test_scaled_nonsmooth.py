"""`l1` and `box` on raw columns give the models of scikit-learn and SciPy."""

import numpy as np
import pytest
import scipy.sparse
from scipy.optimize import lsq_linear
from sklearn.linear_model import ElasticNet, Lasso

import decentral
from decentral.problems.nonsmooth import Nonsmooth
from decentral.problems.penalty import in_coordinates

RNG = np.random.default_rng(0)
ROWS = 150
X = np.column_stack(
    [
        RNG.normal(37, 0.7, ROWS),
        RNG.lognormal(10, 0.5, ROWS),
        RNG.normal(0, 0.01, ROWS),
        RNG.random(ROWS) < 0.3,
        np.full(ROWS, 2020.0),
    ]
)
Y = X @ [3, 5e-5, 0.1, -2, 0] - 80 + RNG.normal(size=ROWS)
SITE = np.repeat([0, 1, 2], [90, 40, 20])
KEYS = {"graph": "ring:3", "algorithm": "nids", "rounds": 3000, "target": {"grad_norm_sq_worst": 1e-18}}

pytestmark = pytest.mark.usefixtures("no_search")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fitted(data, problem, **keys):
    outcome = decentral.run(KEYS | {"data": data, "problem": {"name": "least-squares"} | problem} | keys)
    assert outcome.status == "target"
    return outcome, decentral.coefficients(outcome)


def site_files():
    for agent in range(3):
        np.savez(f"site{agent}.npz", X=X[agent == SITE], y=Y[agent == SITE])
    return {"path": "site{agent}.npz"}


@pytest.mark.parametrize(
    ("source", "method"), [("arrays", "lt-admm-cc"), ("sites", "lead"), ("sparse", "extra"), ("no intercept", "nids")]
)
def test_a_lasso_on_a_raw_table_is_that_of_scikit_learn(source, method):
    data, features, has_intercept = {"X": X, "y": Y}, X, source != "no intercept"
    if source == "sites":
        data = site_files()
    elif source == "sparse":
        data["X"] = scipy.sparse.csr_array(X)
    elif not has_intercept:
        features = X[:, 1:4]
        data |= {"X": features, "intercept": False}
    outcome, model = fitted(data, {"l1": 0.05, "l2": 0}, algorithm=method)
    peer = Lasso(0.05, fit_intercept=has_intercept, tol=1e-11, max_iter=10**5).fit(features, Y)
    np.testing.assert_allclose(model.coef, peer.coef_, rtol=1e-6)  # Its zeros must be exact.
    assert model.intercept == pytest.approx(peer.intercept_, rel=1e-6) and 0 in peer.coef_
    optimum = np.mean((peer.predict(features) - Y) ** 2) / 2 + 0.05 * np.abs(peer.coef_).sum()
    assert outcome.record["problem"]["f_star"] == pytest.approx(optimum, rel=1e-9)


def test_an_elastic_net_keeps_both_penalties():
    _, model = fitted((X, Y), {"l1": 0.05, "l2": 0.15})
    peer = ElasticNet(0.2, l1_ratio=0.25, tol=1e-11).fit(X, Y)
    np.testing.assert_allclose(model.coef, peer.coef_, rtol=1e-6)


@pytest.mark.parametrize("box", [[0, np.inf], [-0.3, 0.7], [1e-5, 2.5]])
def test_a_box_bounds_the_weights_of_the_raw_columns(box):
    outcome, model = fitted((X, Y), {"box": box, "l2": 0})
    varying = X[:, :4] - X[:, :4].mean(axis=0)
    np.testing.assert_allclose(model.coef[:4], lsq_linear(varying, Y - Y.mean(), box, "bvls").x, rtol=1e-6, atol=1e-12)
    assert box[0] <= outcome.x[:, :-1].min() and outcome.x[:, :-1].max() <= box[1]
    assert decentral.predict(outcome, X).mean() == pytest.approx(Y.mean())


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_each_output_has_a_free_intercept(dtype):
    term = in_coordinates(Nonsmooth(l1=1.0, box=[-1.0, 8.0]), np.array([2.0, 0.5, 3.0]), 6, True)
    points = np.array([[7, 7, 7, -7, -0.25, -7]], dtype)
    moved = term.apply(points, 1.0)
    assert moved.dtype == dtype
    np.testing.assert_allclose(moved, [[4, 6.5, 7, -0.5, 0, -7]], rtol=1e-6)
    np.testing.assert_allclose(term.value(points), [14 + 3.5 + 14 + 0.125])
