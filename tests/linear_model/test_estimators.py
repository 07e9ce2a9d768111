"""The estimators in one process. scikit-learn on the same rows is the oracle."""

import os
import pickle
import subprocess
import sys
import tempfile

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from scipy import sparse
from sklearn import linear_model as peer
from sklearn.exceptions import ConvergenceWarning
from sklearn.preprocessing import StandardScaler
from sklearn.utils import estimator_checks

from decentral.linear_model import LogisticRegression, Ridge
from tests.support.raw_tables import assert_same_model, drawn_case, encoded, patients

FRAME, LABELS = patients(300)
X = encoded(FRAME).to_numpy()


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.SkipTestWarning")
@pytest.mark.filterwarnings("ignore:Logistic.* has not converged")  # One check weights its classes by 1,000 and 0.0001.
@pytest.mark.parametrize("estimator", [LogisticRegression, Ridge])
def test_the_checks_of_scikit_learn(estimator):
    estimator_checks.check_estimator(estimator())


@pytest.mark.parametrize("seed", range(12))
def test_drawn_tables_in_their_own_units(seed):
    ours, theirs, frame, y = drawn_case(seed)
    assert_same_model(ours.fit(frame, y), theirs, frame)
    assert ours.n_iter_[0] < 1500


@pytest.mark.parametrize(
    "graph", ["ring", nx.wheel_graph(4), np.full((3, 3), 1 / 3)], ids=["name", "object", "weights"]
)
def test_a_fit_prints_nothing_and_leaves_no_file(graph, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    LogisticRegression(graph=graph).fit(FRAME, LABELS)
    assert capfd.readouterr() == ("", "")
    assert not os.listdir(tmp_path)


def test_without_a_temporary_folder_a_graph_must_be_a_name_or_a_file(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", "/no/such/folder")
    with pytest.raises(ValueError, match="needs a temporary folder.*the path of a graph file"):
        LogisticRegression(graph=nx.wheel_graph(4)).fit(X, LABELS)
    nx.write_edgelist(nx.wheel_graph(4), tmp_path / "wheel.edges")
    assert LogisticRegression(graph=str(tmp_path / "wheel.edges")).fit(X, LABELS).n_iter_[0] > 0


def test_a_frame_with_text_and_categories():
    frame = FRAME.rename(columns={"age": "agent", "income": "label"})
    model = pickle.loads(pickle.dumps(LogisticRegression().fit(frame, LABELS)))
    assert list(model.coef_names_) == list(encoded(frame).columns)
    assert list(model.feature_names_in_) == list(frame.columns)
    theirs = peer.LogisticRegression(solver="newton-cholesky", tol=1e-12).fit(encoded(frame), LABELS)
    assert_same_model(model, theirs, frame)
    assert np.array_equal(model.predict_proba(frame.iloc[:, ::-1]), model.predict_proba(frame))
    with pytest.raises(ValueError, match='column "ward": "north" is not one of'):
        model.predict(frame.assign(ward="north"))
    with pytest.raises(ValueError, match="lacks the columns ward"):
        model.predict(frame.drop(columns="ward"))


def test_standardize_is_a_pipeline_with_a_scaler():
    scaled = StandardScaler().fit_transform(X)
    theirs = peer.LogisticRegression(alpha=100, tol=1e-12).fit(scaled, LABELS)
    model = LogisticRegression(alpha=100, standardize=True).fit(X, LABELS)
    np.testing.assert_allclose(model.coef_ * X.std(axis=0), theirs.coef_, atol=1e-6)
    np.testing.assert_allclose(model.predict_proba(X), theirs.predict_proba(scaled), atol=1e-6)


@pytest.mark.parametrize(("alpha", "C"), [(4, 0.25), (0, np.inf)])
def test_alpha_is_that_of_scikit_learn_and_the_inverse_of_c(alpha, C):
    numbers = FRAME[["age", "income"]]
    theirs = peer.LogisticRegression(alpha=alpha, solver="newton-cholesky", tol=1e-12).fit(numbers, LABELS)
    model = LogisticRegression(alpha=alpha, solver="auto", algorithm="newton").fit(numbers, LABELS)
    np.testing.assert_allclose(model.coef_, theirs.coef_, rtol=1e-5)
    assert np.array_equal(LogisticRegression(C=C, algorithm="newton").fit(numbers, LABELS).coef_, model.coef_)


@pytest.mark.parametrize("columns", [20, 700])
def test_sparse_samples(columns):
    features = sparse.random(400, columns, density=0.05, format="coo", random_state=0)
    y = features @ np.arange(columns) + 1000
    theirs = peer.Ridge(alpha=2, solver="svd").fit(features.toarray(), y)
    model = Ridge(alpha=2).fit(features, y)
    np.testing.assert_allclose(model.predict(features), theirs.predict(features), atol=1e-4 * y.std())


@pytest.mark.parametrize(
    "keys",
    [
        {"graph": nx.lollipop_graph(3, 2)},
        {"graph": "star:7", "compressor": "top-k:3"},
        {"algorithm": "nids"},
        {"algorithm": {"name": "lead", "estimator": "full"}},
    ],
    ids=lambda keys: "-".join(keys),
)
def test_other_graphs_methods_and_compressors(keys):
    theirs = peer.LogisticRegression(solver="newton-cholesky", tol=1e-12).fit(encoded(FRAME), LABELS)
    assert_same_model(LogisticRegression(**keys).fit(FRAME, LABELS), theirs, FRAME)


def test_max_iter_and_tol_count_rounds():
    with pytest.warns(ConvergenceWarning, match="after 3 rounds.*Increase max_iter"):
        assert LogisticRegression(max_iter=3).fit(X, LABELS).n_iter_.tolist() == [3]
    rough, fine = (LogisticRegression(tol=tol).fit(X, LABELS).n_iter_[0] for tol in (1e-2, 1e-9))
    assert rough < fine / 2


@pytest.mark.parametrize(
    ("keys", "frame", "message"),
    [
        ({"C": 0}, FRAME, "C = 0: give a positive number"),
        ({"alpha": -1}, FRAME, "alpha = -1: give a finite number, at least 0"),
        ({"alpha": 2, "C": 1.0}, FRAME, "alpha = 2 and C = 1.0 both set the penalty"),
        ({"max_iter": 1.5}, FRAME, "max_iter = 1.5"),
        ({"allow": "shared-rows"}, FRAME, "shared_rows"),
        ({"graph": "rnig"}, FRAME, "ring"),
        ({"algorithm": "nids", "compressor": "top-k:3"}, FRAME, "compress"),
        ({"standardize": True, "fit_intercept": False}, FRAME, "needs fit_intercept"),
        ({}, FRAME.assign(ward=FRAME.ward.where(FRAME.index != 5)), '"ward" of X contains NaN'),
        ({"algorithm": "d-psgd"}, FRAME, "choose a method that converges"),
        ({}, FRAME.assign(age=1e200 * FRAME.age), "overflow"),
        ({}, FRAME.assign(day=pd.Timestamp(0)), 'column "day": .* is a date or a time'),
        ({}, FRAME.assign(name=[f"p{i}" for i in FRAME.index]), r"X.drop\(columns"),
    ],
)
def test_bad_input_is_a_value_error(keys, frame, message):
    with pytest.raises(ValueError, match=message):
        LogisticRegression(**keys).fit(frame, LABELS)


def test_absurd_sizes_are_refused():
    with pytest.raises(ValueError, match="4,?294,?967,?296 features does not fit.*fewer columns"):
        Ridge().fit(sparse.csr_array((8, 2**32)), np.arange(8))
    with pytest.raises(ValueError, match="100 classes, on 200 rows, does not fit"):
        LogisticRegression().fit(sparse.csr_array((200, 2**21)), np.arange(200) % 100)
    rows = np.random.default_rng(0).normal(size=(202, 1))
    with pytest.raises(ValueError, match="y has 102 classes in 202 rows"):
        LogisticRegression().fit(rows, np.arange(202) % 102)
    assert len(LogisticRegression(algorithm="newton").fit(rows, np.arange(202) % 101).classes_) == 101


def test_scikit_learn_is_optional():
    script = (
        "import sys; sys.modules['sklearn'] = sys.modules['pandas'] = None\n"
        "from decentral.linear_model import Ridge\n"
        "model = Ridge().set_params(alpha=0).fit([[1], [2], [3], [5]], [3, 5, 7, 11])\n"
        "print(model.predict([[10]]).round(3), round(model.score([[0], [1]], [1, 3]), 3))"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (result.stdout, result.stderr) == ("[21.] 1.0\n", "")
