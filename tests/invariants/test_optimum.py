"""With any keys that are accepted together, an exact method ends at the optimum that NumPy computes.

``DECENTRAL_OPTIMA=500`` draws more configurations.
"""

import os
import warnings

import networkx as nx
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import decentral
from tests.all_cases import covering, repetitions

pytestmark = pytest.mark.core
COUNT = int(os.environ.get("DECENTRAL_OPTIMA", repetitions(15, 30)))
DRAWS = settings(max_examples=COUNT, derandomize=True, deadline=None, database=None)
SIZES = [30, 4, 6, 12, 8]
KITE = nx.Graph([(0, 1), (0, 2), (0, 3), (0, 4), (1, 2)])
GOSSIP = "lt-admm-cc lt-admm lead cedas cold dpdc nids extra exact-diffusion diging atc-tracking beer proxskip".split()
KEYS = [
    {"graph.weights": "uniform"},
    {"graph.weights": "lazy"},
    {"graph.label": "Kite"},
    {"published": True},
    {"network.loss": 0.2},
    {"network.loss": 0.2, "network.retransmit": True},
    {"network.sleep": 0.2},
    {"algorithm.compressor": "quantize:6"},
    {"algorithm.local_steps": 3},
    {"data.weighting": "equal"},
    {"algorithm.estimator": {"name": "saga", "batch": 3}},
]
rng = np.random.default_rng(7)
AGENT = np.repeat(range(len(SIZES)), SIZES)
X = np.column_stack([np.ones(len(AGENT)), rng.uniform(-1, 1, len(AGENT))])
Y = 3.0 * AGENT + X[:, 1] + rng.normal(size=len(AGENT))
START = rng.normal(size=(len(SIZES), 2)) + 10 * np.eye(len(SIZES), 2)
REGRESSION = {
    "problem": {"name": "least-squares", "l2": 0.0},
    "data": {"X": X, "y": Y, "agent": AGENT, "intercept": False},
    "x0": 1.5,
}


def optimum(keys):
    weights = 1 / np.array(SIZES)[AGENT] if "data.weighting" in keys else np.ones(len(Y))
    return np.linalg.solve(X.T @ (weights[:, None] * X), X.T @ (weights * Y))


def some_of(keys):
    return st.lists(st.sampled_from(keys), max_size=3).map(
        lambda drawn: {k: v for one in drawn for k, v in one.items()}
    )


def models(folder, rounds, **keys):
    """The agents' models after each round, or None if the configuration is refused."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            setup = decentral.setup(
                decentral.configure(graph=KITE, out=str(folder), rounds=rounds, **keys), formulas=True
            )
        except decentral.DecentralError:
            return None
    to_original = setup.coordinates.to_original if setup.coordinates else np.copy
    return np.array([to_original(state.x) for _, state in decentral.rounds(setup, rounds)])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("optimum")


@pytest.mark.slow
@DRAWS
@given(st.sampled_from(GOSSIP), some_of(KEYS))
def test_a_gossip_method_ends_at_the_optimum(folder, method, keys):
    x = models(folder, 2500, algorithm=method, **REGRESSION, **keys)
    assert x is None or np.abs(x[-1] - optimum(keys)).max() < 1e-3


@pytest.mark.slow
@DRAWS
@given(st.sampled_from([*GOSSIP, "d-psgd", "choco-sgd"]), some_of(KEYS[:-2]))
@example("diging", {"graph.weights": "uniform"})
@example("lt-admm-cc", {"network.loss": 0.2})
def test_consensus_keeps_the_mean_of_the_starts_or_says_that_it_does_not(folder, method, keys):
    keys = keys | {
        "problem": {"name": "consensus", "d": 2},
        "x0": START,
        "rounds": 100,
        "every": 100,
        "step_size": 0.05,
    }
    try:
        outcome = decentral.run(decentral.configure(graph=KITE, out=str(folder), algorithm=method, **keys))
    except decentral.DecentralError:
        assert keys.keys() & {
            "graph.weights",
            "network.loss",
            "network.sleep",
            "algorithm.compressor",
            "algorithm.local_steps",
        }
        return
    drift = np.abs(outcome.x.mean(axis=0) - START.mean(axis=0)).max()
    is_warned = any("does not compute the average" in text for text in outcome.record["warnings"])
    assert drift > 1e-4 if is_warned else drift < 2e-3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weighting", "clients", "method"),
    covering([{}, {"data.weighting": "equal"}], [1, 3, 0], ["fedavg", "fedprox", "ef", "scaffold"]),
)
def test_sampled_clients_circle_the_optimum(folder, method, clients, weighting):
    """The two objectives have optima 2.3 apart. The mean of these rounds has a standard deviation below 0.1."""
    algorithm = {"name": method, "clients": clients, "local_steps": 1, "step_size": 0.05}
    x = models(folder, 3000, algorithm=algorithm, **REGRESSION, **weighting)
    assert np.abs(x[300:, 0].mean(axis=0) - optimum(weighting)).max() < 0.35


def test_most_keys_are_accepted(folder):
    """Otherwise the tests above would pass by refusals."""
    assert all(models(folder, 1, algorithm="lt-admm-cc", **REGRESSION, **keys) is not None for keys in KEYS)
