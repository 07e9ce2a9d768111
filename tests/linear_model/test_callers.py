"""Pipelines and wrappers of scikit-learn on ranks give the model of the pooled rows, or a refusal on all ranks."""

import threading
from functools import partial

import numpy as np
import pandas as pd
import pytest
from sklearn import linear_model as peer
from sklearn import preprocessing as steps
from sklearn.base import BaseEstimator, TransformerMixin, clone
from sklearn.compose import TransformedTargetRegressor, make_column_transformer
from sklearn.decomposition import PCA, TruncatedSVD
from sklearn.ensemble import BaggingRegressor, StackingRegressor, VotingClassifier
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from sklearn.feature_selection import RFE, SelectFromModel, SequentialFeatureSelector, VarianceThreshold
from sklearn.impute import KNNImputer, SimpleImputer
from sklearn.model_selection import cross_val_score
from sklearn.multiclass import OneVsOneClassifier, OneVsRestClassifier
from sklearn.pipeline import make_pipeline

from decentral.linear_model import LogisticRegression, Ridge

pytestmark = pytest.mark.mpi
WORDS = ["a1", "b2", "c3"]


@pytest.fixture
def world():
    from mpi4py import MPI

    return MPI.COMM_WORLD


def site(rank):
    """Return a frame and its targets. The sites differ in size, in their means, and in their wards."""
    rng = np.random.default_rng(rank)
    rows = 30 + 5 * rank
    ward = np.array(WORDS)[(rank + np.arange(rows) % 2) % 3]
    X = pd.DataFrame({"age": rng.normal(4 + rank, 1, rows), "dose": rng.normal(size=rows), "ward": ward})
    return X, X.age.to_numpy() + (ward == "b2") + rng.random(rows)


class Center:
    def fit(self, X, y=None):
        self.mean = X.mean()
        return self

    def transform(self, X):
        return X - self.mean

    def get_params(self, deep=True):
        return {}


class Codes(BaseEstimator):
    def fit(self, X, y=None):
        seen = X.ward.unique()
        self.codes_ = pd.Series(range(len(seen)), seen)
        return self

    def transform(self, X):
        return X.ward.map(self.codes_).to_frame()


class Locked(BaseEstimator):
    def fit(self, X, y=None):
        self.lock_ = threading.Lock()
        return self

    def transform(self, X):
        return X


class LockedWithoutFit(Locked):
    def __sklearn_tags__(self):
        tags = super().__sklearn_tags__()
        tags.requires_fit = False
        return tags


def on_numbers(step):
    return make_column_transformer((step, ["age", "dose"]))


def assert_refused(world, model, X, y, message):
    with pytest.raises(ValueError, match=message) as raised:
        model.fit(X, y)
    assert len(set(world.allgather(str(raised.value)))) == 1


@pytest.mark.parametrize(
    "step",
    [
        on_numbers(steps.StandardScaler()),
        on_numbers(make_pipeline(steps.Normalizer(), steps.MinMaxScaler())),
        on_numbers(PCA()),
        on_numbers(steps.SplineTransformer()),
        on_numbers(Center()),
        make_column_transformer((Codes(), ["ward"])),
        on_numbers(KNNImputer()),
        make_column_transformer((steps.OneHotEncoder(), ["ward"])),
        make_column_transformer((TfidfVectorizer(vocabulary=WORDS), "ward")),
    ],
)
def test_a_step_that_each_rank_has_fitted_differently_is_refused(world, step):
    assert_refused(world, make_pipeline(step, Ridge()), *site(world.rank), "columntransformer.*standardize=True")


@pytest.mark.parametrize(
    "step",
    [
        on_numbers(steps.PolynomialFeatures()),
        on_numbers(make_pipeline(steps.Normalizer(), steps.FunctionTransformer(np.square))),
        on_numbers(VarianceThreshold()),
        on_numbers(SimpleImputer(strategy="constant")),
        make_column_transformer((steps.OneHotEncoder(categories=[WORDS]), ["ward"]), ("passthrough", ["age"])),
        make_column_transformer((CountVectorizer(vocabulary=WORDS, stop_words=["the"]), "ward")),
    ],
)
def test_steps_that_are_equal_on_all_ranks_give_the_pooled_model(world, step):
    frames, targets = zip(*map(site, range(world.size)), strict=True)
    pooled = pd.concat(frames)
    right = make_pipeline(clone(step), peer.Ridge(tol=1e-10)).fit(pooled, np.concatenate(targets))
    X, y = site(world.rank)
    model = make_pipeline(step, Ridge()).fit(X.iloc[:, np.roll(range(3), world.rank)], y)
    np.testing.assert_allclose(model.predict(pooled), right.predict(pooled), atol=1e-4)


def test_a_scaler_is_found_behind_other_callers(world):
    X, y = site(world.rank)
    X = X[["age", "dose"]]
    for last in ([SelectFromModel(Ridge()), peer.Ridge()], [make_pipeline(BaggingRegressor(Ridge()))]):
        assert_refused(world, make_pipeline(steps.StandardScaler(), *last), X, y, "standardscaler")
    with pytest.raises(ValueError, match="standardscaler"):
        cross_val_score(make_pipeline(steps.StandardScaler(), Ridge()), X, y, cv=2)


def test_the_advice_on_a_refused_scaler_gives_the_pooled_model(world):
    X, y = site(0)
    X = X[["age", "dose"]]
    own = slice(world.rank, None, world.size)
    with pytest.raises(ValueError, match="fit the step once, and apply it on all ranks before the Pipeline"):
        make_pipeline(steps.StandardScaler(), Ridge(alpha=20)).fit(X[own], y[own])

    scaler = steps.StandardScaler().fit(X)
    model = make_pipeline(Ridge(alpha=20)).fit(scaler.transform(X[own]), y[own])
    right = peer.Ridge(alpha=20).fit(scaler.transform(X), y)
    np.testing.assert_allclose(model[-1].coef_, right.coef_, atol=1e-5)


