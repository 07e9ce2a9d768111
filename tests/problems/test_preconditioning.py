"""problem.precondition solves the user's objective on a table in its own units. scikit-learn and NumPy are the oracle."""

import sys
import tracemalloc
import warnings
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import log_loss

import decentral
from decentral import algorithms, kernels
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import preconditioning
from tests.support import preconditioned
from tests.support.preconditioned import FLAGSHIP, with_other_signs

ROWS, L2 = 240, 0.01
RANDOM = np.random.default_rng(0)
AGE = RANDOM.uniform(20, 80, ROWS)
WARD = np.eye(3)[RANDOM.integers(3, size=ROWS)]
X = np.column_stack((AGE, AGE**2, RANDOM.lognormal(8, 0.5, ROWS), RANDOM.integers(2005, 2025, ROWS), WARD))
SCORE = (AGE - 50) / 20 + WARD[:, 0] + RANDOM.logistic(size=ROWS)
AGENT = np.repeat([0, 1, 2, 3], [30, 90, 50, 70])
LABELS = {"least-squares": 250 + SCORE, "logistic": (SCORE > 1).astype(int), "softmax": np.digitize(SCORE, [-1, 1])}


def assert_same_coefficients(got, right, features=X, **keys):
    preconditioned.assert_same_coefficients(got, right, features, **keys)


def job(folder, name="logistic", data=None, problem=None, **keys):
    data = {"X": X, "y": LABELS[name], "agent": AGENT, "intercept": "free", "weighting": "samples"} | (data or {})
    problem = {"name": name, "l2": L2, "precondition": True} | (problem or {})
    defaults = {"algorithm": FLAGSHIP, "graph": "path:4", "rounds": 3000, "target": {"grad_norm_sq_worst": 1e-16}}
    return decentral.configure(data=data, problem=problem, out=str(folder), **defaults | keys)


def fit(*arguments, **keys):
    return decentral.run(job(*arguments, **keys), try_remedies=False)


def peer(name, features=X, l2=L2, **keys):
    model = LogisticRegression(alpha=l2 * ROWS, solver="newton-cholesky", tol=1e-13, max_iter=200, **keys)
    if name == "least-squares":
        model = Ridge(alpha=l2 * ROWS, solver="svd", **keys)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return model.fit(features, LABELS[name])


@pytest.mark.parametrize("name", LABELS)
@pytest.mark.parametrize("estimator", ["full", {"name": "saga", "batch": 1}, {"name": "svrg", "batch": 5}], ids=str)
def test_the_model_and_the_loss_are_those_of_scikit_learn(tmp_path, name, estimator):
    record = {"metrics": ["gap", "loss"], "best": "loss"}
    outcome = fit(tmp_path, name, algorithm=FLAGSHIP | {"estimator": estimator}, record=record)
    theirs = peer(name)
    assert outcome.status == "target"
    assert_same_coefficients(decentral.coefficients(outcome).coef, theirs.coef_)
    assert_same_coefficients(decentral.coefficients(outcome, best=True).coef, theirs.coef_, tolerance=1e-4)
    assert np.allclose(decentral.predict(outcome, X), theirs.predict(X))
    if name == "least-squares":
        loss = np.square(theirs.predict(X) - LABELS[name]).mean() / 2
    else:
        loss = log_loss(LABELS[name], theirs.predict_proba(X))
    loss += L2 / 2 * np.square(theirs.coef_).sum()
    assert outcome.row["loss"] == pytest.approx(loss, 1e-9)
    assert outcome.record["problem"]["f_star"] == pytest.approx(loss, 1e-9)


@pytest.mark.parametrize("name", LABELS)
def test_the_compiled_steps_are_those_of_numpy(tmp_path, monkeypatch, name):
    steps = {"local_steps": 5, "step_size": 0.02, "penalty": 0.2, "dual_step": 0.25, "reference_step": 1.0}
    algorithm = {"name": "lt-admm-cc", "estimator": {"name": "saga", "batch": 2}, "relaxation": 0.5} | steps
    keys = {"algorithm": algorithm, "rounds": 8, "target": {}, "problem": {"l2": 1.0}}
    kernel = Mock(wraps=kernels.steps.local_steps)
    monkeypatch.setattr(kernels.steps, "local_steps", kernel)
    compiled = fit(tmp_path / "compiled", name, **keys)
    assert kernel.called
    monkeypatch.setattr(kernels, "c", None)
    np.testing.assert_allclose(fit(tmp_path / "numpy", name, **keys).x, compiled.x, rtol=1e-8)


