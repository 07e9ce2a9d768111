"""A user's script for three ranks, each with samples of its own. test_own_samples.py starts it; NumPy is the oracle."""

from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI
from scipy.sparse import csr_array

import decentral
from decentral.errors import DecentralError

world = MPI.COMM_WORLD
RIDGE = {"graph": "path:3", "algorithm": "nids", "problem": "least-squares", "l2": 0.5, "step_size": 0.3, "rounds": 6}
RIDGE["precondition"] = False


def shares(seed):
    rng = np.random.default_rng(seed)
    samples = [rng.normal(size=(rows, 4)) for rows in rng.integers(12, 40, 3)]
    return [(X, X[:, rank] + rng.normal(size=len(X))) for rank, X in enumerate(samples)]


def own(seed=0, **keys):
    X, y = shares(seed)[world.rank]
    return {"X": X, "y": y, "per_rank": True} | keys


def random_keys_give_the_ridge_solution(seed):
    rng = np.random.default_rng(seed)
    data = own(seed, weighting=str(rng.choice(["equal", "samples"])), intercept=bool(rng.integers(2)) and "penalized")
    if seed % 2:
        data["X"] = csr_array(data["X"])
    keys = {"rounds": 200, "every": 50, "transport.placement": rng.permutation(3).tolist()}
    keys["record.final"] = str(rng.choice(["agents", "mean"]))
    outcome = decentral.run(RIDGE | keys | {"data": data})
    X, y = map(np.concatenate, zip(*shares(seed), strict=True))
    if data["intercept"]:
        X = np.column_stack([X, np.ones(len(X))])
    weights = np.concatenate([np.full(len(part), 1 / 3 / len(part)) for part, _ in shares(seed)])
    if data["weighting"] == "samples":
        weights[:] = 1 / len(X)
    solution = np.linalg.solve((weights * X.T) @ X + 0.5 * np.eye(X.shape[1]), (weights * X.T) @ y)
    np.testing.assert_allclose(outcome.own_x, solution, atol=1e-9)


def each_rank_gets_its_row_and_changes_are_seen():
    data = own()
    experiment = decentral.configure(**RIDGE, data=data, placement=[2, 0, 1])
    for again in (False, True):
        outcome = decentral.run(experiment)
        assert outcome.again == again
        np.testing.assert_array_equal(outcome.own_x, world.bcast(outcome.x)[[2, 0, 1].index(world.rank)])
    if world.rank == 2:
        data["X"][-1, -1] += 1
    changed = decentral.run(experiment)
    assert not changed.again and changed.folder != outcome.folder


def a_longer_run_continues():
    decentral.run(RIDGE | {"data": own(7)})
    longer = RIDGE | {"data": own(7), "rounds": 12}
    continued = decentral.run(longer, resume=True)
    np.testing.assert_array_equal(continued.own_x, decentral.run(longer | {"out": "fresh"}).own_x)


def shares_may_lack_classes():
    data = own()
    data["X"][:, world.rank] += 20
    data["y"] = ["abc"[world.rank]] * len(data["X"])
    outcome = decentral.run(RIDGE | {"data": data, "problem": "softmax", "step_size": 0.002, "rounds": 30})
    assert list(decentral.predict(outcome, 20 * np.eye(3, 4))) == ["a", "b", "c"]


def no_sample_is_stored():
    value = own()["X"][0, 3].tobytes()
    assert not any(value in path.read_bytes() for path in Path("results").rglob("*") if path.is_file())
    world.Barrier()


def all_ranks_get_the_error():
    X = own()["X"]
    on_rank_1 = {
        "rank 1: .* must be finite": own(X=X * np.nan),
        "agent 1": own(X=X[:, :3]),
        "rank 1: .* non-empty": own(X=X[:0], y=[]),
        "only some ranks": own(per_rank=False),
        "data.scale": own(scale="unit"),
    }
    for message, bad in on_rank_1.items():
        with pytest.raises(DecentralError, match=message):
            decentral.run(RIDGE | {"data": [own(), bad, own()][world.rank]})
    with pytest.raises(DecentralError, match="one rank for each agent"):
        decentral.run(RIDGE | {"data": own(), "graph": "ring:6"})


def differing_inputs_are_refused():
    common = shares(0)[0]
    decentral.run(RIDGE | {"data": common, "x0": np.ones(5)})
    decentral.run(RIDGE | {"data": own(), "x0": np.array(world.allgather(np.full(5, world.rank)))})
    with pytest.raises(DecentralError, match="per_rank"):
        decentral.run(RIDGE | {"data": shares(0)[world.rank]})
    for data in (common, own()):
        with pytest.raises(DecentralError, match="x0 differs on rank 2,"):
            decentral.run(RIDGE | {"data": data, "x0": np.full(5, world.rank // 2)})
    decentral.run(RIDGE | {"data": "common.py:load"})


for case in range(6):
    random_keys_give_the_ridge_solution(case)
each_rank_gets_its_row_and_changes_are_seen()
a_longer_run_continues()
shares_may_lack_classes()
no_sample_is_stored()
all_ranks_get_the_error()
differing_inputs_are_refused()