def test_a_scaler_passes_if_it_is_frozen_or_all_ranks_have_the_whole_table(world):
    X, y = site(0)
    right = make_pipeline(on_numbers(steps.StandardScaler()), peer.Ridge(alpha=20)).fit(X, y)
    model = make_pipeline(on_numbers(steps.StandardScaler()), Ridge(alpha=20)).fit(X, y)
    np.testing.assert_allclose(model.predict(X), right.predict(X), atol=1e-5)
    frozen = pytest.importorskip("sklearn.frozen").FrozenEstimator(right[0])
    own = slice(world.rank, None, world.size)
    model = make_pipeline(frozen, Ridge(alpha=20)).fit(X[own], y[own])
    np.testing.assert_allclose(model.predict(X), right.predict(X), atol=1e-5)


@pytest.mark.parametrize(
    "wrap", [OneVsRestClassifier, OneVsOneClassifier, lambda one: VotingClassifier([("one", one)])]
)
def test_a_wrapper_needs_the_same_classes_on_all_ranks(world, wrap):
    X, _ = site(world.rank)
    numbers = X[["age", "dose"]]
    model = wrap(LogisticRegression(tol=1e-2))
    assert_refused(world, model, numbers, X.ward, "classes_ of the .*Classifier")
    assert model.fit(numbers, np.arange(len(X)) % 2).classes_.tolist() == [0, 1]


def test_a_wrapper_must_not_choose_its_own_targets_or_columns(world):
    X = np.random.default_rng(world.rank).normal(size=(30, 8))
    y = np.exp(X[:, 0])
    ridge = Ridge(tol=1e-2)
    assert_refused(world, TransformedTargetRegressor(ridge, transformer=steps.StandardScaler()), X, y, "func=np.log1p")
    TransformedTargetRegressor(ridge, func=np.log, inverse_func=np.exp).fit(X, y)
    assert_refused(world, BaggingRegressor(ridge, 1, max_features=4, random_state=world.rank), X, y, "random_state")
    BaggingRegressor(ridge, 1, max_features=4, random_state=0).fit(X, y)
    BaggingRegressor(ridge, 1, random_state=world.rank).fit(X, y)
    assert_refused(world, BaggingRegressor(ridge, 1, max_features=0.5), X, y, "random_state")


def test_columns_are_selected_and_stacked_only_by_what_is_common(world):
    X = np.random.default_rng(world.rank).normal(size=(30, 2))
    ridge = Ridge(algorithm="newton")
    assert RFE(ridge, n_features_to_select=1).fit(X, X[:, 1]).support_.tolist() == [False, True]
    selector = SequentialFeatureSelector(ridge, n_features_to_select=1, cv=2)
    with pytest.raises(ValueError, match="use RFE"):
        selector.fit(X, X[:, 1])
    common = world.bcast(X)
    assert selector.fit(common, common[:, 1]).support_.tolist() == [False, True]
    assert_refused(world, StackingRegressor([("own", peer.Ridge())], ridge, cv=2), X, X[:, 1], "estimators_")
    StackingRegressor([("common", ridge)], ridge, cv=2).fit(X, X[:, 1])


def by_maximum(X):
    return X / X.max(axis=0)


class ByMaximum(TransformerMixin, BaseEstimator):
    def fit(self, X, y=None):
        return self

    def transform(self, X):
        return by_maximum(X)


@pytest.mark.parametrize(
    ("step", "reason"),
    [
        (Locked(), "cannot be pickled"),
        (LockedWithoutFit(), "cannot be pickled"),
        (steps.FunctionTransformer(lambda X: X / X.max(axis=0)), "function <lambda>"),
        (steps.FunctionTransformer(by_maximum), "function by_maximum"),
        (steps.FunctionTransformer(partial(by_maximum)), "function partial"),
        (make_pipeline(steps.Normalizer(), steps.FunctionTransformer(steps.scale)), "function scale"),
        (ByMaximum(), "ByMaximum.transform"),
    ],
)
def test_what_cannot_be_compared_is_refused_unless_it_is_allowed(world, step, reason):
    X, y = site(world.rank)
    X = X[["age", "dose"]]
    assert_refused(world, make_pipeline(step, Ridge()), X, y, f'cannot compare .*{reason}.*allow="own_preprocessing"')
    ridge = Ridge(algorithm="newton", allow="own_preprocessing")
    right = clone(ridge).fit(step.fit(X).transform(X), y).coef_
    assert np.array_equal(make_pipeline(step, ridge).fit(X, y)[-1].coef_, right)


def test_steps_on_a_common_table_pass_unless_they_are_unseeded(world):
    X = np.random.default_rng(0).normal(size=(60, 30))
    ridge = Ridge(algorithm="newton")
    assert_refused(world, make_pipeline(TruncatedSVD(2, n_iter=1), ridge), X, X[:, 0], "random_state")
    for step in (
        TruncatedSVD(2, random_state=0),
        steps.KBinsDiscretizer(3, strategy="uniform"),
        steps.SplineTransformer(),
    ):
        right = make_pipeline(clone(step), peer.Ridge(tol=1e-10)).fit(X, X[:, 0])
        np.testing.assert_allclose(make_pipeline(step, ridge).fit(X, X[:, 0]).predict(X), right.predict(X), atol=1e-4)
