"""Each rank fits its own rows, and gets the model of scikit-learn on all rows."""

import numpy as np
import pytest
from scipy import sparse
from sklearn import linear_model as peer
from sklearn.base import clone
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV, KFold

from decentral.errors import RunWarning
from decentral.linear_model import LogisticRegression, Ridge
from decentral.linear_model.pooling import SAME_CHOICE
from tests.support.raw_tables import assert_same_model, drawn_case, encoded, patients

pytestmark = pytest.mark.mpi
FRAME, LABELS = patients(400)


@pytest.fixture
def world():
    from mpi4py import MPI

    return MPI.COMM_WORLD


def own_rows(key, comm):
    """Unequally many rows, sorted by the key."""
    ends = (len(key) * (np.arange(comm.size + 1) / comm.size) ** 1.5).astype(int)
    return np.argsort(key, kind="stable")[ends[comm.rank] : ends[comm.rank + 1]]


@pytest.mark.parametrize("algorithm", ["lt-admm-cc", "newton"])
@pytest.mark.parametrize("seed", range(6))
def test_drawn_tables_sorted_by_label(world, seed, algorithm):
    ours, theirs, frame, y = drawn_case(seed)
    ours.set_params(algorithm=algorithm)
    rows = own_rows(y, world)
    ours.fit(frame.iloc[rows], y[rows])
    assert len(set(world.allgather(ours.coef_.tobytes()))) == 1
    assert_same_model(ours, theirs, frame)


def test_ranks_may_lack_values_and_order_their_columns_differently(world):
    rows = own_rows(FRAME.ward.to_numpy(), world)
    own = FRAME.iloc[rows, np.roll(np.arange(FRAME.shape[1]), world.rank)]
    theirs = peer.LogisticRegression(solver="newton-cholesky", tol=1e-12).fit(encoded(FRAME), LABELS)
    assert_same_model(LogisticRegression().fit(own, LABELS[rows]), theirs, FRAME)


@pytest.mark.parametrize("algorithm", ["lt-admm-cc", "newton"])
def test_sparse_samples(world, algorithm):
    X = sparse.random(300, 600, density=0.05, format="csr", random_state=0)
    y = X @ np.arange(600)
    rows = own_rows(y, world)
    right = peer.Ridge(solver="svd").fit(X.toarray(), y).predict(X)
    np.testing.assert_allclose(Ridge(algorithm=algorithm).fit(X[rows], y[rows]).predict(X), right, atol=1e-4 * y.std())


@pytest.mark.parametrize("algorithm", ["lt-admm-cc", "newton"])
def test_balanced_classes_count_the_rows_of_all_ranks(world, algorithm):
    rows = own_rows(LABELS, world)
    weights = 1.0 + np.arange(len(LABELS)) % 3
    weights[world.bcast(rows)] = 0  # No row of rank 0 counts.
    keys = {"class_weight": "balanced", "random_state": world.rank}
    theirs = peer.LogisticRegression(solver="newton-cholesky", tol=1e-12, **keys).fit(encoded(FRAME), LABELS, weights)
    ours = LogisticRegression(algorithm=algorithm, **keys)
    assert_same_model(ours.fit(FRAME.iloc[rows], LABELS[rows], weights[rows]), theirs, FRAME)


def test_ranks_go_on_together_until_the_coefficients_are_accurate(world):
    X, y = load_digits(n_class=2, return_X_y=True)
    X, y = X[:80, 16:40], y[:80]
    right = peer.LogisticRegression(alpha=1 / 300, solver="newton-cholesky", tol=1e-15, max_iter=200).fit(X, y).coef_
    own = slice(world.rank, None, world.size)
    model = LogisticRegression(C=300).fit(X[own], y[own])
    assert np.linalg.norm(model.coef_ - right) < 1e-3 * np.linalg.norm(right)


def test_a_warm_start_takes_the_last_fit_of_rank_0(world):
    own, y = FRAME[world.rank :: world.size], LABELS[world.rank :: world.size]
    model = LogisticRegression(algorithm="newton", warm_start=True).fit(own, y)
    if world.rank == 1:
        model = clone(model)
    assert model.fit(own, y).n_iter_[0] == 0
    assert len(set(world.allgather(model.coef_.tobytes()))) == 1


def test_ranks_agree_on_names_and_spellings_as_sites_do(world):
    own, y = FRAME[world.rank :: world.size], LABELS[world.rank :: world.size]
    right = LogisticRegression(algorithm="newton").fit(own, y)
    if world.rank == 1:
        own = own.rename(columns=str.upper)
    model = LogisticRegression(algorithm="newton").fit(own, y)
    np.testing.assert_array_equal(model.predict_proba(own), right.predict_proba(own))
    with pytest.warns(RunWarning, match='y has "no" in rank 0 and "No" in rank 1'):
        model.fit(own, np.char.title(y) if world.rank == 1 else y)


