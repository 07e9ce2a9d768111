"""A run on a wide table goes on beyond its target until its coefficients are right."""

from contextlib import suppress

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

import decentral
from decentral.report.reading.runs import Run
from decentral.report.reading.targets import spent
from tests.compat.stored_examples import StopAfter, Stopped
from tests.support.released_runs import FirstRound

RNG = np.random.default_rng(0)
X = np.tile(RNG.normal(size=(9, 40)) * 10 ** RNG.uniform(-0.7, 0.7, 40), (2, 1))
Y = np.tile(np.arange(9) % 2, 2)
RIGHT = LogisticRegression(solver="newton-cholesky", tol=1e-13).fit(X, Y).coef_
TARGET = {"grad_norm_sq_worst": 1e-5}
KEYS = {"data": (X, Y), "graph": "ring:3", "algorithm": "nids", "rounds": "auto", "target": TARGET}
AS_BENCHMARK = {"objective": "benchmark", "intercept": "free", "l2": 1 / len(Y), "precondition": True}
LENGTHS = [{}, {"rounds": 20_000, "every": 5}]

pytestmark = pytest.mark.usefixtures("no_search")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("decentral.runner.running.attempt.HEARTBEAT", 0)


def error_of(outcome):
    return np.linalg.norm(decentral.coefficients(outcome).coef - RIGHT) / np.linalg.norm(RIGHT)


def costs(outcome):
    found = spent(Run.read(outcome.folder), TARGET)
    return {name: found[name] for name in found if name != "seconds"}


@pytest.mark.parametrize("length", LENGTHS, ids=["auto", "fixed"])
def test_the_run_goes_on_and_keeps_its_costs_to_the_target(length):
    outcome = decentral.run(KEYS | length)
    stopped = decentral.run(KEYS | length | AS_BENCHMARK)
    assert outcome.status == stopped.status == "target"
    assert error_of(outcome) < 1e-3 and not outcome.record["warnings"]
    assert error_of(stopped) > 1e-2 and "40 columns and only 18 rows" in stopped.record["warnings"][0]
    assert costs(outcome) == costs(stopped) and costs(outcome)["rounds"] == stopped.rounds < outcome.rounds


@pytest.mark.parametrize("length", LENGTHS, ids=["auto", "fixed"])
def test_a_run_that_is_stopped_beyond_its_target_ends_alike(length):
    straight = decentral.run(KEYS | length | {"out": "straight"})
    first = costs(straight)["rounds"]
    keys = KEYS | length | {"checkpoint": first + 3}
    with suppress(Stopped):
        decentral.run(keys, watch=StopAfter(first + 4))
    watch = FirstRound()
    resumed = decentral.run(keys, resume=True, watch=watch)
    assert watch.first == first + 3 and resumed.rounds == straight.rounds and costs(resumed) == costs(straight)
    np.testing.assert_array_equal(resumed.x, straight.x)


def test_a_run_without_the_rounds_for_that_says_so_and_can_be_extended():
    straight = decentral.run(KEYS | {"out": "straight"})
    limit = costs(straight)["rounds"] + 5
    short = decentral.run(KEYS | {"max_rounds": limit})
    assert (short.status, short.record["cause"]) == ("finished", "inaccurate") and "allow more rounds" in short.advice
    assert costs(short) == costs(straight)
    watch = FirstRound()
    longer = decentral.run(KEYS | {"max_rounds": 10**6}, resume=True, watch=watch)
    assert watch.first == limit and longer.status == "target" and costs(longer) == costs(straight)
    assert error_of(longer) < 1e-3


def test_a_target_that_is_not_the_optimum_ends_the_run():
    outcome = decentral.run(KEYS | {"rounds": 2000, "target": {"loss": 0.1}})
    assert outcome.status == "target" and error_of(outcome) > 1e-2


@pytest.mark.mpi
def test_ranks_end_in_the_same_round(tmp_path):
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    keys = KEYS | {"graph": f"path:{world.size}", "out": str(world.bcast(tmp_path))}
    outcome = decentral.run(keys)
    assert outcome.status == "target" and len(set(world.allgather(outcome.rounds))) == 1
    if world.rank == 0:
        assert error_of(outcome) < 1e-3
