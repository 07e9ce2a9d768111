"""Minibatches without replacement, and the key `epochs`."""

import numpy as np
import pytest
from scipy.stats import chisquare

import decentral
from decentral.estimators.base import draws_in_epochs
from decentral.random import Key, Purpose, sample_batches

OWN = """
from dataclasses import dataclass
from decentral.algorithms import load
from decentral.estimators import SAGA

@dataclass(frozen=True)
class Method(load("d-psgd")):
    epochs: int = 1

@dataclass(frozen=True)
class Estimator(SAGA):
    replacement: bool = False
"""


def drawn(sizes, batch, steps, ids=None):
    ids = np.arange(len(sizes)) if ids is None else ids
    keys = (Key(7, Purpose.BATCH, step // 3, ids, step % 3, steps_per_round=3) for step in range(steps))
    return np.hstack([sample_batches(key, np.array(sizes), batch) for key in keys])


@pytest.mark.core
def test_each_epoch_is_a_new_permutation():
    sizes = [4, 5, 9, 16, 17, 101]
    for size, order in zip(sizes, drawn(sizes, 4, 101), strict=True):
        epochs = order[: len(order) // size * size].reshape(-1, size)
        assert (np.sort(epochs) == np.arange(size)).all()
        assert (epochs[0] != epochs[1:]).any()


def test_the_order_of_an_agent_does_not_depend_on_the_others():
    np.testing.assert_array_equal(drawn([30, 11, 50], 4, 9)[1], drawn([11], 4, 9, np.array([1]))[0])


@pytest.mark.parametrize("size", [5, 12])
def test_consecutive_samples_are_uniform(size):
    """A uniform permutation would fail with probability 1e-4."""
    first, second = drawn([size] * 20_000, 2, 1).T
    counts = np.bincount(first * size + second, minlength=size * size).reshape(size, size)
    assert chisquare(counts[~np.eye(size, dtype=bool)]).pvalue > 1e-4


def configured(tmp_path, estimator, method=None, **keys):
    algorithm = {"name": "lt-admm-cc", "step_size": 0.05, "local_steps": 2} if method is None else method
    table = {
        "graph": "star:5",
        "data": {"name": "wine", "scale": "standard"},
        "problem": "softmax",
        "out": str(tmp_path),
    }
    return decentral.parse(table | {"algorithm": algorithm | {"estimator": estimator}} | keys)


@pytest.mark.core
def test_epochs_count_the_samples_of_all_agents(tmp_path):
    outcome = decentral.run(configured(tmp_path, {"name": "sgd", "batch": 4}, epochs=3))
    assert outcome.rounds == outcome.record["rounds"] == np.ceil(3 * 178 / (5 * 2 * 4))


def test_random_reshuffling_has_a_lower_noise_floor(tmp_path):
    def floor(replacement):
        estimator = {"name": "sgd", "batch": 6, "replacement": replacement}
        outcome = decentral.run(configured(tmp_path, estimator, rounds=600), try_remedies=False)
        return outcome.trace["grad_norm_sq"][400:].mean()

    assert floor(False) < floor(True) / 2


@pytest.mark.core
@pytest.mark.parametrize(
    ("estimator", "method", "keys", "message"),
    [
        ("sgd", None, {"epochs": 2, "rounds": 5}, "rounds and epochs"),
        ("sgd", None, {"epochs": -1}, "epochs = -1"),
        ("saga", None, {"epochs": 2}, '"saga" does not draw in epochs'),
        ({"name": "sgd", "replacement": True}, None, {"epochs": 2}, "leave out estimator.replacement"),
        ("sgd", {"name": "scaffnew"}, {"epochs": 2}, "fixed_steps"),
        ("sgd", {"name": "fedavg", "clients": 2}, {"epochs": 2}, "leave out algorithm.clients"),
    ],
)
def test_bad_input(estimator, method, keys, message, tmp_path):
    with pytest.raises(decentral.DecentralError, match=message):
        decentral.run(configured(tmp_path, estimator, method, **keys))


def test_the_keys_of_a_users_own_classes_keep_their_meaning(tmp_path):
    (tmp_path / "own.py").write_text(OWN)
    keys = {"algorithm": f"{tmp_path}/own.py:Method", "problem": "quadratic", "graph": "ring:3"}
    e = decentral.configure(epochs=2, estimator=f"{tmp_path}/own.py:Estimator", **keys)
    assert (e.epochs, e.algorithm["epochs"]) == (0, 2)
    assert not draws_in_epochs(e.method()[1])
