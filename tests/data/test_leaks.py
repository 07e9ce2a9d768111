"""A rank sends neither the row of a tiny site nor the names in a text column."""

import numpy as np
import pandas as pd
import pytest

import decentral
from decentral.errors import DecentralError
from decentral.linear_model import Ridge
from tests.support.recording import multiples_in, recording_communicator

pytestmark = pytest.mark.mpi


def train(how, X, ranks, folder, **keys):
    y = np.sin(np.arange(len(X)) + ranks.rank)
    if how == "estimator":
        return Ridge(ranks=ranks, **keys).fit(X, y)
    data = {"X": X, "y": y, "per_rank": True}
    folder = ranks.bcast(folder)
    if how == "files":
        pd.DataFrame(X).add_prefix("x").assign(label=y).to_csv(folder / f"{ranks.rank}.csv", index=False)
        data = {"path": str(folder / "{agent}.csv")}
    job = {"graph": f"complete:{ranks.size}", "problem": "least-squares", "algorithm": "nids", "step_size": 0.01}
    job["precondition"] = False
    job |= {"data": data | keys | {"scale": "standard"}, "rounds": 1, "out": str(folder / "results")}
    return decentral.run(decentral.configure(**job), ranks=ranks)


@pytest.mark.parametrize("how", ["files", "arrays"])
def test_a_site_with_too_few_rows_is_refused_before_it_sends_its_mean(how, tmp_path):
    sent = []
    ranks = recording_communicator(sent)
    X = np.random.default_rng(ranks.rank).normal(size=(3, 4))
    for rows in (1, 2):
        with pytest.raises(DecentralError, match=f"has {rows} rows? for training, and data.fewest_rows = 3"):
            train(how, X[: rows if ranks.rank == 1 else 3], ranks, tmp_path)
    assert not multiples_in(sent, X)
    train(how, X, ranks, tmp_path)
    train(how, X[:1], ranks, tmp_path, fewest_rows=1)
    assert multiples_in(sent, X) == {0}


@pytest.mark.parametrize("how", ["files", "frames", "estimator"])
@pytest.mark.parametrize("patients", [11, 50])
def test_names_are_refused_before_they_are_sent(how, patients, tmp_path):
    sent = []
    ranks = recording_communicator(sent)
    names = [f"Patient {ranks.rank}-{visit // 3}" for visit in range(3 * patients)]
    frame = pd.DataFrame({"name": names, "age": np.cos(np.arange(len(names)))})
    with pytest.raises((DecentralError, ValueError), match="as names and identifiers do"):
        train(how, frame, ranks, tmp_path)
    assert not any(b"Patient" in message for message in sent)
    if how == "frames" and patients == 11:
        train(how, frame.astype({"name": "category"}), ranks, tmp_path)
        assert any(b"Patient" in message for message in sent)