@pytest.mark.parametrize("method", ["lead", "cold", "nids", "extra", "diging", "scaffold", "led", "beer"])
def test_other_exact_methods(tmp_path, method):
    graph = "path:4"
    if algorithms.load(method).common:
        graph = "complete:4"
    outcome = fit(tmp_path, algorithm=method, graph=graph)
    assert_same_coefficients(decentral.coefficients(outcome).coef, peer("logistic").coef_)


@pytest.mark.filterwarnings("ignore::decentral.errors.RunWarning")
@pytest.mark.parametrize("intercept", [True, False])
def test_without_a_free_intercept_the_columns_are_not_centered(tmp_path, intercept):
    features = X
    if intercept:
        features = np.column_stack((X, np.ones(ROWS)))
    outcome = fit(tmp_path, "least-squares", data={"intercept": intercept and "penalized"})
    assert_same_coefficients(outcome.x[0], peer("least-squares", features, fit_intercept=False).coef_, features)


def test_collinear_columns_without_a_penalty_get_the_smallest_weights(tmp_path):
    features = np.column_stack((X, 12 * AGE, np.full(ROWS, 0.1)))
    outcome = fit(tmp_path, "least-squares", data={"X": features}, problem={"l2": 0.0})
    y = LABELS["least-squares"]
    right = np.linalg.lstsq(features - features.mean(axis=0), y - y.mean(), rcond=1e-11)[0]
    assert_same_coefficients(decentral.coefficients(outcome).coef, right, features)


def test_many_features_are_only_centered_and_scaled(tmp_path, monkeypatch):
    monkeypatch.setattr(preconditioning, "MOST_ROTATED", 3)
    features = np.column_stack((X[:, [0, 2, 3, 4]], np.full(ROWS, 7.0)))
    experiment = job(tmp_path, data={"X": features})
    assert not decentral.setup(experiment).coordinates.is_rotated
    got = decentral.coefficients(decentral.run(experiment)).coef
    assert_same_coefficients(got, peer("logistic", features).coef_, features)


def test_float32_keeps_the_digits_of_a_column_with_an_offset(tmp_path):
    features = np.column_stack((1e7 + AGE / 20, WARD))
    outcome = fit(tmp_path, data={"X": features}, dtype="float32", target={"grad_norm_sq_worst": 1e-11})
    right = peer("logistic", features - features.mean(axis=0)).coef_
    assert_same_coefficients(decentral.coefficients(outcome).coef, right, features, tolerance=1e-4)


def test_the_start_and_the_test_rows_are_in_the_users_units(tmp_path):
    theirs = peer("logistic")
    np.savez(tmp_path / "test.npz", X=X[:100], y=LABELS["logistic"][:100])
    start = np.append(theirs.coef_, theirs.intercept_)
    record = {"metrics": ["test_loss", "grad_norm_sq"]}
    keys = {"x0": start, "record": record, "rounds": 1, "target": {}, "algorithm": {"name": "nids", "step_size": 1e-9}}
    trace = fit(tmp_path, data={"test": str(tmp_path / "test.npz")}, **keys).trace
    assert trace["grad_norm_sq"][0] < 1e-18
    assert trace["test_loss"][0] == pytest.approx(log_loss(LABELS["logistic"][:100], theirs.predict_proba(X[:100])))


def test_a_resume_keeps_its_coordinates(tmp_path, monkeypatch):
    keys = {"algorithm": {"name": "nids", "step_size": 0.5}, "target": {}}
    whole = fit(tmp_path / "whole", rounds=20, **keys)
    fit(tmp_path, rounds=10, **keys)
    with_other_signs(monkeypatch)
    decentral.setup(job(tmp_path, "softmax"))  # so that nothing is cached
    resumed = decentral.run(job(tmp_path, rounds=20, **keys), resume=True)
    assert np.array_equal(resumed.x, whole.x)


def test_the_remaining_agents_keep_their_models(tmp_path):
    keys = {"algorithm": {"name": "nids", "step_size": 0.5}, "target": {}, "record": {"every": 1, "metrics": ["loss"]}}
    outcome = fit(tmp_path, rounds=300, faults=[{"round": 100, "agents": [0]}], **keys)
    assert outcome.trace["loss"][101] < 1.01 * outcome.trace["loss"][-1]
    stays = AGENT > 0
    theirs = LogisticRegression(alpha=L2 * stays.sum(), solver="newton-cholesky", tol=1e-12)
    assert_same_coefficients(
        decentral.coefficients(outcome).coef, theirs.fit(X[stays], LABELS["logistic"][stays]).coef_
    )


