"""Columns that each rank has scaled to its own range are refused, and honest splits of the same tables are not."""

from types import SimpleNamespace

import numpy as np
import pytest
from scipy import sparse
from sklearn import datasets
from sklearn.preprocessing import maxabs_scale, minmax_scale, normalize

from decentral.errors import EstimatorError
from decentral.linear_model import own_range

MEASURED = ("breast_cancer", "wine", "diabetes")


def is_refused(parts):
    ranks = SimpleNamespace(all_gather=lambda _: [own_range._ends(part) for part in parts])
    try:
        own_range.refuse_own_range(parts[0], ["x"] * parts[0].shape[1], ranks)
    except EstimatorError:
        return True
    return False


def splits(X, rng, count):
    """Yield the rows of 2 to 8 ranks, drawn at random or sorted by a column."""
    for number in range(count):
        order = np.argsort(X[:, number % X.shape[1]]) if number % 2 else rng.permutation(len(X))
        yield np.array_split(order, [2, 2, 3, 4, 8][number % 5])


@pytest.mark.parametrize("name", MEASURED)
def test_a_scaler_on_each_rank_is_refused(name):
    X = getattr(datasets, f"load_{name}")().data
    scalers = [minmax_scale, lambda X: minmax_scale(X.astype(np.float32), (-1, 1)), lambda X: maxabs_scale(X + 1)]
    for rows in splits(X, np.random.default_rng(1), 4):
        for scale in scalers:
            assert is_refused([scale(X[own]).astype(float) for own in rows])


def test_honest_splits_pass():
    """These are 360 splits, of tables that were scaled as a whole or are bounded by nature."""
    rng = np.random.default_rng(1)
    tables = [minmax_scale(getattr(datasets, f"load_{name}")().data) for name in (*MEASURED, "iris", "digits")]
    trials = rng.integers(5, 60, (300, 4))
    tables += [
        minmax_scale(rng.normal(size=(300, 20)).round(1)),
        rng.uniform(size=(300, 10)).round(2),
        rng.normal(0.5, 0.2, (300, 10)).clip(0, 1),
        rng.binomial(trials, rng.beta(2, 2, trials.shape)) / trials,
    ]
    assert not any(is_refused([X[own] for own in rows]) for X in tables for rows in splits(X, rng, 40))


def test_a_tie_at_both_ends_of_a_common_scale_passes():
    grid = np.arange(21) / 20
    assert not is_refused([np.delete(grid, 3)[:, None], np.delete(grid, 7)[:, None]])


@pytest.mark.parametrize("stored", [np.asarray, sparse.csr_array])
def test_tied_zeros_do_not_hide_a_scaler(stored):
    rng = np.random.default_rng(0)
    X = rng.lognormal(size=(600, 20)) * (rng.random((600, 20)) < 0.1)
    X[400:, 0] = 0
    assert is_refused([stored(maxabs_scale(own)) for own in np.split(X, 3)])


@pytest.mark.parametrize("stored", [np.asarray, sparse.csr_array])
def test_honest_splits_of_columns_with_many_zeros_pass(stored):
    rng = np.random.default_rng(0)
    amounts = rng.lognormal(size=(600, 30)) * (rng.random((600, 30)) < 0.1)
    tables = [maxabs_scale(amounts), amounts.clip(max=1), normalize(amounts), normalize(amounts, "max")]
    assert not any(is_refused([stored(X[own]) for own in rows]) for X in tables for rows in splits(X, rng, 10))
