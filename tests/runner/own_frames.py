"""A user's script for three ranks, each with a frame. test_own_samples.py starts it; pandas and NumPy are the oracle."""

import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from mpi4py import MPI

import decentral
from decentral.errors import DataError

world = MPI.COMM_WORLD
RIDGE = {"graph": "complete:3", "algorithm": "nids", "problem": "least-squares", "l2": 0.5, "rounds": 150}
POOLED = {"per_rank": True, "weighting": "samples"}
warnings.simplefilter("ignore")


def share(rank):
    rng = np.random.default_rng(rank)
    rows = 24 + 6 * rank
    frame = pd.DataFrame(
        {
            "label": rng.normal(size=rows),
            "bed": np.arange(rows) % 3,
            "group": pd.array(rng.choice(["a", "b", "c"][rank % 2 :], rows), "string"),
            7: pd.array(rng.integers(0, 3, rows), "Int64"),
            "zip": rng.choice(["01", "1", "2"], rows),
            "stage": pd.Categorical(rng.choice([[1, 2], [2.0, 3.0], [1, 3]][rank], rows)),
            "smoker": rng.random(rows) < 0.5,
            "insured": pd.array(rng.random(rows) < 0.5, "boolean"),
        }
    )
    frame.index = rng.permutation(rows) + 100
    return frame, rng.normal(size=rows)


def shares():
    frames, labels = zip(*map(share, range(3)), strict=True)
    return list(frames), list(labels)


def check(data, frames, labels, encoded):
    """Compare the predictions with the ridge regression on the pooled rows, whose features are `encoded`."""
    outcome = decentral.run(RIDGE | {"data": data | POOLED | {"intercept": False}})
    X, y = encoded.to_numpy(float), np.concatenate(labels)
    solution = np.linalg.solve(X.T @ X / len(X) + 0.5 * np.eye(X.shape[1]), X.T @ y / len(X))
    np.testing.assert_allclose(decentral.predict(outcome, pd.concat(frames)), X @ solution, atol=1e-6)
    assert len(decentral.coefficients(outcome).names) == X.shape[1]
    return outcome


def rotated(frame):
    return frame.iloc[:, np.roll(np.arange(frame.shape[1]), world.rank)]


def types_decide():
    frames, labels = shares()
    encoded = pd.get_dummies(pd.concat(frames).astype({"stage": int}), columns=["group", "zip", "stage"])
    own, y = rotated(frames[world.rank]), pd.Series(labels[world.rank])
    check({"X": own, "y": y}, frames, labels, encoded)
    labeled = own.assign(cost=y.to_numpy(), note=b"\xff")
    data = {"X": labeled, "label": "cost", "drop": ["note", "bed"], "categorical": [7]}
    check(data, frames, labels, pd.get_dummies(encoded.drop(columns="bed"), columns=[7]))


def numbered_columns_are_matched():
    frames, labels = shares()
    frames = [frame[["label", "bed", 7]].set_axis([0, 1, 2], axis=1) for frame in frames]
    check({"X": rotated(frames[world.rank]), "y": labels[world.rank]}, frames, labels, pd.concat(frames))


def only_one_rank_has_gaps():
    frames, labels = shares()
    frames = [frame[["label", 7, "insured"]].copy() for frame in frames]
    frames[1]["label"] = np.nan
    frames[1].iloc[0, 2] = pd.NA
    pooled = pd.concat(frames)
    encoded = pd.get_dummies(pooled.fillna({"label": pooled["label"].mean()}), columns=["insured"], dummy_na=True)
    check({"X": frames[world.rank], "y": labels[world.rank], "missing": "fill"}, frames, labels, encoded)
    data = {"X": frames[world.rank], "y": labels[world.rank], "missing": "drop", "drop": ["label"]}
    frames[1], labels[1] = frames[1].iloc[1:], labels[1][1:]
    check(data, frames, labels, pd.concat(frames).drop(columns="label"))


def classes_keep_their_type():
    frame, y = share(world.rank)
    for labels, classes in ((y > 0, [0, 1]), (np.where(y > 0, "1", "2"), ["1", "2"])):
        data = {"X": frame, "y": labels} | POOLED
        keys = {"data": data, "problem": "logistic", "rounds": 1, "step_size": 0.1, "precondition": False}
        outcome = decentral.run(RIDGE | keys)
        assert decentral.coefficients(outcome).classes == classes


def no_row_is_stored():
    value = share(world.rank)[0]["label"].iloc[3]
    for path in Path("results").rglob("*"):
        if path.is_file():
            assert str(value).encode() not in path.read_bytes() and value.tobytes() not in path.read_bytes()
    world.Barrier()


def all_ranks_get_the_error():
    frame, y = share(world.rank)
    on_rank_1 = {
        'agent 1, row 0, column "label": it is empty': {"X": frame.assign(label=np.nan)},
        "is a date": {"X": frame.assign(label=pd.Timestamp("2020-01-01"))},
        'agent 1 lacks "zip"': {"X": frame.drop(columns="zip")},
        '"zip" has numbers': {"X": frame.assign(zip=1)},
        "y has shape": {"y": y[1:]},
        "y is nested": {"y": [[0], [0, 1]]},
        "at least one row": {"X": frame[:0], "y": y[:0]},
        "no labels": {"y": None},
    }
    for message, bad in on_rank_1.items():
        data = {"X": frame, "y": y} | POOLED | [{}, bad, {}][world.rank]
        with pytest.raises(DataError, match=message) as raised:
            decentral.run(RIDGE | {"data": data})
        assert len(set(world.allgather(str(raised.value)))) == 1


types_decide()
numbered_columns_are_matched()
only_one_rank_has_gaps()
classes_keep_their_type()
no_row_is_stored()
all_ranks_get_the_error()
