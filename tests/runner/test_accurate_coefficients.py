"""A linear run on own data has the status "target" only if its coefficients are those of scikit-learn."""

from dataclasses import dataclass

import numpy as np
import pytest
from sklearn import linear_model as peer

import decentral
from decentral.errors import ConfigError
from decentral.problems.linear_models import LinearModel
from tests.support.poisson import Poisson

pd = pytest.importorskip("pandas", reason="pandas is not installed")
pytestmark = pytest.mark.usefixtures("no_search")
ROWS = 120
X = np.random.default_rng(0).normal(size=(ROWS, 3)) * [1, 0.3, 1] + [0, 0, 1]
SCORES = X @ [1, 4, -1] + 2
Y = 1e-3 * (SCORES + np.random.default_rng(1).normal(size=ROWS))
CLASSES = SCORES > 1 + np.random.default_rng(1).logistic(size=ROWS)
LOOSE = {"graph": "ring:3", "algorithm": "nids", "rounds": 5000, "target": {"grad_norm_sq": 1e-8}}


@dataclass(eq=False)
class Squared(LinearModel):
    name = "squared"

    def loss(self, t, b):
        return 0.5 * (t - b) ** 2

    def derivative(self, t, b):
        return t - b

    def curvature(self, t, b):
        return np.ones_like(t)


@dataclass(eq=False)
class OwnPenalty(Squared):
    def regularizer(self, x):
        return self.l2 * x


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(**keys):
    return decentral.run(LOOSE | {"data": (X, Y), "problem": "least-squares"} | keys, try_remedies=False)


def first_round_at_target(outcome, level=1e-8):
    return outcome.trace["round"][np.argmax(outcome.trace["grad_norm_sq"] <= level)]


def assert_is_model_of(fitted, outcome):
    *slopes, intercept = outcome.x.mean(axis=0)
    assert outcome.status == "target"
    assert np.linalg.norm(slopes - fitted.coef_) <= 1e-3 * np.linalg.norm(fitted.coef_)
    np.testing.assert_allclose(intercept, fitted.intercept_, rtol=3e-3)


@pytest.mark.parametrize("precondition", [True, False])
@pytest.mark.parametrize(
    ("problem", "right"),
    [
        ({"name": "least-squares"}, peer.Ridge()),
        ({"name": "least-squares", "l2": 0}, peer.LinearRegression()),
        ({"name": "least-squares", "l2": 0, "l1": 1e-4}, peer.Lasso(1e-4, tol=1e-12)),
        ({"name": Squared}, peer.Ridge()),
    ],
)
def test_small_labels_do_not_end_the_run_early(problem, right, precondition):
    outcome = run(problem=problem | {"precondition": precondition})
    assert_is_model_of(right.fit(X, Y), outcome)
    assert first_round_at_target(outcome) < outcome.rounds


@pytest.mark.parametrize("precondition", [True, False])
def test_collinear_columns_without_a_penalty_have_an_accurate_model(precondition):
    one_hot = np.eye(3)[np.arange(ROWS) % 3]
    rows = np.column_stack([X, one_hot])
    problem = {"name": "logistic", "l2": 0, "precondition": precondition}
    outcome = run(data=(rows, CLASSES), problem=problem, target={"grad_norm_sq": 1e-4})
    right = peer.LogisticRegression(alpha=1e-9, tol=1e-12, max_iter=999).fit(rows, CLASSES)
    assert outcome.status == "target"
    np.testing.assert_allclose(decentral.coefficients(outcome).coef[0, :3], right.coef_[0, :3], rtol=2e-3)


@pytest.mark.parametrize("precondition", [True, False])
@pytest.mark.parametrize("separated", [ROWS, 5])
def test_separable_classes_without_a_penalty_end_at_once_with_a_remedy(separated, precondition):
    rows = np.column_stack([X, np.where(np.arange(ROWS) < separated, 2 * CLASSES - 1, 0)])
    keys = {"data": (rows, CLASSES), "target": {"grad_norm_sq": 1e-4}}
    problem = {"name": "logistic", "l2": 0, "precondition": precondition}
    outcome = run(problem=problem, **keys)
    assert (outcome.status, outcome.record["cause"]) == ("finished", "no_optimum")
    assert outcome.rounds == first_round_at_target(outcome, 1e-4)
    assert "problem.l2" in outcome.record["advice"]["text"]
    assert run(problem=problem | {"l2": "auto"}, **keys).status == "target"


def test_an_own_loss_without_a_bound_on_its_curvature_gets_the_pooled_model():
    counts = np.random.default_rng(0).poisson(np.exp(0.1 * SCORES)) + 0.5
    outcome = run(data=(X * [1, 1e3, 1], counts), problem={"name": Poisson, "precondition": True}, step_size=0.2)
    right = peer.PoissonRegressor(alpha=1 / ROWS, solver="newton-cholesky", tol=1e-12)
    assert_is_model_of(right.fit(X * [1, 1e3, 1], counts), outcome)


def test_a_loss_with_its_own_penalty_must_name_its_intercept():
    with pytest.raises(ConfigError, match="Set data.intercept = true .* or false"):
        run(problem=OwnPenalty)
    for intercept in (True, False):
        assert run(problem=OwnPenalty, data={"X": X, "y": Y, "intercept": intercept}).x.shape[1] == 3 + intercept


def test_only_published_arrays_end_where_their_target_says():
    arrays = run(published=True)
    assert arrays.status == "target" and arrays.rounds == first_round_at_target(arrays)
    frame = pd.DataFrame(X, columns=["a", "b", "c"])
    assert_is_model_of(peer.Ridge().fit(X, Y), run(data={"X": frame, "y": Y}, published=True))


def test_an_inexact_method_is_not_at_its_target_but_has_its_cost():
    outcome = run(algorithm={"name": "d-psgd", "estimator": "sgd"}, rounds=300, target={"grad_norm_sq": 1e-6})
    assert (outcome.status, outcome.record["cause"]) == ("finished", "inaccurate")
    assert "avoid the error floor" in outcome.record["advice"]["text"]
    assert decentral.results(outcome)["rounds"].item() == first_round_at_target(outcome, 1e-6) < 300
