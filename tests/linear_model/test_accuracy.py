"""A fit ends at the right coefficients, or at `max_iter` with a warning, with gossip and with Newton's method."""

import numpy as np
import pytest
from scipy import sparse
from sklearn import linear_model as peer
from sklearn.datasets import load_digits
from sklearn.exceptions import ConvergenceWarning

from decentral.linear_model import LogisticRegression, Ridge
from tests.support import hard_tables

both_algorithms = pytest.mark.parametrize("algorithm", ["lt-admm-cc", "newton"])


def exact_ridge(X, y, alpha=1.0):
    """Solve by least squares on scaled columns, which does not square the condition number."""
    system = np.vstack([X - X.mean(axis=0), np.sqrt(alpha) * np.eye(X.shape[1])])
    sizes = np.linalg.norm(system, axis=0)
    return np.linalg.lstsq(system / sizes, np.append(y - y.mean(), np.zeros(X.shape[1])), rcond=None)[0] / sizes


def error_of(coef, right):
    return np.linalg.norm(coef - right) / np.linalg.norm(right)


@both_algorithms
@pytest.mark.parametrize("stored", [np.asarray, sparse.csr_array])
@pytest.mark.parametrize("span", [1e8, 1e11])
def test_start_and_end_times_keep_their_difference(algorithm, stored, span):
    rng = np.random.default_rng(0)
    start = 1.6e9 + rng.uniform(0, span, 600).round()
    duration = rng.integers(10, 100, 600)
    X = np.column_stack([start, start + duration])
    y = 0.05 * duration + 0.1 * rng.normal(size=600)
    assert error_of(Ridge(algorithm=algorithm).fit(stored(X), y).coef_, exact_ridge(X, y)) < 1e-3


@both_algorithms
@pytest.mark.parametrize(("large", "unit"), [(65, 1e7), (150, 1e3)])
def test_many_large_columns_of_a_sparse_table(algorithm, large, unit, monkeypatch):
    monkeypatch.setattr("decentral.linear_model.pooling.MOST_DENSE_ENTRIES", 0)
    rng = np.random.default_rng(0)
    amounts = rng.normal(size=(800, large)) * (rng.random((800, large)) < 0.2)
    levels = np.eye(300)[rng.integers(300, size=800)]
    y = amounts @ rng.normal(size=large) / 4 + levels @ rng.normal(size=300)
    X = np.hstack([unit * amounts, levels])
    model = Ridge(algorithm=algorithm).fit(sparse.csr_array(X), y)
    assert error_of(model.coef_, exact_ridge(X, y)) < 1e-3


def repeated_wide_table(unit):
    rng = np.random.default_rng(1)
    X = unit * sparse.random_array((40, 300), density=0.1, rng=rng, format="csr")
    X = X[np.tile(np.arange(40), 10)]
    return X, X @ rng.normal(size=300)


@both_algorithms
def test_repeated_rows_do_not_hide_that_a_table_is_wide(algorithm, monkeypatch):
    monkeypatch.setattr("decentral.linear_model.pooling.MOST_DENSE_ENTRIES", 0)
    X, y = repeated_wide_table(unit=8)
    model = Ridge(algorithm=algorithm, tol=1e-5).fit(X, y)
    assert error_of(model.coef_, exact_ridge(X.toarray(), y)) < 0.05  # what this tol promises


@both_algorithms
def test_an_inaccurate_model_is_reported_at_max_iter(algorithm):
    case = hard_tables.drawn(0)
    with pytest.warns(ConvergenceWarning, match="after 10 rounds: .*Increase max_iter"):
        LogisticRegression(algorithm=algorithm, tol=1e-2, max_iter=10).fit(case.X, case.y)


@pytest.mark.parametrize(("algorithm", "count"), [("lt-admm-cc", 8), ("newton", 24)])
def test_far_values_rare_classes_separable_classes_and_mixed_units(algorithm, count):
    for case in map(hard_tables.drawn, range(count)):
        model = LogisticRegression(C=case.C, algorithm=algorithm, max_iter=200).fit(case.X, case.y, case.weights)
        assert max(hard_tables.errors(model, case)) < 5e-4


@pytest.mark.parametrize("stored", [np.asarray, sparse.csr_array])
@pytest.mark.parametrize(("code", "tol"), [(99_999_999, 1e-7), (99_999_999, 1e-4), (1e15, 1e-7)])
def test_one_far_value_does_not_drop_its_column(stored, code, tol, monkeypatch):
    monkeypatch.setattr("decentral.linear_model.pooling.MOST_DENSE_ENTRIES", 0)
    rng = np.random.default_rng(1)
    X = rng.normal(size=(300, 3))
    y = X[:, 0] + X[:, 1] > rng.logistic(size=300)
    X[0, 0], y[0] = code, True  # The row is then fitted perfectly, and has no effect.
    right = peer.LogisticRegression(solver="newton-cholesky", tol=1e-12).fit(X[1:], y[1:])
    model = LogisticRegression(algorithm="newton", tol=tol).fit(stored(X), y)
    assert error_of(model.coef_, right.coef_) < 1e-2


def test_far_values_that_make_columns_look_collinear_give_a_warning():
    X = np.random.default_rng(0).normal(size=(100, 2))
    y = X @ [1, 2]
    Ridge(alpha=0, algorithm="newton").fit(1e12 * X[:, [0, 0, 1]], y)
    X[0] = 1e8
    assert error_of(Ridge(algorithm="newton").fit(X, y).coef_, exact_ridge(X, y)) < 1e-6
    X[0] = 1e13
    with pytest.warns(ConvergenceWarning, match="Replace extreme values"):
        Ridge(algorithm="newton").fit(X, y)


def test_separable_classes_without_a_penalty_give_a_warning():
    X = np.random.default_rng(0).normal(size=(40, 2))
    with pytest.warns(ConvergenceWarning, match="far from the optimum.*strengthen the penalty"):
        LogisticRegression(C=np.inf, algorithm="newton").fit(X, X[:, 0] > 0)


@both_algorithms
def test_a_weak_penalty_takes_the_fit_beyond_tol(algorithm):
    X, y = load_digits(n_class=2, return_X_y=True)
    X, y = X[:80, 16:40], y[:80]
    right = peer.LogisticRegression(alpha=1 / 300, solver="newton-cholesky", tol=1e-15, max_iter=200).fit(X, y)
    assert error_of(LogisticRegression(C=300, algorithm=algorithm).fit(X, y).coef_, right.coef_) < 1e-3


@both_algorithms
def test_coefficients_that_are_zero_give_no_warning(algorithm):
    X = np.tile([[0.0, 0], [0, 1], [1, 0], [1, 1]], (10, 1))
    model = LogisticRegression(algorithm=algorithm).fit(X, np.tile([0, 1, 1, 0], 10))
    assert np.abs(model.coef_).max() < 1e-9


@both_algorithms
def test_a_tolerance_below_rounding_gives_no_warning(algorithm):
    rng = np.random.default_rng(0)
    X, y = rng.normal(size=(100, 3)), rng.normal(size=100)
    assert error_of(Ridge(algorithm=algorithm, tol=0).fit(X, y).coef_, exact_ridge(X, y)) < 1e-12
