"""Without a command line: a configuration from Python values, and results that are read back."""

import signal
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pandas
import pytest

import decentral
from decentral import experiment, runner
from decentral.errors import DecentralError, RunWarning
from tests.support.watching import run_or_stop

pytestmark = pytest.mark.core


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Any, Any]:
    """X (60, 4) and words as labels; the working directory is a new one."""
    monkeypatch.chdir(tmp_path)
    X = np.random.default_rng(0).normal(size=(60, 4))
    return X, np.where(X[:, 0] + X[:, 1] > 0.2, "yes", "no")


@pytest.mark.slow
def test_python_values_are_a_configuration(data: tuple[Any, Any]) -> None:
    chosen = decentral.configure(
        algorithm="lead", compressor="quantize", step_size=np.float64(0.1), graph=nx.cycle_graph(6), data=data, l2=0.05,
        rounds=np.int64(40), every=4,
    )  # fmt: skip
    assert chosen.rounds == 40 and chosen.record.every == 4 and chosen.problem["l2"] == 0.05
    assert chosen.algorithm["compressor"]["name"] == "quantize" and chosen.algorithm["step_size"] == 0.1
    outcome = decentral.run(chosen)
    assert outcome.x is not None and outcome.x.shape == (6, 5)
    assert outcome.record["graph"]["arcs"] == [[0, 1], [0, 5], [1, 2], [2, 3], [3, 4], [4, 5]]
    again = experiment.load(outcome.folder / "config.toml")
    assert again == chosen and again.digest == chosen.digest


def test_a_key_may_say_its_table() -> None:
    made = decentral.configure(
        algorithm="lead", graph="ring:4", **{"graph.weights": "lazy", "algorithm.step_size": np.float64(0.1)}
    )
    assert (made.graph.weights, made.algorithm["step_size"]) == ("lazy", 0.1)


def test_arrays_may_stand_beside_a_name(data: tuple[Any, Any], tmp_path: Path) -> None:
    table = {"graph.weights": np.full((4, 4), 0.25), "data.split": "sorted", "algorithm.compressor.bits": 4}
    lead = {"name": "lead", "compressor": "quantize"}
    made = decentral.configure(algorithm=lead, graph="complete:4", data=data, out=str(tmp_path), **table)
    assert (
        isinstance(made.graph.weights, dict)
        and made.data["split"] == "sorted"
        and made.algorithm["compressor"]["bits"] == 4
    )


def test_matrices_are_graph_and_weights(data: tuple[Any, Any]) -> None:
    """Also those of float32, and from a file of text; and logistic regression says how many samples it misclassifies."""
    A = nx.to_numpy_array(nx.cycle_graph(6))
    W = (np.eye(6) * 0.4 + 0.3 * A).astype(np.float32)
    chosen = decentral.configure(algorithm="nids", graph=A, weights=W, data=data, rounds=100, metrics=["error_rate"])
    outcome = decentral.run(chosen)
    assert outcome.record["graph"]["weights"] == "given" and outcome.record["graph"]["gap"] == pytest.approx(0.3)
    assert outcome.row["error_rate"] < 0.2 < outcome.trace["error_rate"][0]
    np.savetxt("W.csv", W, delimiter=";")
    same = decentral.setup(experiment.load(outcome.folder / "config.toml", ["graph.weights=W.csv"]))
    np.testing.assert_array_equal(same.weights.dense(), decentral.setup(chosen).weights.dense())
    # a mixing matrix is a graph, too
    alone = decentral.setup(decentral.configure(algorithm="nids", graph=W, data=data))
    np.testing.assert_array_equal(alone.weights.dense(), same.weights.dense())


@pytest.mark.slow
def test_warnings_are_those_of_python(data: tuple[Any, Any]) -> None:
    e = decentral.configure(algorithm="lead", compressor={"name": "top-k", "k": 2}, graph="ring:6", data=data, rounds=3)
    with pytest.warns(RunWarning, match="unbiased") as heard:
        decentral.run(e)
    assert len(heard) == len(decentral.setup(e).warnings)
    decentral.run(e, force=True, watch=runner.Silent())


def test_the_same_values_are_the_same_run(data: tuple[Any, Any], tmp_path: Path) -> None:
    """Wherever it is, and whether the graph is of networkx or of this package."""
    ring = nx.relabel_nodes(nx.cycle_graph(6), {i: f"node {i}" for i in range(6)})
    same = [
        decentral.configure(algorithm="nids", graph=graph, data=data, out=out)
        for graph, out in ((ring, "results"), (decentral.Graph.from_networkx(ring), str(tmp_path / "elsewhere")))
    ]
    assert same[0].digest == same[1].digest
    X, y = data
    assert decentral.configure(algorithm="nids", graph=ring, data=(X + 1, y)).digest != same[0].digest
    assert len(list(Path("results").glob("data-*.npz"))) == 2 and len(list(Path("results").glob("graph-*.json"))) == 1


