"""data.intercept = "free" gives the models of scikit-learn."""

import json
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
from scipy import sparse
from scipy.optimize import minimize
from scipy.special import expit
from sklearn.linear_model import ElasticNet, LogisticRegression, Ridge
from sklearn.metrics import log_loss

import decentral
from decentral import kernels, problems
from decentral.autotune.surrogate import reduced_problem
from decentral.errors import ConfigError, DataError
from decentral.problems.linear_models import LeastSquares

ROWS, L2 = 120, 0.05
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(ROWS, 4)) * (RANDOM.random((ROWS, 4)) < 0.7)
SCORE = X @ [1, -1, 0.5, 0] + RANDOM.normal(size=ROWS)
AGENT = np.repeat([0, 1, 2, 3], [15, 45, 25, 35])
LABELS = {
    "least-squares": 20 + SCORE,
    "logistic": (SCORE > 1.5).astype(int),
    "nonconvex-logistic": (SCORE > 1.5).astype(int),
    "softmax": np.digitize(SCORE, [1, 2]),
}
CONVEX = ["least-squares", "logistic", "softmax"]


def fit(folder, name, *, features=X, labels=None, intercept="free", penalty=None, **keys):
    if labels is None:
        labels = LABELS[name]
    data = {"X": features, "y": labels, "agent": AGENT, "intercept": intercept, "weighting": "samples"}
    defaults = {
        "algorithm": {"name": "nids", "step_size": 0.5},
        "graph": "path:4",
        "rounds": 5000,
        "target": {"grad_norm_sq_worst": 1e-18},
        "record": {"every": 50},
    }
    problem = {"name": name, "l2": L2} | (penalty or {})
    experiment = decentral.configure(data=data, problem=problem, out=str(folder), **defaults | keys)
    return decentral.run(experiment, try_remedies=False)


def peer(name):
    if name == "least-squares":
        return Ridge(alpha=L2 * ROWS).fit(X, LABELS[name])
    return LogisticRegression(alpha=L2 * ROWS, solver="newton-cg", tol=1e-12).fit(X, LABELS[name])


def as_row(model):
    return np.column_stack((np.atleast_2d(model.coef_), np.atleast_1d(model.intercept_))).ravel()


@pytest.mark.parametrize("name", CONVEX)
@pytest.mark.parametrize("form", [np.asarray, sparse.csr_array])
@pytest.mark.parametrize("estimator", ["full", {"name": "saga", "batch": 1}, {"name": "svrg", "batch": 5}], ids=str)
def test_the_model_and_the_optimal_value_are_those_of_scikit_learn(tmp_path, name, form, estimator):
    algorithm = {"name": "lt-admm-cc", "estimator": estimator, "local_steps": 10, "step_size": 0.05}
    algorithm |= {"penalty": 0.2, "dual_step": 0.25, "reference_step": 1.0, "relaxation": 0.5}
    if estimator == "full":
        algorithm = {"name": "nids", "step_size": 0.5}
    record = {"every": 50, "metrics": ["gap", "loss"]}
    outcome = fit(tmp_path, name, features=form(X), algorithm=algorithm, record=record)
    theirs = peer(name)
    assert outcome.status == "target"
    assert np.abs(outcome.x - as_row(theirs)).max() < 1e-6
    if name == "least-squares":
        loss = np.square(theirs.predict(X) - LABELS[name]).mean() / 2
    else:
        loss = log_loss(LABELS[name], theirs.predict_proba(X))
    assert outcome.record["problem"]["f_star"] == pytest.approx(loss + L2 / 2 * np.square(theirs.coef_).sum(), 1e-11)
    assert np.allclose(decentral.predict(outcome, X), theirs.predict(X))
    assert json.loads((outcome.folder / "run.json").read_text())["data"]["intercept"] is True


@pytest.mark.parametrize("name", CONVEX)
def test_without_compiled_kernels(tmp_path, monkeypatch, name):
    monkeypatch.setattr(kernels, "c", None)
    assert np.abs(fit(tmp_path, name).x - as_row(peer(name))).max() < 1e-6


@pytest.mark.parametrize("form", [np.asarray, sparse.csr_array])
def test_the_nonconvex_regularizer_leaves_it_out(tmp_path, form):
    def objective(x):
        weights = x[:-1]
        loss = log_loss(LABELS["logistic"], expit(X @ weights + x[-1]))
        return loss + L2 * (weights**2 / (1 + weights**2)).sum()

    right = minimize(objective, np.zeros(5), tol=1e-8)
    outcome = fit(tmp_path, "nonconvex-logistic", features=form(X), record={"every": 50, "metrics": ["loss"]})
    assert np.abs(outcome.x - right.x).max() < 1e-5
    assert outcome.row["loss"] == pytest.approx(right.fun, 1e-9)


