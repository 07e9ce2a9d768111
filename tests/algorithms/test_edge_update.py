"""Which edge update LT-ADMM-CC gets, and that form E is exact with a sparsifier."""

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError

AGENTS = 6


def one_hot_table():
    """Return rows that are sorted by label. Their columns are collinear, so the loss is flat in two directions."""
    rng = np.random.default_rng(0)
    rows = 30 * AGENTS
    levels = [np.eye(count)[rng.integers(count, size=rows)] for count in (4, 6)]
    X = np.hstack([rng.normal(size=(rows, 9)), *levels, np.ones((rows, 1))])
    y = X @ rng.normal(size=X.shape[1]) + rng.normal(size=rows)
    order = np.argsort(y)
    return X[order], y[order]


X, Y = one_hot_table()
L2 = 1e-4


def job(out, problem="least-squares", rounds="auto", **algorithm):
    labels = Y
    if problem != "least-squares":
        labels = (Y > np.median(Y)).astype(int)
    return decentral.configure(
        objective="benchmark",
        data=(X, labels, np.arange(len(Y)) * AGENTS // len(Y)),
        graph="lollipop:6",
        problem={"name": problem, "l2": L2},
        target={"grad_norm_sq_worst": 1e-12},
        rounds=rounds,
        algorithm={"name": "lt-admm-cc"} | algorithm,
        out=str(out),
    )


@pytest.mark.parametrize("compressor", ["top-k:3", "rand-k:5"])
def test_form_e_finds_the_ridge_solution(compressor, tmp_path, low_thresholds):
    outcome = decentral.run(job(tmp_path, compressor=compressor), try_remedies=False)
    exact = np.linalg.solve(X.T @ X / len(Y) + L2 * np.eye(X.shape[1]), X.T @ Y / len(Y))
    assert outcome.status == "target" and not outcome.record["warnings"]
    assert outcome.record["parameters"]["edge_update"] == "slow-dual"
    np.testing.assert_allclose(outcome.x.mean(axis=0), exact, atol=1e-4)


@pytest.mark.parametrize(
    ("keys", "update", "warning"),
    [
        ({}, "zero-sum", ""),
        ({"compressor": "quantize:8", "dual_step": 0.05}, "zero-sum", ""),
        ({"compressor": "rand-k:10"}, "zero-sum", ""),
        ({"compressor": "rand-k:10", "dual_step": 0.005}, "zero-sum", ""),
        ({"compressor": "rand-k:10", "dual_step": 0.05}, "plain", 'edge_update = "plain"'),
        ({"compressor": "rand-k:10", "dual_step": 0.05, "edge_update": "plain"}, "plain", ""),
        ({"compressor": "rand-k:10", "dual_step": 0.05, "edge_update": "zero-sum"}, "zero-sum", ""),
        ({"compressor": "quantize:8", "relaxation": 1.0}, "plain", "set relaxation to at most 0.9"),
        ({"compressor": "rand-k:9", "form": "A"}, "zero-sum", ""),
        ({"compressor": "rand-k:8", "form": "A"}, "plain", "ω below 1.33"),
        ({"compressor": "absolute"}, "plain", 'has edge_update = "plain". The compression error moves the mean model'),
        ({"edge_update": "zero-sum", "form": "D"}, "zero-sum", ""),
        ({"compressor": "quantize:8", "edge_update": "zero-sum", "relaxation": 0.9}, "zero-sum", ""),
        ({"compressor": "quantize:8", "factors": {"relaxation": 1.9}}, "plain", ""),
        ({"compressor": "top-k:3", "step_size": 0.01}, "slow-dual", ""),
        ({"compressor": "top-k:3", "dual_step": 0.01}, "plain", "top-k is biased"),
        ({"compressor": "top-k:3", "relaxation": 0.5}, "plain", "top-k is biased"),
        ({"compressor": "top-k:3", "form": "A"}, "plain", 'form = "E"'),
        ({"compressor": "top-k:3", "problem": "nonconvex-logistic"}, "plain", "top-k is biased"),
    ],
    ids=str,
)
def test_the_update_and_its_warning(keys, update, warning, tmp_path):
    setup = decentral.setup(job(tmp_path, rounds=10, **keys), formulas=True)
    assert setup.parameters["edge_update"] == update
    assert bool(setup.warnings) == bool(warning)
    assert warning in " ".join(setup.warnings)


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"compressor": "absolute", "form": "A"}, "absolute does not count as one"),
        ({"compressor": "top-k:3"}, "needs an unbiased compressor"),
        ({"compressor": "quantize:8", "relaxation": 0.95}, "up to relaxation = 0.9, and this run has 0.95"),
        ({"compressor": "quantize:8", "form": "D"}, "this run has form D"),
    ],
    ids=str,
)
def test_a_zero_sum_update_that_cannot_hold_is_refused(keys, reason, tmp_path):
    with pytest.raises(ConfigError, match=f"{reason}.*leave edge_update out"):
        decentral.setup(job(tmp_path, rounds=10, edge_update="zero-sum", **keys), formulas=True)
    assert decentral.setup(job(tmp_path, rounds=10, **keys), formulas=True).parameters["edge_update"] != "zero-sum"


def test_a_run_that_began_with_such_an_update_opens_and_resumes_with_the_plain_one(tmp_path, monkeypatch):
    keys = {"compressor": "top-k:10", "step_size": 0.01, "dual_step": 0.01, "reference_step": 1.0, "relaxation": 0.5}
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("decentral.algorithms.lt_admm_cc_values.overruled", lambda *_: {})
        decentral.run(job(tmp_path, rounds=10, edge_update="zero-sum", **keys))
    assert decentral.run(job(tmp_path, rounds=10, edge_update="zero-sum", **keys)).again
    resumed = decentral.run(job(tmp_path, rounds=20, edge_update="zero-sum", **keys), resume=True)
    plain = decentral.run(job(tmp_path / "plain", rounds=20, edge_update="plain", **keys))
    assert resumed.record["parameters"]["edge_update"] == "plain"
    assert resumed.x.tolist() == plain.x.tolist()


def test_only_form_e_has_the_slow_dual_update(tmp_path):
    with pytest.raises(ConfigError, match='needs form = "E"'):
        job(tmp_path, form="A", edge_update="slow-dual")


def test_form_a_keeps_a_useful_dual_step_near_its_limit(tmp_path):
    """rand-k:9 has ω = 1.22. The bound for a flat loss allows a twentieth of the plain update's dual step."""
    steps = {}
    for update in ("plain", "zero-sum"):
        experiment = job(tmp_path, rounds=10, form="A", compressor="rand-k:9", edge_update=update)
        steps[update] = decentral.setup(experiment, formulas=True).parameters["dual_step"]
    assert steps["plain"] / 4 < steps["zero-sum"] < steps["plain"]


def test_the_trials_of_a_tuning_keep_the_slow_dual_update(tmp_path):
    pytest.importorskip("optuna", reason="Optuna is not installed")
    (tuning,) = decentral.tune(job(tmp_path, compressor="top-k:10"), trials=2, goal="rounds", workers=1)
    second = tuning.configured(tuning.done()[1])
    assert second.algorithm["dual_step"] != "auto" and second.algorithm["edge_update"] == "slow-dual"
