"""What a fit spends: rounds, local steps, passes for its checks, and memory."""

import tracemalloc

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_digits

from decentral.linear_model import LogisticRegression, gossip
from decentral.problems.linear_models import Logistic
from tests.support import hard_tables


@pytest.fixture
def records(monkeypatch):
    """The last attempts of the runs behind the fits."""
    found = []
    run = gossip.run_for_fit

    def recorded(*arguments):
        result = run(*arguments)
        found.append(result.attempts[-1].content)
        return result

    monkeypatch.setattr(gossip, "run_for_fit", recorded)
    return found


def tall_table(rows, columns):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(rows, columns))
    return X, X[:, 0] > rng.logistic(size=rows)


def test_extrapolation_saves_rounds(monkeypatch):
    X, y = load_breast_cancer(return_X_y=True)
    rounds = LogisticRegression().fit(X, y).n_iter_[0]
    monkeypatch.setattr("decentral.preparation.extrapolation.ESTIMATORS", ())
    assert rounds < 0.6 * LogisticRegression().fit(X, y).n_iter_[0]


def test_slow_gossip_is_left_to_newton_steps():
    case = hard_tables.drawn(4)  # Two far values would cost it 8,000 rounds.
    assert LogisticRegression(C=case.C).fit(case.X, case.y).n_iter_[0] < 3000


def test_many_passes_end_the_gossip_only_if_they_are_costly(records, monkeypatch):
    X, y = load_breast_cancer(return_X_y=True)
    right = LogisticRegression().fit(X, y).coef_
    monkeypatch.setattr("decentral.autotune.prices.UNNOTICED", 0)
    found = LogisticRegression().fit(X, y).coef_
    assert [record["reason"] for record in records] == ["target_reached", "finished"]
    assert np.linalg.norm(found - right) <= 1e-3 * np.linalg.norm(right)


@pytest.mark.filterwarnings("ignore:LogisticRegression has not converged")
def test_a_costly_round_is_shortened_unless_its_steps_are_given(records):
    X, y = load_digits(return_X_y=True)
    LogisticRegression(max_iter=1).fit(X, y)
    LogisticRegression(max_iter=1, algorithm={"local_steps": 2000}).fit(X, y)
    chosen, given = (record["parameters"] for record in records)
    assert chosen["local_steps"] * chosen["estimator"]["batch"] == 8 * 450  # the rows of an agent
    assert given["local_steps"] == 2000


def test_the_target_is_checked_in_a_few_passes(monkeypatch):
    points = []
    evaluate = Logistic.evaluate

    def counted(self, x, *arguments, **keys):
        points.append(len(x))
        return evaluate(self, x, *arguments, **keys)

    monkeypatch.setattr(Logistic, "evaluate", counted)
    LogisticRegression().fit(*tall_table(20_000, 10))
    assert 0 < sum(points) <= 4


@pytest.mark.parametrize(("algorithm", "copies"), [("lt-admm-cc", 1), ("newton", 0)])
def test_only_gossip_copies_the_rows(algorithm, copies, monkeypatch):
    monkeypatch.setattr("decentral.autotune.surrogate.MAX_DATA_ENTRIES", 200_000)  # the sample for the step sizes
    X, y = tall_table(50_000, 100)
    model = LogisticRegression(algorithm=algorithm).fit(X[:500], y[:500])
    tracemalloc.start()
    try:
        model.fit(X, y)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < (copies + 0.5) * X.nbytes
