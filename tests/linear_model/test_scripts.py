"""What a script written for scikit-learn expects of the estimators: its parameters, its copies, its warnings."""

import copy
import pickle
import re
import tempfile

import numpy as np
import pytest
import sklearn
from scipy import sparse
from sklearn import linear_model as peer
from sklearn.base import clone
from sklearn.pipeline import make_pipeline

from decentral.data import lazy
from decentral.errors import RunWarning
from decentral.linear_model import LogisticRegression, Ridge
from tests.support.mpirun import mpirun

RNG = np.random.default_rng(0)
X = RNG.normal(size=(150, 5)) * [1, 10, 1000, 1, 1] + [0, 50, 0, 0, 0]
CLASSES = np.digitize(X[:, 0] + RNG.logistic(size=150), [-1.0, 2.0])
WEIGHTS = RNG.integers(0, 4, 150) * RNG.lognormal(size=150)
CONFIGURATION_KEY = re.compile(r"\b(data|problem|record)\.[a-z]|rounds = |max_rounds|number of rounds|Set out")


def test_parameters_without_an_effect_keep_the_bits():
    usual = LogisticRegression().fit(X, CLASSES).coef_
    keys = {"solver": "saga", "verbose": 1, "l1_ratio": 0, "max_iter": None, "random_state": 0}
    assert np.array_equal(LogisticRegression(**keys).fit(X, CLASSES).coef_, usual)
    seeded = LogisticRegression(random_state=1).fit(X, CLASSES).coef_
    assert not np.array_equal(seeded, usual) and np.allclose(seeded, usual, atol=1e-5)
    assert Ridge(copy_X=False, solver="lsqr", random_state=np.random.RandomState(0)).fit(X, CLASSES).n_iter_ > 0


@pytest.mark.parametrize(
    "keys",
    [
        {"l1_ratio": 0.5},
        {"solver": "liblinear"},
        {"solver": "lbgfs"},
        {"random_state": "0"},
        {"class_weight": "balance"},
        {"class_weight": {0: 1, "1": 2}},
        {"class_weight": {0: -1}},
        {"algorithm": "d-psgd"},
        {"graph": "ring:200"},
    ],
    ids=str,
)
def test_a_refusal_names_the_parameter_and_no_configuration_key(keys):
    (name,) = keys
    with pytest.raises(ValueError, match=name.replace("algorithm", "choose a method")) as raised:
        LogisticRegression(**keys).fit(X, CLASSES)
    assert not CONFIGURATION_KEY.search(str(raised.value))


@pytest.mark.parametrize("class_weight", [None, "balanced", {0: 3.0, 2: 0.5}])
@pytest.mark.parametrize("y", [CLASSES, np.minimum(CLASSES, 1) * 2], ids=["three", "two"])
def test_weights_of_rows_and_classes(y, class_weight):
    theirs = peer.LogisticRegression(class_weight=class_weight, solver="newton-cholesky", tol=1e-12).fit(X, y, WEIGHTS)
    model = LogisticRegression(class_weight=class_weight).fit(X, y, sample_weight=WEIGHTS)
    np.testing.assert_allclose(model.predict_proba(X), theirs.predict_proba(X), atol=1e-5)


@pytest.mark.parametrize("fit_intercept", [True, False])
@pytest.mark.parametrize("y", [CLASSES + (X[:, 3] > 1), CLASSES, np.minimum(CLASSES, 1)], ids=["four", "three", "two"])
def test_a_class_without_weight_stays(y, fit_intercept):
    keys = {"alpha": 20, "fit_intercept": fit_intercept}
    features, weights = X[:, [0, 3, 4]], WEIGHTS * (y != 1)
    model = LogisticRegression(**keys).fit(features, y, weights)
    theirs = peer.LogisticRegression(tol=1e-10, max_iter=1000, **keys).fit(features, y, weights)
    assert np.array_equal(model.classes_, theirs.classes_) and np.isfinite(model.intercept_).all()
    np.testing.assert_allclose(model.predict_proba(features), theirs.predict_proba(features), atol=1e-5)


def test_scores_are_those_of_scikit_learn():
    with pytest.raises(ValueError, match="Mix of label input types"):
        LogisticRegression(tol=1e-2).fit(X, CLASSES).score(X, CLASSES.astype(str))
    with pytest.warns(UserWarning, match="not well-defined"):
        assert np.isnan(Ridge(tol=1e-2).fit(X, CLASSES).score(X[:1], CLASSES[:1]))


