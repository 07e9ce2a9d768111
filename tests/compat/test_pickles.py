"""The objects that each release has pickled load, and have the same values."""

import json
import pickle

import numpy as np
import pytest

from tests.compat.archives import VERSIONS, unpacked, versions_since
from tests.compat.released_pickles import table

pytestmark = pytest.mark.core


def folder_of(release):
    if release in versions_since("0.15.0"):
        return unpacked(release) / "pickles"
    return unpacked("earlier-pickles") / release


def loaded(release, name):
    return pickle.loads((folder_of(release) / f"{name}.pickle").read_bytes())


def expected(release, name):
    return json.loads((folder_of(release) / "expected.json").read_text())[name]


@pytest.mark.parametrize("release", VERSIONS)
def test_an_outcome_has_its_models_and_its_record(release):
    outcome = loaded(release, "outcome")
    assert (outcome.status, outcome.rounds, outcome.exit_status) == ("finished", 20, 0)
    assert outcome.x.tolist() == expected(release, "x")
    assert outcome.run_record.parameters["step_size"] == 0.1


@pytest.mark.parametrize("release", VERSIONS)
def test_an_experiment_has_its_folder(release):
    assert loaded(release, "experiment").folder.name == expected(release, "folder")


@pytest.mark.parametrize("release", versions_since("0.14.0"))
def test_coefficients_have_their_names(release):
    model = loaded(release, "coefficients")
    assert len(model.names) == len(model.coef) == 10


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Trying to unpickle estimator")
@pytest.mark.parametrize("release", versions_since("0.15.0"))
def test_estimators_predict_and_fit_again(release):
    pytest.importorskip("pandas", reason="pandas is not installed")
    X, labels, amount = table()
    ages = X[["age"]].to_numpy()
    logistic, ridge, unfitted = (loaded(release, name) for name in ("logistic", "ridge", "unfitted"))
    np.testing.assert_allclose(logistic.predict_proba(X), expected(release, "logistic"), rtol=1e-12)
    np.testing.assert_allclose(ridge.predict(ages), expected(release, "ridge"), rtol=1e-12)
    assert (unfitted.get_params()["C"], unfitted.get_params()["graph"]) == (0.5, "path")
    np.testing.assert_allclose(unfitted.fit(X, labels).predict_proba(X), expected(release, "logistic"), atol=1e-5)
    np.testing.assert_allclose(ridge.fit(ages, amount).predict(ages), expected(release, "ridge"), rtol=1e-5)


@pytest.mark.slow
def test_an_estimator_that_was_pickled_with_none_for_c_fits_again():
    """That was the default of 0.19.0, whose archived estimators all have a number."""
    from decentral.linear_model import LogisticRegression

    X, y = np.arange(12.0)[:, None], np.arange(12) % 3 == 0
    model = LogisticRegression(alpha=2, algorithm="newton")
    expected_coef = model.fit(X, y).coef_
    vars(model).update(C=None, penalty="l2", n_jobs=None)
    assert np.array_equal(pickle.loads(pickle.dumps(model)).fit(X, y).coef_, expected_coef)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.4.0", "0.9.0"])
def test_a_whole_model_that_was_saved_after_compress_loads_and_keeps_compressing(release):
    import torch
    import torch.distributed as dist

    from tests.compat.released_compressed_model import backward

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = torch.load(unpacked("compressed-models") / f"{release}.pt", weights_only=False)
        assert model.module.weight.eq(1).all() and model.compression_state.bits == 3
        torch.testing.assert_close(backward(model), torch.arange(64.0).expand(2, 64) / 64, atol=0.4, rtol=0)
        if release != "0.4.0":  # It saved no hook that restores the compression.
            assert not model.compression_state._is_idle_copy
    finally:
        dist.destroy_process_group()