@pytest.mark.mpi
def test_site_files_give_the_same_bits_on_any_number_of_ranks(tmp_path):
    from mpi4py import MPI

    frame = pd.DataFrame(X).add_prefix("x").assign(label=LABELS["softmax"])
    for agent in range(8):
        frame[agent::8].to_csv(tmp_path / f"site{agent}.csv", index=False)
    folder = MPI.COMM_WORLD.bcast(tmp_path)
    keys = {"data": {"path": str(folder / "site{agent}.csv"), "intercept": "free"}, "graph": "ring:8", "rounds": 20}
    keys |= {"problem": {"name": "softmax", "precondition": True}, "algorithm": {"name": "nids", "step_size": 0.5}}
    together = decentral.run(keys | {"out": str(folder / "together")})
    if MPI.COMM_WORLD.rank == 0:
        alone = decentral.run(keys | {"out": str(folder / "alone")}, ranks=MPI.COMM_SELF)
        assert np.array_equal(together.x, alone.x)


def test_the_run_says_what_its_target_refers_to(tmp_path):
    said = []
    decentral.setup(job(tmp_path), say=said.append)
    assert any("also in a target, are measured in these coordinates" in text for text in said)
    assert not any("badly scaled" in text for text in said)


def test_the_warning_about_scales_names_the_key(tmp_path):
    said = []
    decentral.setup(job(tmp_path, problem={"precondition": False}), say=said.append, formulas=True, optimum=False)
    assert any("badly scaled" in text and "problem.precondition = true" in text for text in said)


@pytest.mark.parametrize(("columns", "is_rotated"), [(7, True), (8, False)])
def test_the_intercept_does_not_count_among_the_rotated_columns(tmp_path, monkeypatch, columns, is_rotated):
    monkeypatch.setattr(preconditioning, "MOST_ROTATED", 7)
    experiment = job(tmp_path, data={"X": np.column_stack((X, SCORE))[:, :columns]})
    assert decentral.setup(experiment, formulas=True).coordinates.is_rotated == is_rotated


def test_the_moments_of_many_blocks_take_a_few_matrices_of_memory(tmp_path):
    columns = 600
    features = RANDOM.normal(size=(4000, columns)) + RANDOM.normal(size=(4000, 1))
    rows = {0: preconditioning.Rows(features, None)}
    experiment = job(tmp_path, "least-squares", data={"intercept": False})
    peaks = []

    def leave_out_the_workspace_of_lapack(frame, event, _):
        if frame.f_code.co_name == "eigh" and event == "call":
            peaks.append(tracemalloc.get_traced_memory()[1])
        elif frame.f_code.co_name == "eigh" and event == "return":
            tracemalloc.reset_peak()

    tracemalloc.start()
    sys.setprofile(leave_out_the_workspace_of_lapack)
    try:
        found = preconditioning._coordinates(experiment, experiment.problem["l2"], rows, Ranks())
        peak = max([*peaks, tracemalloc.get_traced_memory()[1]])
    finally:
        sys.setprofile(None)
        tracemalloc.stop()
    hessian = features.T @ features / len(features) + L2 * np.eye(columns)
    assert np.allclose(found.basis.T @ hessian @ found.basis, np.eye(columns))
    assert peak < 7 * hessian.nbytes


@pytest.mark.parametrize(
    ("problem", "message"),
    [
        ({"prox": "terms.py:project"}, "would change problem.prox"),
        ({"name": "nonconvex-logistic"}, "works with linear models that have the l2 penalty"),
        ({"precondition": "yes"}, 'give true, false or "auto"'),
    ],
)
def test_refusals(tmp_path, problem, message):
    with pytest.raises(ConfigError, match=message):
        job(tmp_path, problem=problem)


def test_the_default_renames_no_folder(tmp_path):
    keys = {"algorithm": "nids", "graph": "ring:4", "out": str(tmp_path)}
    assert decentral.configure(precondition=False, **keys).folder == decentral.configure(**keys).folder
    assert decentral.configure(precondition=True, **keys).folder != decentral.configure(**keys).folder