def test_arrays_may_say_whose_rows_they_are(data: tuple[Any, Any]) -> None:
    X, y = data
    agent = np.arange(60) % 3
    mine = decentral.setup(decentral.configure(algorithm="nids", graph="ring:3", data=(X, y, agent), step_size=0.1))
    np.testing.assert_array_equal(mine.problem.X[:20, :-1], X[agent == 0])
    dealt = decentral.setup(
        decentral.configure(algorithm="nids", graph="ring:3", data={"X": X, "y": y, "split": "sorted"})
    )
    assert set(dealt.problem.y[:20]) == {-1.0}


PATH = nx.to_numpy_array(nx.path_graph(4))


@pytest.mark.parametrize(
    "graph",
    [
        PATH,
        PATH.tolist(),
        [(0, 1), (1, 2), (2, 3)],
        np.argwhere(np.triu(PATH)),
        ((2, 1), (0, 1), (3, 2)),
        pandas.DataFrame(PATH),
    ],
    ids=["array", "rows", "edges", "array of edges", "tuples", "frame"],
)
def test_a_graph_has_many_forms(graph: Any, data: tuple[Any, Any]) -> None:
    made = decentral.configure(algorithm="nids", graph=graph, data=data)
    assert made.digest == decentral.configure(algorithm="nids", graph=nx.path_graph(4), data=data).digest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "edges"),
    [
        (nx.to_numpy_array(nx.path_graph(3)).tolist(), [(0, 1), (1, 2)]),
        (np.array([[0, 1], [1, 2]]), [(0, 1), (1, 2)]),
        (np.array([[0, 1, 1], [1, 2, 1], [2, 3, 1]]), [(0, 1), (1, 2), (2, 3)]),  # with weights
        ([(1, 2), (2, 3, 0.5)], [(0, 1), (1, 2)]),
        ([("b", "a"), ("b", "c")], [(0, 1), (1, 2)]),
        (nx.laplacian_matrix(nx.cycle_graph(4)).toarray(), [(0, 1), (0, 3), (1, 2), (2, 3)]),
    ],
)
def test_small_squares_are_edges_unless_they_are_symmetric(
    graph: Any, edges: list[tuple[int, int]], data: tuple[Any, Any]
) -> None:
    made = decentral.setup(decentral.configure(algorithm="nids", graph=graph, data=data)).graph
    assert sorted({(min(edge), max(edge)) for edge in made.edges.tolist()}) == edges


@pytest.mark.parametrize(
    "rounds", [[nx.path_graph(4), nx.star_graph(3)], [nx.Graph([(0, 1), (2, 3)]), nx.Graph([(1, 2), (0, 3)])]]
)
def test_rounds_may_be_matrices_or_edges(rounds: list[Any], data: tuple[Any, Any]) -> None:
    edges = [sorted(map(sorted, one.edges)) for one in rounds]
    same = [
        [nx.to_numpy_array(one, nodelist=range(4)) for one in rounds],
        edges,
        [np.array(one) for one in edges],
        edges * 2,
    ]
    made = [decentral.configure(algorithm="d-psgd", graph=one, data=data) for one in same]
    assert len({e.digest for e in made[:3]}) == 1 and decentral.run(made[3]).status == "finished"


def test_rounds_may_have_mixing_matrices(data: tuple[Any, Any]) -> None:
    mixing = np.full((4, 4), 0.1) + 0.6 * np.eye(4)
    made = decentral.configure(algorithm="d-psgd", graph=[mixing], data=data)
    assert "[0, 1, 0.1]" in Path(made.graph.topology.removeprefix("file:")).read_text()


@pytest.mark.slow
def test_a_frame_may_hold_the_labels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    frame = pandas.DataFrame(
        {"age": [31.5, 0.1 + 0.2, 47.0, 28.0], "bought": ["no", "yes", "yes", "no"], "size": [1.0, 2.0, np.nan, 4.0]}
    )
    as_given = {"intercept": False, "precondition": False}
    keys = {"X": frame, "label": "bought", "missing": "drop", "split": "sorted"}
    problem = decentral.setup(decentral.configure(algorithm="nids", graph="path:3", data=keys, **as_given)).problem
    numbered = pandas.DataFrame({0: frame["age"], 1: frame["bought"] == "yes", 2: frame["size"] > 1})
    keys = {"X": numbered, "label": 1, "split": "sorted"}
    same = decentral.setup(decentral.configure(algorithm="nids", graph="path:3", data=keys, **as_given)).problem
    assert same.X.tolist() == [[31.5, 0], [28, 1], [0.1 + 0.2, 1], [47, 0]]
    assert problem.y.tolist() == [-1, -1, 1] and problem.X.tolist() == [[31.5, 1.0], [28.0, 4.0], [0.1 + 0.2, 2.0]]


