"""problem.precondition on one-hot codes beside amounts. scikit-learn on the dense table is the oracle."""

from unittest.mock import Mock

import numpy as np
import pytest
from scipy import sparse
from sklearn import linear_model as peer
from sklearn.metrics import log_loss

import decentral
from decentral import kernels
from decentral.errors import RunWarning
from decentral.linear_model import LogisticRegression, Ridge
from tests.support.preconditioned import FLAGSHIP, assert_same_coefficients, with_other_signs

ROWS, LEVELS, L2 = 400, 150, 0.005
RANDOM = np.random.default_rng(0)
CODES = np.eye(LEVELS)[RANDOM.integers(LEVELS, size=ROWS)]
INCOME, YEAR = RANDOM.lognormal(10.5, 0.6, ROWS), RANDOM.integers(1950, 2020, ROWS)
X = np.column_stack((CODES[:, :40], INCOME, CODES[:, 40:], YEAR))
SCORE = CODES @ RANDOM.normal(size=LEVELS) + INCOME / 3e4 + (YEAR - 2020) / 25 + RANDOM.logistic(size=ROWS)
LABELS = {"least-squares": SCORE, "logistic": (SCORE > 0).astype(int), "softmax": np.digitize(SCORE, [-1, 1])}
WEIGHTS = RANDOM.lognormal(size=ROWS)
FIXED = {"algorithm": {"name": "nids", "step_size": 0.2}, "target": {}}


def job(folder, name="logistic", data=None, **keys):
    table = {"X": sparse.csr_array(X), "y": LABELS[name], "intercept": "free", "weighting": "samples"}
    defaults = {"algorithm": FLAGSHIP, "graph": "path:4", "rounds": "auto", "target": {"grad_norm_sq_worst": 1e-16}}
    problem = {"name": name, "l2": L2, "precondition": True}
    return decentral.configure(data=table | (data or {}), problem=problem, out=str(folder), **defaults | keys)


def theirs(name, weights=None, features=X, **keys):
    total = ROWS if weights is None else weights.sum()
    model = peer.LogisticRegression(alpha=L2 * total, solver="newton-cholesky", tol=1e-9, max_iter=200, **keys)
    if name == "least-squares":
        model = peer.Ridge(alpha=L2 * total, solver="svd", **keys)
    return model.fit(features, LABELS[name], sample_weight=weights)


@pytest.mark.parametrize("name", LABELS)
@pytest.mark.parametrize("weights", [None, WEIGHTS], ids=["unweighted", "weighted"])
def test_the_model_is_that_of_scikit_learn(tmp_path, name, weights):
    outcome = decentral.run(job(tmp_path, name, {"sample_weight": weights}, record={"metrics": ["gap"]}))
    right = theirs(name, weights)
    assert outcome.status == "target" and outcome.rounds < 400
    assert abs(outcome.row["gap"]) < 1e-12
    assert_same_coefficients(decentral.coefficients(outcome).coef, right.coef_, X)
    assert np.allclose(decentral.predict(outcome, sparse.csr_array(X)), right.predict(X), atol=1e-5)


def test_the_rows_stay_sparse(tmp_path):
    samples = decentral.setup(job(tmp_path), formulas=True, optimum=False).problem.X
    assert sparse.issparse(samples) and samples.nnz <= 2 * np.count_nonzero(X)


@pytest.mark.filterwarnings("ignore::decentral.errors.RunWarning")
@pytest.mark.parametrize("intercept", [True, False])
def test_without_a_free_intercept_and_with_a_search(tmp_path, intercept):
    features = np.column_stack((X, np.ones((ROWS, int(intercept)))))
    outcome = decentral.run(
        job(tmp_path, "least-squares", {"intercept": intercept and "penalized"}, algorithm="nids", rounds=3000)
    )
    right = theirs("least-squares", features=features, fit_intercept=False)
    assert_same_coefficients(outcome.x[0], right.coef_, features)


