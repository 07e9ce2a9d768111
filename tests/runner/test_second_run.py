"""A run does not depend on the one that its process has made before, with which it may share data, F* and searches."""

import numpy as np
import pytest

import decentral
from decentral.preparation import cache, prepare
from tests.runner.histories import EDITS, edited

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(60, 3))
Y = X @ [1, 2, 0] + RANDOM.normal(size=60)
JOB = {
    "problem": {"name": "least-squares"}, "graph": {"topology": "star", "agents": 3}, "algorithm": {"name": "nids"},
    "data": {"X": X, "y": Y}, "rounds": 3,
}  # fmt: skip
OF_THE_SETUP = ("seed", "dtype", "x0", "published", "faults", "graph.topology", "graph.agents", "graph.weights")
CHANGES = [
    {"data.sample_weight": np.linspace(0.1, 16, 60)},
    {"data.y": -Y},
    {"data.weighting": "equal", "data.split": "sorted"},
    {"data.objective": "benchmark"},
    {"data.intercept": False},
    {"data.test": 0.2},
    {"problem.l2": 0.5},
    {"algorithm.step_size": 0.1},
    {"faults": [{"round": 0, "agents": [2]}]},
    *EDITS["problem"],
    *(EDITS[key][0] for key in OF_THE_SETUP),
]


@pytest.fixture(autouse=True)
def in_new_process(tmp_path, monkeypatch, short_search):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cache, "_last", cache.Cache())


def result(table):
    outcome = decentral.run(table, force=True, try_remedies=False)
    return outcome.x.tobytes(), outcome.trace["gap"].tolist(), outcome.record["parameters"]


@pytest.mark.parametrize("change", CHANGES, ids=lambda change: ",".join(change))
def test_a_second_run_equals_a_fresh_one(change):
    changed = edited(JOB, change)
    first = result(JOB)
    second = result(changed)
    cache._last = cache.Cache()
    assert result(changed) == second
    assert result(JOB) == first


def test_other_graphs_and_methods_share_the_optimum_of_the_same_rows(monkeypatch):
    calls = []
    f_star = prepare._f_star
    monkeypatch.setattr(prepare, "_f_star", lambda *arguments: calls.append(1) or f_star(*arguments))
    job = edited(JOB, {"data.split": "sorted", "problem.name": "logistic", "data.y": Y > 0})
    for change in ({}, {"algorithm.name": "extra", "rounds": 4}, {"graph.topology": "path"}):
        result(edited(job, change))
    assert len(calls) == 1
