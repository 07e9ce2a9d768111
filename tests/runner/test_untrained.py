"""A target that asks for no training gets a warning."""

import warnings

import numpy as np
import pytest

import decentral
from decentral.errors import RunWarning

X = np.random.default_rng(0).normal(size=(300, 3))
MODEL = np.array([1.0, -2.0, 3.0])
KEYS = {"problem": "least-squares", "l2": 0.0, "algorithm": "nids", "step_size": 0.2, "graph": "star:3", "rounds": 300}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(size, target, **keys):
    return KEYS | {"data": (X, size * X @ MODEL), "target": target, "every": 1, "objective": "benchmark"} | keys


def quietly(keys, **options):
    with warnings.catch_warnings(action="error"):
        return decentral.run(keys, **options)


@pytest.mark.parametrize("metric", ["grad_norm_sq", "grad_norm_sq_worst", "gap", "gap_worst", "distance_sq"])
@pytest.mark.parametrize("size, finding", [(1e-5, "the untrained model"), (1e-4, "a hardly trained model")])
def test_the_advised_target_gives_the_model(metric, size, finding):
    with pytest.warns(RunWarning, match=f"met its target with {finding}"):
        (remedy,) = decentral.run(job(size, {metric: 1e-8})).remedy
    advised = float(remedy.removeprefix(f"target.{metric}="))
    np.testing.assert_allclose(quietly(job(size, {metric: advised})).x.mean(axis=0), size * MODEL, rtol=0.01)


@pytest.mark.parametrize("keys", [{}, {"x0": np.zeros(3)}, {"target": {"loss": 1e-8}}])
def test_a_stored_result_repeats_the_warning(keys):
    for is_stored in (False, True):
        with pytest.warns(RunWarning, match="met its target with the untrained model"):
            assert decentral.run(job(1e-5, {"grad_norm_sq": 1e-8}) | keys).again == is_stored


def test_a_fitted_start_is_quiet():
    assert quietly(job(1.0, {"grad_norm_sq": 1e-8}, x0=MODEL + 1e-6)).rounds == 0


def test_a_target_that_is_loose_on_purpose_is_quiet():
    assert quietly(job(1.0, {"grad_norm_sq": 2.0})).status == "target"


def test_a_resumed_run_is_quiet():
    decentral.run(job(1e-4, {"grad_norm_sq": 1e-8}, rounds=2))
    assert quietly(job(1e-4, {"grad_norm_sq": 1e-8}), resume=True).status == "target"
