"""Without `rounds` and `target`, an exact method on one's own linear data runs until its coefficients are accurate."""

import warnings

import numpy as np
import pytest

import decentral
from decentral.errors import RunWarning
from decentral.experiment import default_length
from decentral.experiment.samples import with_samples

pytestmark = pytest.mark.core

X = np.random.default_rng(0).normal(size=(60, 2)) * [1, 0.05]
Y = X @ [2, 30] + 5 + np.random.default_rng(1).normal(size=60)
TABLE = {"path": "rows.csv", "label": "y"}
JOB = {"graph": "path:3", "problem": "least-squares", "data": TABLE, "algorithm": "nids"}


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savetxt("rows.csv", np.column_stack([X, Y]), delimiter=",", header="a,b,y", comments="")


def error_of(outcome):
    centered = X - X.mean(axis=0)
    ridge = np.linalg.solve(centered.T @ centered + np.eye(2), centered.T @ Y)
    return np.linalg.norm(decentral.coefficients(outcome).coef - ridge) / np.linalg.norm(ridge)


@pytest.mark.parametrize(
    ("keys", "rounds"),
    [
        ({}, "auto"),
        ({"data": (X, Y)}, "auto"),
        ({"step_size": 0.1}, "auto"),
        ({"published": True}, "auto"),
        ({"published": True, "data": (X, Y), "precondition": True}, "auto"),
        ({"l1": 0.01}, 100_000),
        ({"l1": 0.01, "max_rounds": 50}, 50),
        ({"schedule": {"cosine": "100%"}}, 1000),
    ],
)
def test_these_runs_get_a_target(keys, rounds):
    e = decentral.configure(**JOB | keys)
    assert (e.rounds, e.target) == (rounds, {"grad_norm_sq_worst": 1e-8})
    assert decentral.parse(e.table()) == e
    fixed = {key: value for key, value in keys.items() if key != "max_rounds"} | {"rounds": 1000}
    assert default_length.undone(e) == decentral.configure(**JOB | fixed)


@pytest.mark.parametrize(
    "keys",
    [
        {"rounds": 1000},
        {"target": {}},
        {"algorithm": "d-psgd"},
        {"algorithm": "no-communication"},
        {"estimator": "sgd"},
        {"problem": "nonconvex-logistic"},
        {"data": "synthetic"},
        {"data": TABLE | {"objective": "benchmark"}},
        {"published": True, "data": (X, Y)},
        {"published": True, "step_size": 0.1},
        {"published": True, "precondition": False},
    ],
)
def test_these_runs_keep_their_1000_rounds(keys):
    e = decentral.configure(**JOB | keys)
    assert (e.rounds, e.target) == (1000, {})


@pytest.mark.parametrize("keys", [{}, {"step_size": 0.1}])
def test_the_coefficients_are_accurate(keys):
    outcome = decentral.run(JOB | keys)
    with warnings.catch_warnings(action="error"):
        assert outcome.status == "target" and error_of(outcome) < 5e-4
    assert not keys or outcome.rounds > 1000


def test_a_step_size_that_is_too_short_is_named():
    outcome = decentral.run(JOB | {"step_size": 1e-4, "max_rounds": 200, "newton_finish": False})
    assert "step_size = 0.0001 may be too short" in outcome.advice
    with pytest.warns(RunWarning, match="without reaching its target"):
        assert error_of(outcome) > 0.1


@pytest.mark.parametrize("best", [False, True])
def test_the_coefficients_of_an_inexact_method_have_a_notice(best):
    outcome = decentral.run(JOB | {"algorithm": "d-psgd", "step_size": 0.1, "rounds": 20, "record.best": "loss"})
    with pytest.warns(RunWarning, match="may be inaccurate: D-PSGD does not converge to the optimum"):
        decentral.coefficients(outcome, best=best)


def test_samples_per_round_set_the_batch():
    e = with_samples(decentral.configure(**JOB, estimator="saga"), 4, "study.samples_per_round")
    assert e.algorithm["estimator"]["batch"] == 4 and e.target
    assert default_length.undone(e).algorithm == e.algorithm


def test_a_short_trial_of_this_release_does_not_decide_the_length():
    decentral.run(JOB | {"rounds": 3})
    assert decentral.run(JOB, resume=True).status == "target"
