"""Studies with the user's data functions, graph functions and classes, and what they print."""

import os
import re
import warnings

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError, DataError


def make(agents, seed):
    X = np.random.default_rng(seed).normal(size=(6 * agents, 3))
    return X, X[:, 0] > 0, np.arange(len(X)) % agents


def job(tmp_path, **keys):
    return {"out": str(tmp_path), "graph": "ring:4", "rounds": 3, "algorithm": "nids", "step_size": 0.1, **keys}


def study(tmp_path, vary=None, seeds=1, workers=2, resume=False, **keys):
    vary = {"algorithm": ["nids", "extra"], "algorithm.step_size": [0.1]} | (vary or {})
    table = job(tmp_path, **keys) | {"study": {"vary": vary, "seeds": seeds}}
    return decentral.run_study(table, workers=workers, quiet=True, resume=resume)


@pytest.mark.core
def test_a_function_gets_what_it_names_and_assigns_rows_as_arrays_do(tmp_path):
    given = decentral.run(job(tmp_path, data=make(5, 7), graph="ring:5", seed=7)).x
    for data in (make, lambda seed: make(5, seed), {"name": lambda agents, seed: make(agents, 7)}):
        np.testing.assert_array_equal(decentral.run(job(tmp_path, data=data, graph="ring:5", seed=7)).x, given)
    fixed = {"name": make, "params": {"seed": 7}}
    np.testing.assert_array_equal(decentral.run(job(tmp_path, data=fixed, graph="ring:5", seed=1)).x, given)


@pytest.mark.core
def test_rows_may_name_nodes_and_have_a_test_set(tmp_path):
    def sites():
        X, y, _ = make(2, 0)
        return (X[:9], y[:9], ["c"] * 2 + ["a"] * 4 + ["b"] * 3), (X[9:], y[9:])

    keys = job(tmp_path, data=sites, graph=nx.path_graph("abc"))
    data = decentral.run(keys).record["data"]
    assert ([agent["samples"] for agent in data["agents"]], data["test"]) == ([4, 3, 2], 3)
    assert decentral.run(keys).again


@pytest.mark.core
def test_other_owners_of_the_same_rows_are_another_result(tmp_path, monkeypatch):
    def shifted():
        X, y, agent = make(4, 0)
        return X, y, (agent + int(os.environ["SHIFT"])) % 4

    for shift, again in ((0, False), (0, True), (1, False)):
        monkeypatch.setenv("SHIFT", str(shift))
        assert decentral.run(job(tmp_path, data=shifted)).again == again


@pytest.mark.core
@pytest.mark.parametrize(
    ("third", "message"),
    [
        ([np.zeros(5)], r"24 rows, but agent has shape \(5,\)"),
        ([np.arange(24) % 3], "these nodes have no rows: 3"),
        ([np.arange(24) % 4 + 0.5], 'no node is called "0.5"'),
        ([np.zeros(24)] * 2, r"returned 4 arrays: return \(X, y\), or \(X, y, agent\)"),
    ],
)
def test_wrong_owners_are_refused(tmp_path, third, message):
    with pytest.raises(DataError, match=message):
        decentral.run(job(tmp_path, data=lambda: (*make(4, 0)[:2], *third)))


def test_a_study_of_objects_over_seeds_and_sizes(tmp_path, capfd):
    class Mine(decentral.algorithms.load("nids")):
        pass

    def run(**keys):
        vary = {"algorithm": [Mine, "nids"], "graph.agents": [3, 4]}
        frame = study(tmp_path, vary, seeds=2, data=make, graph="ring", **keys)
        return frame, capfd.readouterr().err

    frame, _ = run()
    assert frame.groupby(["method", "graph.agents"]).size().tolist() == [2] * 4
    assert frame["grad_norm_sq"].nunique() == 4  # Mine is its parent.
    assert run(resume=True)[1] == ""
    (warning,) = run()[1].splitlines()
    assert "the object Mine reads may have changed since the stored run, so the study repeats 4 runs" in warning


def test_functions_that_draw_from_global_generators_give_one_problem_for_each_seed(tmp_path):
    def graph(agents):
        return nx.connected_watts_strogatz_graph(agents, 4, 0.5)

    def data(agents):
        return make(agents, np.random.randint(10**9))  # noqa: NPY002

    frame = study(tmp_path, seeds=2, data=data, graph={"topology": graph, "agents": 12})
    assert frame.groupby("seed")["spectral_gap"].nunique().tolist() == [1, 1]
    assert frame["spectral_gap"].nunique() == 2


@pytest.mark.parametrize(
    "keys",
    [
        {"data": lambda agents: make(agents, None)},
        {"graph": lambda: nx.connected_watts_strogatz_graph(40, 4, 0.5, seed=np.random.default_rng())},
    ],
    ids=["data", "graph"],
)
def test_a_function_that_ignores_the_seed_is_refused_before_any_run(tmp_path, keys):
    with pytest.raises(ConfigError, match=f"the {next(iter(keys))} changed between two calls with seed 0"):
        study(tmp_path, **keys)
    assert not list(tmp_path.rglob("run.json"))


def test_data_that_change_during_the_study_are_refused(tmp_path):
    def drifting(agents):
        return make(agents, len(list(tmp_path.rglob("final.npz"))))

    with pytest.raises(ConfigError, match='"drifting": the data changed between two calls'):
        study(tmp_path, data=drifting, workers=1)


def test_each_kind_of_warning_is_printed_once_with_a_count(tmp_path, capsys):
    vary = {"algorithm.step_size": [1e-4, 2e-4, 100.0, 200.0, 400.0]}
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        study(tmp_path, vary, problem="quadratic", target={"gap": 1e-8}, rounds=20, max_rounds=10)
    assert sum("max_rounds = 10 has no effect" in str(one.message) for one in warned) == 1
    out = capsys.readouterr().out
    assert (
        len(re.findall("6 runs of NIDS and EXTRA, for example: diverged after", out))
        == out.count("diverged after")
        == 1
    )
    assert len(re.findall("4 runs of NIDS and EXTRA, for example: not reached", out)) == out.count("not reached") == 1
    assert "step_size=" not in out