def test_a_second_call_returns_what_the_first_did(data: tuple[Any, Any]) -> None:
    chosen = decentral.configure(algorithm="nids", graph="ring:6", data=data, rounds=20, every=3)
    first, second = decentral.run(chosen), decentral.run(chosen)
    assert second.again and not first.again
    assert (second.status, second.rounds, second.row, second.record) == (
        first.status,
        first.rounds,
        first.row,
        first.record,
    )
    np.testing.assert_array_equal(second.x, first.x)
    assert list(first.trace["round"]) == [0, 3, 6, 9, 12, 15, 18, 20] and first.trace["gap"][-1] == first.row["gap"]
    for name, column in first.trace.items():
        np.testing.assert_array_equal(second.trace[name], column)
    diverged = decentral.configure(algorithm="d-psgd", step_size=1e9, graph="ring:6", data=data)
    first, second = decentral.run(diverged), decentral.run(diverged)
    assert second.status == "diverged" and second.x is None and second.row == first.row


@pytest.mark.slow
def test_a_stopped_run_goes_on(data: tuple[Any, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    chosen, straight = (decentral.configure(algorithm="nids", graph="ring:6", data=data, out=out) for out in ("a", "b"))
    with monkeypatch.context() as patch:
        patch.setattr(
            runner.running.signals.Interrupts, "__enter__", lambda self: setattr(self, "signal", signal.SIGTERM) or self
        )
        assert run_or_stop(chosen).status == "interrupted"
    np.testing.assert_array_equal(decentral.run(chosen, resume=True).x, decentral.run(straight).x)


@pytest.mark.parametrize(
    ("keys", "sentence"),
    [
        ({"setp_size": 0.1}, 'unknown key "setp_size".*did you mean "step_size"'),
        ({"data": 5}, r"data is of type int: give a name, \(X, y\)"),
        ({"data": {"X": [[1.0]]}}, "give both X"),
        ({"data": ([[1.0], [2.0]], [0, 1, 1])}, r"data: y has shape \(3,\); X has 2 rows"),
        ({"graph": nx.empty_graph(3)}, "is not connected"),
        ({"graph": 8}, 'graph = 8: give .* "ring:16"'),
        (
            {"graph": np.where(np.eye(4, k=1) + np.eye(4, k=-1), 1, np.nan)},
            r"the array is a matrix with a\[0, 0\] = nan: give 0",
        ),
        ({"graph": [[1, 2, 3, 4], [0], [0], [0], [0]]}, r"graph: invalid round \[1, 2, 3, 4\]: give edges"),
        ({"algorithm": "leadd", "step_size": 0.1}, 'unknown algorithm "leadd".*did you mean "lead"'),
        ({"algorithm": "LEAD"}, 'did you mean "lead"'),
        ({"algorithm": "extra", "compressor": "quantize:8"}, "EXTRA sends uncompressed vectors"),
        ({"data": pandas.DataFrame({"x": [1.0, 2.0], "bought": [0, 1]})}, "name its label column"),
        ({"data": (pandas.DataFrame({"x": ["a", "b"]}), [0, 1, 1])}, "y has shape .3,.; X has 2 rows"),
    ],
)
def test_what_is_wrong_is_said(keys: dict[str, Any], sentence: str, tmp_path: Path) -> None:
    with pytest.raises(DecentralError, match=sentence):
        decentral.configure(**{"algorithm": "lead", "graph": "ring:4", "out": str(tmp_path), **keys})


@pytest.mark.slow
@pytest.mark.mpi
def test_ranks_configure_the_same(tmp_path: Path) -> None:
    from mpi4py import MPI

    X = np.random.default_rng(0).normal(size=(60, 4))
    out = MPI.COMM_WORLD.bcast(str(tmp_path))
    chosen = decentral.configure(algorithm="nids", graph=nx.cycle_graph(8), data=(X, X[:, 0] > 0), rounds=20, out=out)
    outcome, again = decentral.run(chosen), decentral.run(chosen)
    assert again.again and again.record["ranks"] == MPI.COMM_WORLD.size and again.row["gap"] == outcome.row["gap"]
    assert (again.x is None) == (MPI.COMM_WORLD.rank > 0)