def test_a_warning_about_the_model_reaches_the_user():
    with pytest.warns(RunWarning, match="top-k is biased") as caught:
        LogisticRegression(algorithm={"form": "A"}, compressor="top-k:4").fit(X, CLASSES > 0)
    assert {warning.filename for warning in caught} == {__file__}
    with pytest.warns(RunWarning, match="default momentum") as caught:
        Ridge(algorithm={"name": "lead", "momentum": "auto"}).fit(X, CLASSES)
    assert not CONFIGURATION_KEY.search(str(caught[0].message))


@pytest.mark.parametrize("stored", [np.asarray, sparse.csr_array])
def test_a_fit_writes_no_file(stored, tmp_path, monkeypatch):
    def refuse(*arguments, **options):
        pytest.fail("the fit has created a file or a folder")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", "/no/such/folder")
    monkeypatch.setattr("os.mkdir", refuse)
    monkeypatch.setattr(tempfile, "NamedTemporaryFile", refuse)
    monkeypatch.setattr("decentral.data.spool.TemporaryFile", refuse)
    monkeypatch.setattr("decentral.linear_model.pooling.MOST_DENSE_ENTRIES", 0)
    monkeypatch.setattr("decentral.runner.running.attempt.CHECKPOINT_INTERVAL", 0)
    monkeypatch.setattr(lazy, "SMALL", 64)
    assert Ridge().fit(stored(X[:, [0, 3, 4]]), CLASSES).n_iter_[0] > 0
    assert not any(tmp_path.iterdir())


def test_a_clone_keeps_what_the_model_has_requested():
    with sklearn.config_context(enable_metadata_routing=True):
        model = Ridge().set_fit_request(sample_weight=True)
        assert clone(model).get_metadata_routing().fit.requests == {"sample_weight": True}


def test_routed_weights_must_be_requested():
    with sklearn.config_context(enable_metadata_routing=True), pytest.raises(ValueError, match="set_fit_request"):
        make_pipeline(Ridge().set_score_request(sample_weight=True)).fit(X, CLASSES, sample_weight=WEIGHTS)


@pytest.mark.mpi
def test_a_copy_has_no_communicator_and_takes_no_other_ranks():
    from mpi4py import MPI

    group = MPI.COMM_WORLD.Split(MPI.COMM_WORLD.rank)
    model = Ridge(ranks=group).fit(X, CLASSES)
    assert b"mpi4py" not in pickle.dumps(model)
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        assert np.array_equal(other.predict(X), model.predict(X))
        with pytest.raises(ValueError, match=r"set_params\(ranks="):
            other.fit(X, CLASSES)
        assert np.array_equal(other.set_params(ranks=group).fit(X, CLASSES).coef_, model.coef_)
    alone = copy.deepcopy(Ridge(ranks=MPI.COMM_SELF)).fit(X, CLASSES)
    assert np.array_equal(alone.coef_, model.coef_)
    group.Free()


FIT = """
import sys, tempfile
import numpy as np
from mpi4py import MPI
from decentral.linear_model import Ridge

world = MPI.COMM_WORLD
X = np.random.default_rng(world.rank).normal(size=(20, 2))
def fit():
    return Ridge(tol=1e-2).fit(X, X[:, 0])
"""
WITHOUT_FOLDER = """
if world.rank == 1:
    tempfile.tempdir = "/no/such/folder"
model = fit()
print("fitted", flush=True)
world.allreduce(model.predict(X[:, world.rank:]))
"""
IN_WORKER = """
from sklearn.model_selection import cross_val_score
cross_val_score(Ridge(), X, X[:, 0], cv=2, n_jobs=2, error_score="raise")
"""


def test_a_rank_fits_without_a_temporary_folder_and_its_fault_afterwards_ends_the_job():
    status, out, err = mpirun(2, "-c", FIT + WITHOUT_FOLDER)
    assert out.count("fitted") == 2, out + err
    assert status == 2 and "X has 1 features" in err, err


def test_a_rank_that_leaves_before_a_fit_ends_the_job():
    status, _, err = mpirun(2, "-c", FIT + "fit()\nif world.rank == 0: fit()")
    assert status != 0 and "rank 1 has left the script" in err, err


def test_a_worker_of_a_rank_is_refused():
    status, _, err = mpirun(2, "-c", FIT + IN_WORKER)
    assert status != 0 and "leave n_jobs unset" in err, err
