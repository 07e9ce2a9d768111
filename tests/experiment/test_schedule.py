"""[schedule]: its values, and that every method follows it without leaving the optimum."""

import math
from dataclasses import replace

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from tests.experiment.regression import FUNCTIONS, X, Y, configured, iterates, run

FOLLOWING = [name for name in algorithms.NAMES if name != "sppm-as"]
EXACT = [{"name": name} for name in FOLLOWING if algorithms.build({"name": name}).floor is None]
EXACT += [{"name": "lt-admm-cc", "form": form, "compressor": "quantize:6"} for form in "ABCDE"]
EXACT += [{"name": name, "local_steps": 3, "momentum": 0.4, "compressor": "quantize:6"} for name in ("lead", "cedas")]


@pytest.mark.core
@pytest.mark.parametrize(
    ("schedule", "steps"),
    [
        ({"a": 0.5, "b": 10}, [0.5 / (10 + k) for k in range(5)]),
        ({"a": 0.2, "b": 3, "exponent": 0.5}, [0.2 / math.sqrt(3 + k) for k in range(5)]),
        ({"milestones": [1, 3], "factor": 0.5}, [0.1, 0.05, 0.05, 0.025, 0.025]),
        ({"warm_up": 2, "cosine": 3, "final": 0.2}, [0.05, 0.08, 0.04, 0.02, 0.02]),
    ],
)
def test_one_agent_is_gradient_descent_with_these_steps(tmp_path, schedule, steps):
    step_size = "auto" if "a" in schedule else 0.1
    keys = {"graph": "ring:1", "data": (X, Y), "rounds": 5, "schedule": schedule, "step_size": step_size}
    found = iterates(tmp_path, "diging", **keys)[:, 0]
    for x, after, step in zip(found, found[1:], steps, strict=False):
        np.testing.assert_allclose(after, x - step * X.T @ (X @ x - Y) / len(Y))


@pytest.mark.parametrize("method", EXACT, ids=lambda table: " ".join(map(str, table.values())))
def test_a_change_at_the_optimum_moves_no_exact_method(tmp_path, method):
    keys = {"graph": "tree:6"} if method["name"] == "relay-sgd" else {}
    x = iterates(tmp_path, method, rounds=1010, schedule={"milestones": [1000]}, **keys)
    assert np.abs(x[1000:] - np.linalg.lstsq(X, Y, rcond=None)[0]).max() < 1e-7


def test_nor_on_lossy_links(tmp_path):
    keys = {"network": {"loss": 0.2, "sleep": 0.1}, "compressor": "quantize:6", "schedule": {"milestones": [1000]}}
    x = iterates(tmp_path, "lt-admm-cc", rounds=1010, **keys)
    assert np.abs(x[1000:] - np.linalg.lstsq(X, Y, rcond=None)[0]).max() < 1e-7


@pytest.mark.parametrize("name", FOLLOWING)
def test_every_method_changes_its_step_at_a_milestone(tmp_path, name):
    keys = {"graph": "tree:6", "problem": "softmax", "data": {"name": "iris", "public": 0.1}, "l2": 0.1, "rounds": 4}
    constant = iterates(tmp_path, name, **keys)
    dropping = iterates(tmp_path, name, schedule={"milestones": [2]}, **keys)
    assert [np.array_equal(*pair) for pair in zip(constant, dropping, strict=True)] == [True] * 3 + [False] * 2


def test_cedas_with_a_schedule_is_marked_as_a_variant(tmp_path):
    keys = {"published": True, "rounds": 2}
    assert run(tmp_path, "cedas", schedule={"b": 10}, **keys).record["variant"] == "rescaled dual"
    assert run(tmp_path, "cedas", decay=0.1, **keys).record["variant"] == ""


@pytest.mark.core
def test_a_method_that_cannot_follow_refuses(tmp_path):
    with pytest.raises(ConfigError, match=r"SPPM-AS cannot follow \[schedule\]"):
        run(tmp_path, "sppm-as", schedule={"b": 10})

    class Own(algorithms.load("nids")):
        proximal = 0.01  # a coefficient of its own, as in FedProx

        def round(self, s, k, hood, oracle):
            return s

    for keys, message in ({"schedule": {"b": 10}}, "step_units"), ({"l1": 0.1}, "needs proximal steps"):
        with pytest.raises(ConfigError, match=message):
            next(decentral.rounds(replace(decentral.setup(configured(tmp_path, **keys)), method=Own())))


@pytest.mark.parametrize(
    "schedule",
    [
        {"a": 5},
        {"b": math.nan},
        {"milestones": [0]},
        {"factor": 0.5},
        {"a": 1, "b": 9},
        {"exponent": 0.5},
        {"exponent": -0.5, "b": 1},
    ],
)
def test_wrong_schedules_are_refused(tmp_path, schedule):
    with pytest.raises(ConfigError, match=f"schedule.{next(iter(schedule))} = "):
        run(tmp_path, schedule=schedule, step_size=0.1)


@pytest.mark.mpi
@pytest.mark.parametrize("method", ["nids", {"name": "lt-admm-cc", "form": "A", "compressor": "quantize:6"}], ids=str)
def test_ranks_and_a_resume_keep_the_bits(tmp_path, method):
    """With a random start, a schedule, a nonsmooth term and a user's metric at once."""
    ranks = Ranks.start()
    metrics = ["distance_sq", "gap", f"{FUNCTIONS}:last_agent"]
    keys = {"schedule": {"b": 5, "milestones": [7]}, "l1": 0.1, "box": [-1, 1], "metrics": metrics}
    alone = decentral.run(configured(tmp_path / "alone", method, rounds=15, **keys), ranks=Ranks())
    shared = ranks.all_gather(str(tmp_path))[0]
    run(shared, method, rounds=7, **keys)
    resumed = decentral.run(configured(shared, method, rounds=15, **keys), resume=True)
    if ranks.rank == 0:
        assert np.array_equal(resumed.x, alone.x)
        for name in "distance_sq", "gap", "last_agent":
            np.testing.assert_allclose(resumed.trace[name], alone.trace[name], rtol=1e-9)
