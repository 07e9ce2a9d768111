"""Byte strings are read as UTF-8 text."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.data import load
from decentral.errors import DataError

pd = pytest.importorskip("pandas")
X = np.array([[1.0, 0.1], [-1.0, 0.2]] * 6)
TEXT = np.array(["café", "thé"] * 6)
KEYS = {"algorithm": "nids", "step_size": 0.5, "graph": "complete:1", "rounds": 5}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_npz(y):
    np.savez("data.npz", X=X, y=y)
    return {"path": "data.npz"}


def from_function(y):
    Path("source.py").write_text(f"import numpy as np\nload = lambda: (np.array({X.tolist()}), np.array({y.tolist()}))")
    return {"name": "source.py:load"}


def frame(y):
    return pd.DataFrame({"a": X[:, 0], "b": X[:, 1], "y": y})


SOURCES = {
    "array": lambda y: (X, y),
    "objects": lambda y: (X, y.astype(object)),
    "list": lambda y: (X, y.tolist()),
    "column vector": lambda y: (X, y[:, None]),
    "per rank": lambda y: {"X": X, "y": y.astype(object), "per_rank": True},
    "npz": in_npz,
    "function": from_function,
    "frame": lambda y: {"X": frame(y), "label": "y"},
    "categories": lambda y: {"X": frame(pd.Categorical(y.tolist())), "label": "y"},
}


@pytest.mark.parametrize("source", SOURCES)
def test_classes_and_predictions_are_text(source):
    outcome = decentral.run(KEYS | {"data": SOURCES[source](np.char.encode(TEXT, "utf-8"))})
    assert outcome.record["data"]["classes"] == ["café", "thé"]
    assert decentral.predict(outcome, X).tolist() == TEXT.tolist()


@pytest.mark.parametrize("source", SOURCES)
def test_another_encoding_is_refused(source):
    with pytest.raises(DataError, match=r"has b'caf\\xe9' in row 0, which is not UTF-8"):
        decentral.run(KEYS | {"data": SOURCES[source](np.char.encode(TEXT, "latin-1"))})


@pytest.mark.parametrize("in_file", [False, True])
def test_features_are_decoded_and_dropped_columns_may_be_binary(in_file):
    table = pd.DataFrame({"kind": [b"a", b"b"] * 6, "hash": [b"\xff"] * 12, "y": np.char.encode(TEXT).tolist()})
    data = {"X": table}
    if in_file:
        pytest.importorskip("pyarrow")
        table.to_parquet("table.parquet")
        data = {"path": "table.parquet"}
    facts = decentral.run(KEYS | {"data": data | {"label": "y", "drop": ["hash"]}}).record["data"]
    assert (facts["columns"], facts["classes"]) == (["kind=a", "kind=b"], ["café", "thé"])
    assert table["kind"][0] == b"a"


def test_pickled_labels_get_advice_that_works():
    y = np.char.encode(TEXT).astype(object)
    with pytest.raises(DataError, match=r"numpy\.array\(y\.tolist\(\)\)"):
        load("file", **in_npz(y))
    assert load("file", **in_npz(np.array(y.tolist()))).classes == ("café", "thé")
