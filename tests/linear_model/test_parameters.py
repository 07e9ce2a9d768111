"""The estimators accept the parameters of the installed scikit-learn."""

import inspect

import numpy as np
import pytest
from sklearn import linear_model as peer

from decentral.linear_model import LogisticRegression, Ridge
from tests.support.raw_tables import encoded, patients

FRAME, LABELS = patients(300)
X = encoded(FRAME).to_numpy()
THREE_CLASSES = np.digitize(FRAME.age + np.arange(300) % 40, np.quantile(FRAME.age + 20, [0.3, 0.7]))
PAIRS = [(LogisticRegression, peer.LogisticRegression), (Ridge, peer.Ridge)]


@pytest.mark.parametrize(("ours", "theirs"), PAIRS)
def test_the_defaults_are_those_of_scikit_learn_except_where_they_end_a_fit(ours, theirs):
    own = ours().get_params()
    differing = {name for name, value in theirs().get_params().items() if own[name] != value}
    assert differing == ({"tol"} if ours is Ridge else {"tol", "max_iter"})


@pytest.mark.parametrize(("ours", "theirs"), PAIRS)
def test_all_parameters_of_a_model_of_scikit_learn_can_be_passed(ours, theirs):
    y = THREE_CLASSES % 2
    model = ours(**theirs(alpha=3).get_params()).fit(X, y)
    exact = theirs(alpha=3, solver="svd" if ours is Ridge else "newton-cholesky", tol=1e-12).fit(X, y)
    assert np.linalg.norm(model.coef_ - exact.coef_) < 1e-2 * np.linalg.norm(exact.coef_)


@pytest.mark.parametrize("keys", [{"dual": False}, {"intercept_scaling": 10}, {"warm_start": True}])
def test_values_that_do_not_change_a_first_fit(keys):
    plain = LogisticRegression(alpha=2, algorithm="newton").fit(X, LABELS)
    assert np.array_equal(LogisticRegression(alpha=2, algorithm="newton", **keys).fit(X, LABELS).coef_, plain.coef_)


@pytest.mark.parametrize(
    ("model", "keys", "message"),
    [
        (LogisticRegression, {"C": None}, "C = None: give a positive number"),
        (LogisticRegression, {"dual": True}, "dual = True is not supported.*leave it out"),
        (LogisticRegression, {"intercept_scaling": 0}, "intercept_scaling = 0: give a positive number"),
        (LogisticRegression, {"warm_start": "yes"}, "warm_start = 'yes': give True or False"),
        (LogisticRegression, {"C": 2, "alpha": 2}, 'both set the penalty: give only alpha, with C="deprecated"'),
        (Ridge, {"positive": True}, r"positive = True is not supported.*box = \[0, inf\]"),
        (Ridge, {"positive": "no"}, "positive = 'no': give True or False"),
    ],
)
def test_unsupported_values_are_refused(model, keys, message):
    with pytest.raises(ValueError, match=message):
        model(**keys).fit(X, THREE_CLASSES)


@pytest.mark.parametrize("y", [LABELS, THREE_CLASSES], ids=["two", "three"])
@pytest.mark.parametrize("keys", [{}, {"standardize": True}, {"fit_intercept": False}], ids=str)
def test_a_warm_start_continues_from_the_last_fit(y, keys):
    model = LogisticRegression(algorithm="newton", warm_start=True, **keys).fit(X, y)
    assert model.n_iter_[0] > 2
    assert model.fit(X, y).n_iter_[0] == 0
    cold = LogisticRegression(alpha=2, algorithm="newton", **keys).fit(X, y)
    model.set_params(alpha=2).fit(X, y)
    assert model.n_iter_[0] < cold.n_iter_[0]
    np.testing.assert_allclose(model.predict_proba(X), cold.predict_proba(X), atol=1e-4)
    assert model.set_params(warm_start=False).fit(X, y).n_iter_[0] == cold.n_iter_[0]


@pytest.mark.parametrize(
    ("rows", "y"), [(X[:, :2], LABELS), (X, THREE_CLASSES), (1e6 * X, LABELS)], ids=["columns", "classes", "units"]
)
def test_a_last_fit_that_does_not_suit_the_data_is_not_used(rows, y):
    model = LogisticRegression(algorithm="newton", warm_start=True).fit(X, LABELS).fit(rows, y)
    assert np.array_equal(model.coef_, LogisticRegression(algorithm="newton").fit(rows, y).coef_)


@pytest.mark.parametrize("estimator", [LogisticRegression, Ridge])
def test_a_pickled_state_without_the_newer_parameters_fits_again(estimator):
    state = estimator(algorithm="newton").fit(X, THREE_CLASSES).__getstate__()
    state = {name: state[name] for name in state.keys() - {"dual", "intercept_scaling", "warm_start", "positive"}}
    if "C" in state:
        state["C"] = None
    model = estimator.__new__(estimator)
    model.__setstate__(state)
    assert model.get_params().keys() == inspect.signature(estimator).parameters.keys()
    assert np.array_equal(model.fit(X, THREE_CLASSES).coef_, state["coef_"])
