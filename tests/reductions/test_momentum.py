"""Methods with momentum for heterogeneous data: their recursions with a dense W, reductions and invariants."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms, estimators
from decentral.errors import ConfigError
from decentral.estimators.optimizers import scheduled
from decentral.problems import gradient
from tests.cases import facts_of, hood_of, p100, run

pytestmark = pytest.mark.core

GRAPH, TREE = nx.erdos_renyi_graph(10, 0.4, seed=1), nx.balanced_tree(2, 3).subgraph(range(10))
TRAINING = {"step_size": 0.02, "weight_decay": 0.05, "warm_up": 5, "cosine": 25}
ROUNDS, BETA = 30, 0.9


def iterates(name: str, graph: nx.Graph = GRAPH, estimator: Any = None, **keys: Any) -> np.ndarray:
    """(ROUNDS + 1, n, d), beginning with the starting point."""
    method = algorithms.build({"name": name, **keys})
    return np.array(run(method, ROUNDS, p100(), hood_of(graph), estimator, keep=True).x)


def mixing_matrix() -> np.ndarray:
    return hood_of(GRAPH).mixing.dense()


def decayed_gradient(x: np.ndarray) -> np.ndarray:
    return gradient(p100(), x) + TRAINING["weight_decay"] * x


def learning_rates() -> list[float]:
    return [scheduled(estimators.build({"name": "momentum", **TRAINING}), k) for k in range(ROUNDS)]


def close(a: np.ndarray, b: np.ndarray) -> None:
    np.testing.assert_allclose(a, b, rtol=0, atol=1e-11)
    assert np.abs(a).max() > 1e-3


@pytest.mark.parametrize("nesterov", [False, True])
def test_quasi_global_momentum_follows_its_equations(nesterov: bool) -> None:
    found = iterates("qg-momentum", averaging=0.8, nesterov=nesterov, **TRAINING)
    W, x, m = mixing_matrix(), found[0], 0.0
    for eta in learning_rates():
        g = decayed_gradient(x)
        new = W @ (x - eta * ((1 + BETA) * g + BETA**2 * m if nesterov else g + BETA * m))
        x, m = new, 0.8 * m + 0.2 * (x - new) / eta
    close(found[-1], x)


def test_quasi_global_momentum_without_momentum_is_atc() -> None:
    close(iterates("qg-momentum", momentum=0.0, step_size=0.1), iterates("atc", step_size=0.1))


def test_quasi_global_momentum_without_averaging_is_sgd_with_momentum_on_the_complete_graph() -> None:
    found = iterates("qg-momentum", nx.complete_graph(10), averaging=0.0, **TRAINING)
    close(found, iterates("all-reduce", optimizer="sgd", **TRAINING))


def test_momentum_tracking_follows_its_equations() -> None:
    found = iterates("momentum-tracking", **TRAINING)
    W, x = mixing_matrix(), found[0]
    u = c = (decayed_gradient(x) - decayed_gradient(x).mean(axis=0)) / (1 - BETA)
    for eta in learning_rates():
        u = BETA * u + decayed_gradient(x)
        x, c = W @ x - eta * (u - c), W @ (c - u) + u
    close(found[-1], x)


def test_momentum_tracking_without_momentum_is_diging() -> None:
    found = iterates("momentum-tracking", momentum=0.0, warm_start=False, step_size=0.1)
    close(found, iterates("diging", step_size=0.1))


@pytest.mark.parametrize("warm_start", [False, True])
def test_the_mean_model_of_momentum_tracking_makes_the_steps_of_sgd_with_momentum(warm_start: bool) -> None:
    found, u = iterates("momentum-tracking", warm_start=warm_start, **TRAINING), 0.0
    for x, new, eta in zip(found[:-1], found[1:], learning_rates(), strict=True):
        u = BETA * u + decayed_gradient(x).mean(axis=0)
        close(new.mean(axis=0) / eta, x.mean(axis=0) / eta - u)


@pytest.mark.parametrize("nesterov", [False, True])
@pytest.mark.parametrize("name", ["atc", "d2", "relay-sgd"])
def test_local_momentum_as_vogels_et_al_have_it(name: str, nesterov: bool) -> None:
    """Each agent makes one step of its own SGD with momentum. The method then combines the results."""
    estimator = estimators.build({"name": "momentum", "steps": 1, "batch": 1000, "nesterov": nesterov, **TRAINING})
    found = iterates(name, TREE if name == "relay-sgd" else GRAPH, estimator, step_size=1.0)
    W, x, m, correction, history = mixing_matrix(), found[0], 0.0, 0.0, []
    delay = np.maximum(nx.floyd_warshall_numpy(TREE, range(10)).astype(int) - 1, 0)
    for k, eta in enumerate(learning_rates()):
        g = decayed_gradient(x)
        m = BETA * m + g
        history.append(y := x - eta * (g + BETA * m if nesterov else m))
        if name == "relay-sgd":  # the mean of all models that have arrived, each as old as its path is long
            x = np.array([np.mean([history[k - t][j] for j, t in enumerate(row) if t <= k], axis=0) for row in delay])
        else:
            x = W @ (y + correction)
            correction = x - y if name == "d2" else 0.0
    close(found[-1], x)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"name": "qg-momentum", "averaging": 1.0}, "algorithm.averaging = 1.0: give a number from 0 to below 1"),
        ({"name": "qg-momentum", "weight_decay": -1.0}, "algorithm.weight_decay = -1.0: give a finite number"),
        ({"name": "momentum-tracking", "momentum": 1.0}, "algorithm.momentum = 1.0: give a number from 0 to below 1"),
        ({"name": "momentum-tracking", "cosine": -1}, "algorithm.cosine = -1: give a number of rounds"),
    ],
)
def test_keys_out_of_range(table: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        algorithms.build(table)


@pytest.mark.parametrize("name", ["qg-momentum", "momentum-tracking"])
def test_a_second_optimizer_is_refused(name: str) -> None:
    facts = facts_of(hood_of(GRAPH), p100())
    facts.estimator = "momentum"
    with pytest.raises(ConfigError, match='has its own optimizer, and so has estimator "momentum"'):
        algorithms.build({"name": name}).check(facts)