@pytest.mark.parametrize("name", LABELS)
@pytest.mark.parametrize("batch", [1, 3])
def test_the_compiled_steps_are_those_of_numpy(tmp_path, monkeypatch, name, batch):
    steps = {"local_steps": 20, "step_size": 0.004, "penalty": 0.2, "dual_step": 0.25, "reference_step": 1.0}
    algorithm = {"name": "lt-admm-cc", "estimator": {"name": "saga", "batch": batch}, "relaxation": 0.5} | steps
    keys = {"algorithm": algorithm, "rounds": 6, "target": {}}
    kernel = Mock(wraps=kernels.steps.local_steps)
    monkeypatch.setattr(kernels.steps, "local_steps", kernel)
    compiled = decentral.run(job(tmp_path / "compiled", name, **keys))
    assert kernel.called
    monkeypatch.setattr(kernels, "c", None)
    np.testing.assert_allclose(decentral.run(job(tmp_path / "numpy", name, **keys)).x, compiled.x, 1e-7, 1e-15)


def test_the_start_and_the_test_rows_are_in_the_users_units(tmp_path):
    right = theirs("logistic")
    np.savez(tmp_path / "test.npz", X=X[:100], y=LABELS["logistic"][:100])
    keys = {"x0": np.append(right.coef_, right.intercept_), "record": {"metrics": ["test_loss", "grad_norm_sq"]}}
    trace = decentral.run(job(tmp_path, data={"test": str(tmp_path / "test.npz")}, rounds=1, **FIXED | keys)).trace
    assert trace["grad_norm_sq"][0] < 1e-18
    assert trace["test_loss"][0] == pytest.approx(log_loss(LABELS["logistic"][:100], right.predict_proba(X[:100])))


def test_a_resume_keeps_its_coordinates(tmp_path, monkeypatch):
    whole = decentral.run(job(tmp_path / "whole", rounds=20, **FIXED))
    decentral.run(job(tmp_path, rounds=10, **FIXED))
    with_other_signs(monkeypatch)
    decentral.setup(job(tmp_path, "softmax"), formulas=True, optimum=False)  # so that nothing is cached
    assert np.array_equal(decentral.run(job(tmp_path, rounds=20, **FIXED), resume=True).x, whole.x)


@pytest.mark.mpi
def test_the_bits_are_the_same_on_any_number_of_ranks(tmp_path):
    from mpi4py import MPI

    folder = MPI.COMM_WORLD.bcast(tmp_path)
    keys = {"data": {"sample_weight": WEIGHTS}, "graph": "ring:8", "rounds": 10, "target": {}}
    together = decentral.run(job(folder / "together", "softmax", **keys))
    if MPI.COMM_WORLD.rank == 0:
        alone = decentral.run(job(folder / "alone", "softmax", **keys), ranks=MPI.COMM_SELF)
        assert np.array_equal(together.x, alone.x)


def test_a_run_with_more_columns_than_rows_warns_of_a_loose_target(tmp_path):
    data = {"X": sparse.csr_array(X[:100]), "y": LABELS["logistic"][:100]}
    pooled = decentral.run(job(tmp_path / "pooled", data=data, target={"grad_norm_sq_worst": 1e-5}))
    assert pooled.status == "target" and pooled.row["grad_norm_sq_worst"] < 1e-7 and not pooled.record["warnings"]
    data["objective"] = "benchmark"
    with pytest.warns(RunWarning, match="152 columns and only 100 rows"):
        decentral.run(job(tmp_path / "loose", data=data, target={"grad_norm_sq_worst": 1e-5}))
    assert not decentral.run(job(tmp_path / "tight", data=data, target={"grad_norm_sq_worst": 1e-22})).record[
        "warnings"
    ]


def test_a_fit_with_more_columns_than_rows_is_right(monkeypatch):
    monkeypatch.setattr("decentral.preparation.preconditioning.MOST_ROTATED", 50)
    features = np.random.default_rng(1).normal(size=(20, 200))
    y = SCORE[:20]
    nearly_unpenalized = peer.Ridge(1e-9, solver="svd").fit(features, y)
    assert np.allclose(Ridge(1e-9, max_iter=1000).fit(features, y).coef_, nearly_unpenalized.coef_, atol=1e-4)
    assert np.allclose(Ridge(10.0).fit(features, y).coef_, peer.Ridge(10.0).fit(features, y).coef_, atol=1e-6)
    right = peer.LogisticRegression(alpha=10, tol=1e-12, solver="newton-cholesky").fit(features, y > 0)
    assert np.allclose(LogisticRegression(alpha=10).fit(features, y > 0).coef_, right.coef_, atol=1e-6)
