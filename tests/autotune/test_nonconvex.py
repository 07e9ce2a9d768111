"""step_size = "auto" for neural networks."""

from dataclasses import replace

import numpy as np
import pytest

import decentral
from decentral.autotune import learning_rate
from decentral.autotune.resolve import resolve
from decentral.autotune.restarts import Searches
from decentral.neighborhood.ranks import Ranks
from tests.all_cases import long

pytest.importorskip("torch", reason="PyTorch is not installed")


def deep_network(**algorithm):
    """Its loss stays near log 10 for the first rounds."""
    return decentral.parse(
        {
            "rounds": 60,
            "dtype": "float32",
            "graph": "path:3",
            "problem": {"name": "torch", "model": "mlp", "params": {"hidden": [32, 32, 32]}},
            "data": {"name": "digits", "rows": 600},
            "algorithm": {"name": "lt-admm-cc", **algorithm},
        }
    )


@pytest.mark.parametrize("algorithm", [{}, long({"estimator": {"name": "sgd", "batch": 16}})], ids=["defaults", "sgd"])
def test_lt_admm_cc_leaves_the_plateau(algorithm):
    setup = decentral.setup(deep_network(**algorithm))
    *_, (_, state) = decentral.rounds(setup)
    error = setup.problem.error_rate(state.x.mean(axis=0, keepdims=True))[0] / setup.problem.n
    assert error < 0.15


@pytest.mark.core
def test_a_rate_that_diverges_late_is_rejected(monkeypatch):
    def late_loss(trial, count):
        step = trial.method.step_size
        return np.inf if count > 10 and step > 0.3 else 1 / step

    monkeypatch.setattr(learning_rate, "_late_loss", late_loss)
    assert decentral.setup(deep_network()).method.step_size == pytest.approx(0.15)


def test_trials_begin_at_the_start_of_the_run(monkeypatch):
    starts = []

    def late_loss(trial, count):
        starts.append(trial.start)
        return 1.0

    monkeypatch.setattr(learning_rate, "_late_loss", late_loss)
    given = decentral.setup(deep_network(step_size=0.1))
    unequal = given.start + np.arange(3, dtype="float32")[:, None]
    experiment = deep_network()
    unresolved = replace(given, method=experiment.method()[0], start=unequal, facts=None)
    resolve(Searches(experiment, unresolved, given.facts, Ranks(), {}), None, formulas=False, restart=0)
    assert starts
    assert all(np.array_equal(start, unequal) for start in starts)
