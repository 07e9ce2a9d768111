"""If the user has named no edge update, one restart of an unstable run tries the plain one."""

from contextlib import suppress

import pytest

import decentral
from decentral.autotune.candidate import Candidate
from decentral.runner.running import attempt
from tests.compat.stored_examples import Stopped

ALGORITHM = {"name": "lt-admm-cc", "compressor": "top-k:5", "estimator": "saga", "step_size": 0.15}
KEYS = {
    "seed": 1,
    "graph": "ring:6",
    "data": {"name": "synthetic", "features": 20, "samples": 40},
    "l2": 0.05,
    "rounds": 3000,
    "target": {"grad_norm_sq_worst": 1e-8},
    "record": {"every": 20, "checkpoint": 100},
}
EXPLODING = {"name": "lt-admm-cc", "compressor": "quantize:8", "step_size": 50.0, "dual_step": 0.05}
SMALL = {"graph": "ring:4", "problem": "quadratic", "rounds": 100}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(keys, algorithm, **options):
    return decentral.run(decentral.configure(**keys, algorithm=algorithm), try_remedies=False, **options)


def updates(outcome):
    return [entry["parameters"]["edge_update"] for entry in outcome.record["attempts"]]


class StopInRestart(decentral.runner.Silent):
    def __init__(self):
        self.last = self.restarts = 0

    def progress(self, k, row):
        self.restarts += k < self.last
        self.last = k
        if self.restarts and k > 250:
            raise Stopped


def test_a_given_step_size_converges_as_with_the_named_plain_update_also_after_a_resume(monkeypatch):
    monkeypatch.setattr(attempt, "HEARTBEAT", 0)
    with suppress(Stopped):
        run(KEYS, ALGORITHM, watch=StopInRestart())
    outcome = run(KEYS, ALGORITHM, resume=True)
    named = run(KEYS, ALGORITHM | {"edge_update": "plain"})
    assert updates(outcome) == ["slow-dual", "plain"]
    assert (outcome.status, outcome.rounds) == ("target", named.rounds)
    assert outcome.x.tolist() == named.x.tolist()
    assert any('edge_update = "plain" in place of "slow-dual"' in text for text in outcome.record["warnings"])


@pytest.mark.core
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, ["zero-sum", "plain"]),
        ({"edge_update": "zero-sum"}, ["zero-sum"]),
        ({"compressor": "identity"}, ["zero-sum"]),
        ({"compressor": "top-k:3"}, ["plain"]),
    ],
)
def test_given_step_sizes_restart_once_and_only_if_that_changes_the_update(keys, expected):
    outcome = run(SMALL, EXPLODING | {"reference_step": 1.0, "relaxation": 0.5} | keys)
    assert (outcome.status, updates(outcome)) == ("diverged", expected)


@pytest.mark.core
def test_an_automatic_step_size_shrinks_before_the_update_changes(monkeypatch):
    too_large = Candidate({"step_size": 500.0})
    monkeypatch.setattr("decentral.autotune.searches.Searches.first", lambda self: too_large)
    monkeypatch.setattr("decentral.algorithms.lt_admm_cc_values.tune", lambda *arguments: {"step_size": 50.0})
    outcome = run(SMALL, EXPLODING | {"step_size": "auto"})
    assert updates(outcome) == ["zero-sum"] * 4 + ["plain"]
