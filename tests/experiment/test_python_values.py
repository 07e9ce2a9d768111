"""A Python value arrives as it was given, or is refused."""

import enum
import sqlite3
from collections import UserDict, UserList
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.algorithms import NIDS
from decentral.compressors import Quantize
from decentral.errors import ConfigError, DataError

pytestmark = pytest.mark.core
JOB = {"graph": "ring:4", "rounds": 2, "algorithm": {"name": "nids", "step_size": 0.1}}
X = np.random.default_rng(0).normal(size=(40, 3))
Y = X[:, 0] > X[:, 1] ** 2
Noise = enum.StrEnum("Noise", "none")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.toml").write_text('graph = "ring:4"\nalgorithm = "nids"\ndata = "samples.py:make"')
    Path("samples.py").write_text("def make(value): ...")


def by_study(value):
    study = {"vary": {"data.params.value": [value]}}
    return decentral.run_study(JOB | {"data": "samples.py:make", "study": study}, workers=1, quiet=True)


ENTRIES = [
    lambda value: decentral.configure(**JOB, data={"name": "samples.py:make", "params": {"value": value}}),
    lambda value: decentral.configure(**JOB, data="samples.py:make", **{"data.params.value": value}),
    lambda value: decentral.parse(JOB | {"data": {"name": "samples.py:make", "params": {"value": value}}}),
    lambda value: decentral.load("job.toml", [("data.params.value", value)]),
]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (np.False_, False), (np.int64(3), 3), (np.float32(0.5), 0.5), (np.str_("a"), "a"), (Path("a"), "a"),
        (range(2), [0, 1]), ((1, np.int8(2)), [1, 2]), (np.eye(1), [[1.0]]), (UserDict(a=UserList([1])), {"a": [1]}),
    ],
)  # fmt: skip
def test_all_entry_points_convert_alike(given, expected):
    for entry in ENTRIES:
        assert repr(entry(given).data["params"]["value"]) == repr(expected)


@pytest.mark.parametrize(
    "value",
    [
        np.tanh,
        np.float32,
        {1},
        Noise.none,
        slice(2),
        b"a",
        1j,
        np.datetime64(1, "ns"),
        Quantize(),
        {0: 1},
        {(0, 1): 1},
        [None],
        {"a": None},
    ],
    ids=repr,
)
def test_what_would_change_is_refused_everywhere(value):
    for entry in [*ENTRIES, by_study]:
        with pytest.raises(ConfigError, match="data.params.value"):
            entry(value)


def test_a_function_as_a_key_of_a_method_is_refused():
    @dataclass(frozen=True)
    class Mine(NIDS):
        rule: object = "none"

    for keys in {"algorithm": Mine, "rule": np.tanh}, {"algorithm": Mine(rule=np.tanh)}:
        with pytest.raises(ConfigError, match="rule is the class or function tanh"):
            decentral.configure(**keys)


def test_any_mapping_is_a_configuration():
    wrapped = UserDict(JOB, algorithm=UserDict(JOB["algorithm"]), data=UserList([X, Y]))
    assert decentral.run(wrapped).folder == decentral.configure(**JOB, data=(X, Y)).folder


def test_functions_get_their_own_params():
    def data(sizes):
        sizes.pop()
        return X, Y

    def graph(sizes):
        return nx.cycle_graph(sizes.pop())

    params = {"sizes": [4]}
    keys = {"data": {"name": data, "params": params}, "graph": {"topology": graph, "params": params}}
    stored = decentral.load(decentral.run(JOB | keys).folder / "config.toml")
    assert stored.data["params"] == stored.graph.params == {"sizes": [4]}


def test_a_partial_keeps_its_seed():
    def ring(seed=0):
        return nx.cycle_graph(4 + seed)

    assert len(decentral.run(JOB | {"graph": partial(ring, seed=2), "data": (X, Y), "seed": 1}).x) == 6
    assert len(decentral.run(JOB | {"graph": partial(ring), "data": (X, Y), "seed": 1}).x) == 5


def test_objects_that_cannot_be_pickled_stay_apart():
    def samples(connection):
        [(rows,)] = connection.execute("pragma user_version")
        return X[:rows], Y[:rows]

    connections = [sqlite3.connect(":memory:") for _ in range(2)]
    for connection, rows in zip(connections, (20, 40), strict=True):
        connection.execute(f"pragma user_version = {rows}")
    first, second, again = (decentral.configure(**JOB, data=partial(samples, connections[i])) for i in (0, 1, 0))
    assert first.folder == again.folder != second.folder
    assert [decentral.run(e).record["data"]["rows"] for e in (first, second)] == [20, 40]
    for connection in connections:
        connection.close()


def test_a_data_function_that_returns_a_mapping_is_refused():
    with pytest.raises(DataError, match=r"it returned dict: return .* \(X, y\)"):
        decentral.run(JOB | {"data": lambda: {"X": X, "y": Y}})
