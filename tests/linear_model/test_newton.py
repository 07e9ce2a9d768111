"""`algorithm="newton"` in one process."""

import numpy as np
import pytest
from scipy import sparse
from sklearn import linear_model as peer
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import estimator_checks

from decentral.linear_model import LogisticRegression, Ridge
from tests.support.raw_tables import assert_same_model, drawn_case, patients


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.SkipTestWarning")
@pytest.mark.parametrize("estimator", [LogisticRegression, Ridge])
def test_the_checks_of_scikit_learn(estimator):
    estimator_checks.check_estimator(estimator(algorithm="newton"))


@pytest.mark.parametrize("seed", range(12))
def test_drawn_tables_take_few_steps(seed):
    ours, theirs, frame, y = drawn_case(seed)
    assert_same_model(ours.set_params(algorithm="newton").fit(frame, y), theirs, frame)
    assert ours.n_iter_[0] < 15


@pytest.mark.parametrize("stored", [np.asarray, sparse.csr_array])
@pytest.mark.parametrize("classes", [2, 4])
def test_weighted_rows_in_several_blocks(stored, classes, monkeypatch):
    monkeypatch.setattr("decentral.linear_model.pooling.MOST_DENSE_ENTRIES", 0)
    monkeypatch.setattr("decentral.data.lazy.BLOCK", 1000)
    monkeypatch.setattr("decentral.problems.linear_objective.BLOCK", 1000)
    monkeypatch.setattr("decentral.data.lazy.SMALL", 1000)
    rng = np.random.default_rng(0)
    X = rng.normal(size=(700, 30)) * (rng.random((700, 30)) < 0.1) * np.logspace(0, 3, 30)
    y = rng.integers(classes, size=700)
    weights = rng.integers(4, size=700).astype(float)
    right = peer.LogisticRegression(solver="newton-cholesky", tol=1e-12).fit(X, y, weights)
    model = LogisticRegression(algorithm="newton").fit(stored(X), y, weights)
    np.testing.assert_allclose(model.predict_proba(X), right.predict_proba(X), atol=1e-5)


def test_max_iter_counts_steps():
    with pytest.warns(ConvergenceWarning, match="after 2 rounds.*Increase max_iter"):
        assert LogisticRegression(algorithm="newton", max_iter=2).fit(*patients(300)).n_iter_.tolist() == [2]


@pytest.mark.parametrize("algorithm", ["Newton", "newtn", "newton-cg", {"name": "newton", "step_size": 1}])
def test_a_similar_name_gets_the_right_one(algorithm):
    with pytest.raises(ValueError, match='give "newton"'):
        Ridge(algorithm=algorithm).fit(np.eye(8), np.arange(8))
