"""Masked and missing entries are refused, wherever arrays enter a run."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.data import load
from decentral.errors import ConfigError, DataError

pd = pytest.importorskip("pandas")
X = np.random.default_rng(0).normal(size=(12, 3))
Y = X @ [1.0, 2.0, 3.0]
AGENT = np.arange(12) % 3
NAMES = ["a", "b"] * 6
KEYS = {"problem": "least-squares", "algorithm": "nids", "step_size": 0.1, "graph": "ring:3", "rounds": 1}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def masked(array, *places):
    array = np.ma.array(array, copy=True)
    for place in places:
        array[place] = np.ma.masked
    return array


def with_gap(values, dtype):
    return pd.Series([*values[:4], None, *values[5:]], dtype=dtype)


class Variable:
    """Like a variable of a netCDF file."""

    def __array__(self, dtype=None, copy=None):
        return masked(Y, 4)


TWO_IN_X = r"X has 2 masked or missing entries, the first at \[4, 2\]"
ONE_IN_Y = r"y has 1 masked or missing entry, at \[4\]"
CASES = {
    "features": ((masked(X, (4, 2), (7, 0)), Y), TWO_IN_X),
    "rows": ((list(masked(X, (4, 2), (7, 0))), Y), TWO_IN_X),
    "cells": (([list(row) for row in masked(X, (4, 2), (7, 0))], Y), TWO_IN_X),
    "labels": ((X, masked(Y, 4)), ONE_IN_Y),
    "listed labels": ((X, list(masked(Y, 4))), ONE_IN_Y),
    "text labels": ((X, masked(NAMES, 4)), ONE_IN_Y),
    "objects": ((X, masked(Y.astype(object), 4)), ONE_IN_Y),
    "variable": ((X, Variable()), ONE_IN_Y),
    "agents": ((X, Y, masked(AGENT, 4)), r"agent has 1 .* at \[4\]"),
    "groups": ({"X": X, "y": Y, "group": masked(AGENT, 4)}, r"group has 1 .* at \[4\]"),
    "per agent": (([X[:5], masked(X[5:], (1, 2))], [Y[:5], Y[5:]]), r"X has 1 .* at \[1, 1, 2\]"),
    "beside text": ((pd.DataFrame({"kind": NAMES}), masked(Y, 4)), ONE_IN_Y),
    "per rank": ({"X": X, "y": masked(Y, 4), "per_rank": True}, ONE_IN_Y),
    "NA label": ((X, with_gap(Y > 0, "boolean")), ONE_IN_Y),
    "NA text": ((X, with_gap(NAMES, "string")), ONE_IN_Y),
    "no category": ((X, with_gap(NAMES, "category")), ONE_IN_Y),
    "NaN among text": ((X, with_gap(NAMES, "category").to_numpy()), ONE_IN_Y),
    "NA agent": ((X, Y, with_gap(["0", "1", "2"] * 4, "string")), r"agent has 1 .* at \[4\]"),
}


@pytest.mark.parametrize("case", CASES)
def test_samples_are_refused_with_the_count_and_the_first_place(case):
    data, message = CASES[case]
    graph = np.ones((3, 3)) - np.eye(3)
    if case == "per rank":
        graph = "complete:1"
    with pytest.raises(DataError, match=message):
        decentral.run(KEYS | {"data": data, "graph": graph})


@pytest.mark.parametrize("x0", [masked(X[0], 1), list(masked(X[:3], (1, 1))), np.ma.masked])
def test_a_masked_start_is_refused(x0):
    with pytest.raises(ConfigError, match=r"x0 (has 1|is) masked"):
        decentral.configure(**KEYS, data=(X, Y), x0=x0)


@pytest.mark.parametrize(
    "result, message",
    [
        ("X, y", r": X has 1 .* at \[2, 1\]"),
        ("(X.data, y), (X, y)", r"in the test set, X has 1 .* at \[2, 1\]"),
        ("list(zip(X, y))", r"the sample of item 2 has 1 .* at \[1\]"),
        ("list(zip(X.data, X[:, 1]))", "the target of item 2 is masked"),
    ],
)
def test_a_data_function_is_refused(result, message):
    arrays = "X, y = np.ma.masked_equal(np.arange(12.0).reshape(4, 3), 7), np.arange(4) / 3"
    Path("source.py").write_text(f"import numpy as np\ndef load():\n    {arrays}\n    return {result}")
    with pytest.raises(DataError, match=message):
        load("source.py:load")


def test_arrays_without_masked_entries_give_the_same_folder():
    plain = decentral.configure(**KEYS, data=(X, Y, AGENT), x0=X[0])
    data = np.ma.masked_invalid(X), np.ma.array(Y), pd.Series(AGENT, dtype="Int64")
    assert decentral.configure(**KEYS, data=data, x0=np.ma.masked_invalid(X[0])).folder == plain.folder


def test_the_other_rows_give_the_model():
    y = np.ma.masked_equal(np.where(np.arange(12) == 4, -999, Y), -999)
    keep = ~np.ma.getmaskarray(y)
    outcome = decentral.run(KEYS | {"data": (X[keep], y[keep]), "l2": 0.0, "rounds": 1500})
    np.testing.assert_allclose(outcome.x.mean(axis=0), [1, 2, 3, 0], atol=1e-3)


@pytest.mark.parametrize("y", [with_gap(Y, "Float64"), [*Y[:4], None, *Y[5:]]])
def test_data_missing_still_applies_beside_text_columns(y):
    data = {"X": pd.DataFrame({"kind": NAMES}), "y": y, "missing": "drop"}
    assert decentral.run(KEYS | {"data": data}).record["data"]["rows"] == 11
