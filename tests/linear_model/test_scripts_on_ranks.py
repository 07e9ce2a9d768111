"""Scripts for one process that scale or split by themselves are refused on ranks, and tables that resemble theirs are not."""

import itertools

import numpy as np
import pytest
from scipy import sparse
from sklearn.model_selection import train_test_split
from sklearn.preprocessing import MaxAbsScaler, MinMaxScaler, StandardScaler

from decentral.linear_model import LogisticRegression, Ridge

pytestmark = pytest.mark.mpi


@pytest.fixture
def rank():
    from mpi4py import MPI

    return MPI.COMM_WORLD.rank


@pytest.mark.parametrize(
    "scale",
    [
        StandardScaler().fit_transform,
        lambda X: StandardScaler().fit_transform(X.astype(np.float32)),
        lambda X: (X - X.mean()) / X.std(ddof=1),
        lambda X: X - X.mean(),
        lambda X: StandardScaler().fit_transform(X > 45),
    ],
)
def test_columns_that_each_rank_has_centered_are_refused(rank, scale):
    age = np.random.default_rng(rank).normal(40 + 3 * rank, 8, (101, 1))
    with pytest.raises(ValueError, match='"x0" has the mean 0 on every rank.*standardize=True'):
        Ridge().fit(scale(age), age[:, 0])
    assert Ridge(algorithm="newton", allow=["own_preprocessing"]).fit(scale(age), age[:, 0]).coef_ > 0


@pytest.mark.parametrize("scaler", [MinMaxScaler, MaxAbsScaler])
def test_columns_that_each_rank_has_scaled_to_its_range_are_refused(rank, scaler):
    X = np.random.default_rng(rank).normal(40 + 3 * rank, 8, (101, 2))
    scaled = scaler().fit_transform(X)
    with pytest.raises(ValueError, match='"x0" has the same range on every rank.*standardize=True'):
        Ridge().fit(scaled, X[:, 0])
    assert Ridge(algorithm="newton", allow="own_preprocessing").fit(scaled, X[:, 0]).coef_[0] > 0


@pytest.mark.parametrize(("rows", "stored"), [(150, np.asarray), (1500, sparse.csr_array), (30_000, np.asarray)])
def test_an_unseeded_split_of_one_table_is_refused(rank, rows, stored, monkeypatch):
    monkeypatch.setattr("decentral.linear_model.pooling.MOST_DENSE_ENTRIES", 0)
    rng = np.random.default_rng(0)
    X, y = rng.normal(size=(rows, 3)), rng.integers(2, size=rows)
    X[:5], y[:5] = X[5:10], y[5:10]  # Real tables repeat a few rows.
    X, _, y, _ = train_test_split(stored(X), y, random_state=rank)
    with pytest.raises(ValueError, match="ranks 0 and 1 share many of their rows.*random_state"):
        LogisticRegression().fit(X, y)
    assert LogisticRegression(algorithm="newton", allow="shared_rows").fit(X, y).coef_.shape == (1, 3)


def harmless_tables(rank):
    rng = np.random.default_rng(rank)
    grid = np.linspace(-1, 1, 21)
    days = np.arange(365) * 2 * np.pi / 365
    common = StandardScaler().fit_transform(np.random.default_rng(99).lognormal(size=(200, 2)))
    factorial = np.array([*itertools.product([-1.0, 1], repeat=9)])
    return {
        "a factorial design": factorial,
        "most of one": factorial[: 512 - 32 * rank],
        "a grid with a contrast": np.array([(a, b, a**2 - np.mean(grid**2)) for a in grid for b in grid]),
        "grids of other sizes": np.linspace(-1, 1, 50 + 7 * rank)[:, None],
        "seasons": np.column_stack([np.sin(days), np.cos(days), rng.normal(size=365)]),
        "one-hot columns": np.hstack([np.eye(levels)[rng.integers(levels, size=300)] for levels in (3, 4, 6)]),
        "repeated rows": rng.integers(8, size=(200 + 2000 * rank, 3)),
        "seldom repeated rows": rng.integers(14, size=(500, 3)),
        "a column of zeros": np.column_stack([rng.normal(size=50), np.zeros(50)]),
        "the same features": common,
    }


@pytest.mark.parametrize("name", harmless_tables(0))
def test_harmless_tables_are_fitted(rank, name):
    X = harmless_tables(rank)[name]
    noise = np.random.default_rng([1, rank]).logistic(size=len(X))
    y = (X[:, 0] - X[:, 0].mean()) / X[:, 0].std() > noise
    assert LogisticRegression(algorithm="newton").fit(X, y).coef_[0, 0] > 0