@pytest.mark.parametrize("term", [{"l1": 0.2}, {"l1": 0.2, "box": [0, np.inf]}], ids=["l1", "box"])
def test_a_nonsmooth_term_leaves_it_out(tmp_path, term):
    labels = SCORE - 20
    record = {"every": 50, "metrics": ["gap"]}
    outcome = fit(tmp_path, "least-squares", labels=labels, penalty=term, record=record)
    theirs = ElasticNet(alpha=0.2 + L2, l1_ratio=0.2 / (0.2 + L2), positive="box" in term, tol=1e-14).fit(X, labels)
    assert np.abs(outcome.x - as_row(theirs)).max() < 1e-7
    penalty = 0.2 * np.abs(theirs.coef_).sum() + L2 / 2 * np.square(theirs.coef_).sum()
    loss = np.square(theirs.predict(X) - labels).mean() / 2
    assert outcome.record["problem"]["f_star"] == pytest.approx(loss + penalty, 1e-11)


def losses(name, features, **keys):
    labels = LABELS[name]
    if "logistic" in name:
        labels = 2.0 * labels - 1
    own = problems.OwnData(np.arange(2), 0, "float64", features, labels, np.array([0, 50, ROWS]), 3, **keys)
    return problems.build({"name": name, "l2": 2.0}, own)


@pytest.mark.parametrize("name", LABELS)
@pytest.mark.parametrize("form", [np.asarray, sparse.csr_array])
def test_the_hessian_and_the_strong_convexity_follow_the_gradient(name, form):
    problem = losses(name, form(np.column_stack((X, np.ones(ROWS)))), has_free_intercept=True)
    point, steps = np.linspace(-1, 1, problem.d), 1e-5 * np.eye(problem.d)
    for agent, only_this in enumerate(np.eye(2, dtype=bool)):
        own = problem.some(only_this)
        differences = (own.evaluate(point + steps)[1] - own.evaluate(point - steps)[1]) / 2e-5
        assert np.allclose(own.hessian(point), differences, atol=1e-7)
        if problem.convex:
            assert problem.constants()[1][agent] <= np.linalg.eigvalsh(differences)[0] + 1e-7
        if name == "least-squares":
            assert problem.constants()[1][agent] == pytest.approx(np.linalg.eigvalsh(differences)[0])


@pytest.mark.parametrize("form", [np.asarray, sparse.csr_array])
def test_the_search_keeps_the_intercept_apart_when_it_reduces_the_features(form):
    wide = np.column_stack((np.random.default_rng(0).normal(size=(ROWS, 9000)), np.ones(ROWS)))
    problem = losses("least-squares", form(wide), has_free_intercept=True)
    facts = SimpleNamespace(agents=2, samples=600, d=problem.d, L=problem.constants()[0].max(), stochastic=True)
    reduced = reduced_problem(lambda agents, every: problem, problem, facts)
    assert reduced.has_free_intercept and reduced.d < problem.d
    last = sparse.csr_array(reduced.X)[:, [-1]].toarray()
    assert last[0] != 0 and (last == last[0]).all()


def test_consecutive_runs_do_not_share_the_optimal_value(tmp_path):
    keys = {"record": {"metrics": ["gap"]}, "rounds": 1}
    penalized, free = (fit(tmp_path, "least-squares", intercept=value, **keys) for value in ("penalized", "free"))
    assert free.record["problem"]["f_star"] < penalized.record["problem"]["f_star"] / 2


@dataclass(eq=False)
class Own(LeastSquares):
    width: float = 1.0


def test_a_subclass_keeps_its_positional_arguments():
    assert Own(X, SCORE, np.array([0, ROWS]), 0.1, 3.0).width == 3.0


def test_refusals(tmp_path):
    class Penalized(Own):
        def regularizer(self, x):
            return x

    with pytest.raises(ConfigError, match="works with the problems logistic, .* give true or false"):
        fit(tmp_path, Penalized, labels=SCORE)
    with pytest.raises(DataError, match='give true, false, "free" or "penalized"'):
        fit(tmp_path, "logistic", intercept="fre")
