"""What a run records of its time and its length, against values computed by hand."""

from types import SimpleNamespace

import numpy as np
import pytest

import decentral
from decentral.neighborhood import Neighborhood
from decentral.runner.running import attempt
from decentral.runner.running.heartbeat import Heartbeat
from decentral.storage.run_record import RunRecord

pytestmark = pytest.mark.core


def run(folder, **keys):
    table = {
        "graph": "ring:4",
        "problem": {"name": "quadratic", "d": 5},
        "algorithm": {"name": "d-psgd", "step_size": 0.01},
        "rounds": 3,
        "record": {"every": 1, "checkpoint": 1},
        "out": str(folder),
    }
    return decentral.run(decentral.parse(table | keys))


@pytest.mark.parametrize(
    ("owner", "name", "seconds", "waited"),
    [
        (attempt.TrainingLog, "after_round", [0, 1, 2, 3], 0),
        (Heartbeat, "meet", [0, 0, 1, 2], 3),
        (attempt.Attempt, "_take_row", [0, 0, 0, 0], 0),
        (attempt.Attempt, "_save", [0, 0, 0, 0], 0),
    ],
    ids=["round", "slower ranks", "evaluation", "checkpoint"],
)
def test_only_rounds_and_waits_count_as_seconds(owner, name, seconds, waited, tmp_path, monkeypatch):
    """The clock stands still, except that each call of one method takes a second."""
    calls = []
    hoods = set()
    original = getattr(owner, name)

    def slow(*arguments, **keys):
        calls.append(name)
        return original(*arguments, **keys)

    monkeypatch.setattr(attempt, "time", SimpleNamespace(perf_counter=lambda: len(calls)))
    monkeypatch.setattr(owner, name, slow)
    monkeypatch.setattr(Neighborhood, "settle", lambda hood: hoods.add(hood))
    assert list(run(tmp_path).trace["seconds"]) == seconds
    assert calls
    assert sum(hood.waited for hood in hoods) == waited


def test_finishing_an_exchange_counts_as_seconds(tmp_path, monkeypatch):
    """Each round leaves an exchange in flight, which takes a second to finish before the checkpoint."""
    clock = SimpleNamespace(now=0, arrival=0)

    def send(log, k):
        clock.arrival = clock.now + 1

    def settle(hood):
        clock.now = clock.arrival

    monkeypatch.setattr(attempt, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    monkeypatch.setattr(attempt.TrainingLog, "after_round", send)
    monkeypatch.setattr(Neighborhood, "settle", settle)
    assert list(run(tmp_path).trace["seconds"]) == [0, 0, 1, 2]


def test_the_clock_charges_each_vector_in_arbitrary_units(tmp_path):
    outcome = run(tmp_path, time={"t_g": 0, "t_c": 5, "speed": [1, 2, 1, 1]})
    assert list(outcome.trace["modelled_seconds"]) == [0, 5, 10, 15]


def test_the_gradient_norm_is_the_same_in_pieces(tmp_path, monkeypatch):
    record = {"every": 1, "metrics": ["grad_norm_sq"]}
    whole = run(tmp_path / "whole", record=record).trace["grad_norm_sq"]
    monkeypatch.setattr("decentral.metrics.objective.COLUMNS", 2)
    monkeypatch.setattr("decentral.metrics.mean_model.COLUMNS", 2)
    np.testing.assert_allclose(run(tmp_path / "pieces", record=record).trace["grad_norm_sq"], whole, rtol=1e-12)


@pytest.mark.parametrize(("rounds_run", "is_early"), [(13, True), (14, False)])
def test_the_length_of_a_run_counts_from_its_last_loss(rounds_run, is_early):
    content = {"status": "finished", "rounds": 10, "lost": [{"round": 4}], "best": {"round": 5}}
    assert RunRecord.of(content | {"rounds_run": rounds_run}).stopped_early == is_early