def test_groups_of_ranks_fit_their_own_models(world):
    group = world.Split(world.rank % 2)
    rows = own_rows(FRAME.age.to_numpy(), group)
    y = FRAME.age.to_numpy() * (1 + world.rank % 2)
    model = clone(Ridge(ranks=group)).fit(FRAME.iloc[rows], y[rows])
    group.Free()
    assert_same_model(model, peer.Ridge(solver="svd").fit(encoded(FRAME), y), FRAME)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"alpha": 2}, "alpha is 1 on rank 0 and 2 on rank 1"),
        ({"class_weight": {"no": 2}}, 'class_weight is None on rank 0 and {"no": 2} on rank 1'),
        ({"graph": "path"}, 'graph is "ring" on rank 0 and "path" on rank 1'),
        ({"X": FRAME.drop(columns="age")}, 'rank 1 lacks "age".*same columns. Pass text'),
        ({"X": FRAME.assign(age=np.nan)}, 'rank 1: the column "age" of X contains NaN'),
        ({"X": FRAME.assign(age="old")}, '"age" has numbers .* in rank 1: .* dtype "category"$'),
        ({"X": FRAME[:0], "y": LABELS[:0]}, "rank 1: X has 0 sample"),
        ({"X": None}, "rank 1: X"),
        ({"y": LABELS[1:]}, "rank 1: y has the shape"),
        ({"y": LABELS == "yes"}, "text on some ranks"),
    ],
    ids=lambda value: str(value)[:12],
)
def test_a_fault_of_one_rank_is_the_same_error_on_all(world, change, message):
    keys = {"X": FRAME, "y": LABELS}
    if world.rank == 1:
        keys |= change
    X, y = keys.pop("X"), keys.pop("y")
    with pytest.raises(ValueError, match=message) as raised:
        LogisticRegression(**keys).fit(X, y)
    assert len(set(world.allgather(str(raised.value)))) == 1


@pytest.mark.parametrize("stored", [np.asarray, sparse.csr_array])
def test_a_table_that_all_ranks_pass_counts_once(world, stored, monkeypatch):
    monkeypatch.setattr("decentral.linear_model.pooling.MOST_DENSE_ENTRIES", 0)
    X = np.random.default_rng(0).integers(0, 2, (30, 3)).astype(float)
    y, weights = X @ [1, 2, 3], 1 + np.arange(30) % 2
    order = np.random.default_rng(world.rank).permutation(30)
    model = Ridge(alpha=30).fit(stored(X[order]), y[order], weights[order])
    np.testing.assert_allclose(model.coef_, peer.Ridge(alpha=30).fit(X, y, weights).coef_, atol=1e-5)


def test_tables_that_differ_in_one_cell_all_count(world):
    X = np.random.default_rng(0).normal(size=(world.size, 1, 2)).repeat(10, axis=1)
    X[:, :, 0] = np.arange(10)
    X[:, 1:, 1] = 0
    y = np.arange(10.0)
    right = peer.Ridge(alpha=30).fit(np.concatenate(X), np.tile(y, world.size))
    np.testing.assert_allclose(Ridge(alpha=30).fit(X[world.rank], y).coef_, right.coef_, atol=1e-5)


def test_the_same_rows_on_only_some_ranks_give_a_warning(world):
    if world.size > 2:
        own = slice(max(world.rank - 1, 0), None, world.size)
        with pytest.warns(RunWarning, match="ranks 0.* 1 have the same data"):
            LogisticRegression(tol=1e-2).fit(FRAME[own], LABELS[own])


def test_a_rank_without_weight_does_not_enter_the_standardization(world):
    X = np.random.default_rng(0).normal(size=(world.size, 40, 2)) + 5
    y = X @ [1, 2]
    X[0] *= 18
    model = Ridge(alpha=50, standardize=True).fit(X[world.rank], y[world.rank], np.full(40, min(world.rank, 1)))
    kept = np.concatenate(X[1:])
    right = peer.Ridge(alpha=50).fit(kept / kept.std(axis=0), y[1:].ravel())
    np.testing.assert_allclose(model.coef_ * kept.std(axis=0), right.coef_, atol=1e-5)


def test_a_grid_search_must_choose_on_all_ranks_together(world):
    from mpi4py import MPI

    X, y = FRAME[world.rank :: world.size], LABELS[world.rank :: world.size]
    search = GridSearchCV(LogisticRegression(), {"C": [1e-9, 1.0]}, cv=KFold(2), refit=lambda _: world.rank % 2)
    with pytest.raises(ValueError, match="all ranks must fit the same model") as raised:
        search.fit(X, y)
    advice = str(raised.value).partition("refit=")[2]
    assert advice in SAME_CHOICE
    search.set_params(refit=eval(advice, {"MPI": MPI, "y": y})).fit(X, y)
    assert search.best_params_ == {"C": 1.0}


@pytest.mark.parametrize("estimator", [LogisticRegression, Ridge])
def test_a_rank_with_too_few_rows_is_refused(world, estimator):
    X = np.random.default_rng(world.rank).normal(size=(3 if world.rank else 30, 2))
    y = np.arange(len(X)) % 2
    estimator(tol=1e-2).fit(X, y)
    for arguments in ((X[1:], y[1:]), (X, y, np.arange(len(X)))):
        with pytest.raises(ValueError, match="X has 2 rows .* set fewest_rows=2"):
            estimator().fit(*arguments)
        estimator(tol=1e-2, fewest_rows=2).fit(*arguments)
