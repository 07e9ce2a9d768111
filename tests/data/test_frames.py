"""The keys of a pandas frame mean the same with and without data.per_rank."""

import numpy as np
import pandas as pd
import pytest

import decentral
from decentral.data.rank_samples import RankSamples
from decentral.errors import DataError

pytestmark = pytest.mark.core

FRAME = pd.DataFrame({"label": [0.5, np.nan, 2.5, 3.0], "group": [1, 0, 1, 1], 3: ["01", "2", None, "2"]})
FRAME.index = [9, 4, 4, 0]
Y = pd.Series([0.5, 1.5, 2.5, 3.5])


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def dataset(data):
    experiment = decentral.configure(
        data=data, graph="complete:1", algorithm="nids", problem="least-squares", intercept=False
    )
    return decentral.setup(experiment, optimum=False).data.dataset


@pytest.mark.parametrize("per_rank", [False, True])
@pytest.mark.parametrize(
    ("keys", "columns", "X"),
    [
        (
            {"missing": "drop", "categorical": 3},
            ["label", "group", "column 3=01", "column 3=2"],
            [[0.5, 1, 1, 0], [3, 1, 0, 1]],
        ),
        ({"missing": "fill", "drop": [3]}, ["label", "group"], [[0.5, 1], [2, 0], [2.5, 1], [3, 1]]),
        ({"drop": ["label", 3]}, ["group"], [[1], [0], [1], [1]]),
        ({"drop": ["label", 3], "categorical": "group"}, ["group=0", "group=1"], [[0, 1], [1, 0], [0, 1], [0, 1]]),
    ],
)
def test_keys_apply_beside_y(per_rank, keys, columns, X):
    frame = FRAME.copy()
    found = dataset({"X": frame, "y": Y, "per_rank": per_rank, **keys})
    assert list(found.columns) == columns and found.X.tolist() == X
    assert found.y[[0, -1]].tolist() == [0.5, 3.5] and frame.equals(FRAME)


@pytest.mark.parametrize("per_rank", [False, True])
def test_numbers_that_a_marker_has_made_text_stay_numbers(per_rank):
    data = {"X": pd.DataFrame({"bmi": ["20", "?", "22", "27"]}), "y": Y, "missing": "fill", "per_rank": per_rank}
    assert dataset(data).X.ravel().tolist() == [20, 23, 22, 27]


def test_text_labels_with_a_gap_stay_text():
    data = {"X": FRAME[["group"]], "y": pd.Series(["1", np.nan, "2", "1"]), "missing": "drop"}
    assert dataset(data | {"per_rank": True}).classes == ("1", "2")


@pytest.mark.parametrize("per_rank", [False, True])
def test_text_with_many_numbers_is_not_one_hot_encoded(per_rank):
    data = {"X": pd.DataFrame({"age": np.arange(30) + 0.5}).astype(str), "y": np.arange(30) / 7}
    with pytest.raises(DataError, match="give the column a numeric type"):
        dataset(data | {"per_rank": per_rank})


def test_plain_numbers_stay_arrays():
    frame = pd.DataFrame({"a": [0.5, 1.5], "b": [True, False], "c": pd.array([1, 2], "Int64")})
    released = "b8a033d02ec21bc5cc25af009359bdedbe76385177b525c1ebaa20be0562f4ac"
    assert RankSamples(frame, [0, 1]).digest({}, "0") == released
    labeled = RankSamples(frame.assign(y=[0, 1], name="x"))
    assert labeled.digest({"label": "y", "drop": ["name"], "missing": "drop"}, "0") == released


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"label": "group"}, "both y and label"),
        ({"missing": "mean"}, 'give "drop"'),
        ({"drop": ["groups"], "missing": "drop"}, 'no site has a column "groups"'),
        ({"X": np.eye(4), "drop": [0]}, "data.drop is for a pandas frame"),
    ],
)
def test_refusals(keys, message):
    with pytest.raises(DataError, match=message):
        dataset({"X": FRAME, "y": Y, "per_rank": True} | keys)
