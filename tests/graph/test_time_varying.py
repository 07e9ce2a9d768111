"""Graphs that change from round to round: their matrices, when all agents agree, and what is sent."""

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
import topologies
from decentral import algorithms, loop
from decentral.algorithms.base import PLAIN
from decentral.errors import GraphError
from decentral.estimators import Full, Oracle
from decentral.graph import Graph, mixing
from decentral.loop import Setup
from decentral.neighborhood import HEADER, InProcess
from decentral.state import kinds
from tests.cases import facts_of, p100

SPECS = [
    "one-peer-exponential:16",
    "one-peer:11",
    "one-peer:12",
    "base-2:13",
    "base-3:14",
    "base-5:23",
    "matchings:9",
    "matchings:10",
    "torus:4x4,active=0.3",
]


def weights_of(spec: str, rule: str = "metropolis") -> Any:
    return mixing(topologies.build(spec), rule)


@pytest.mark.parametrize("spec", SPECS)
def test_each_matrix_is_symmetric_and_doubly_stochastic(spec: str) -> None:
    w = weights_of(spec)
    union, seen = w.dense(), []
    for k in range(3 * (w.period or 20)):
        now = w.at(k)
        W = now.dense()
        np.testing.assert_array_equal(W, W.T)
        np.testing.assert_allclose(W.sum(axis=1), 1, atol=1e-14)
        assert (W > -1e-15).all() and not (W[union == 0]).any()
        assert now.graph.degree.max(initial=0) <= w.most
        seen.append(now.graph.n_arcs)
        np.testing.assert_array_equal(weights_of(spec).at(k).dense(), W, err_msg="a function of the round")
    assert np.mean(seen) == pytest.approx(w.sent, rel=0.15)


@pytest.mark.parametrize("agents", [2, 4, 16, 64])
def test_one_peer_exponential_agrees_after_log2_rounds(agents: int) -> None:
    w, x = weights_of(f"one-peer-exponential:{agents}"), np.eye(agents)
    for k in range(agents.bit_length() - 1):
        assert not np.allclose(x, 1 / agents)
        x = w.at(k).apply(x)
    np.testing.assert_allclose(x, 1 / agents, atol=1e-15)
    assert w.exact == w.period == math.log2(agents)


@pytest.mark.parametrize("base", [2, 3, 4, 5, 6, 11, 10**8])
def test_base_graphs_agree_for_any_number(base: int) -> None:
    for agents in (*range(1, 33), 100):
        w, x = weights_of(f"base-{base}:{agents}"), np.eye(agents)
        for k in range(w.period):
            x = w.at(k).apply(x)
        np.testing.assert_allclose(x, 1 / agents, atol=1e-14, err_msg=str(agents))
        assert w.period <= 2 * math.log(agents, base) + 2
        assert w.most <= base - 1


def test_matchings_halve_the_error_at_the_expected_rate() -> None:
    """E‖W x‖² = (N − 2)/(2 (N − 1)) ‖x‖² for every x of zero mean."""
    w, x = weights_of("matchings:10"), np.random.default_rng(0).normal(size=(10, 1))
    x -= x.mean()
    left = [(w.at(k).apply(x) ** 2).sum() / (x**2).sum() for k in range(2000)]
    assert w.spectral_gap == pytest.approx(1 - 8 / 18)
    assert np.mean(left) == pytest.approx(8 / 18, abs=5 * np.std(left) / 2000**0.5)


@pytest.mark.parametrize("spec", ["torus:3x4", "star:6"])
def test_active_edges_on_average(spec: str) -> None:
    """E[W_k] = I − p (I − W)."""
    p, w, always = 0.4, weights_of(f"{spec},active=0.4"), weights_of(spec)
    eye = np.eye(w.graph.n_agents)
    np.testing.assert_allclose(w.dense(), eye - p * (eye - always.dense()), atol=1e-15)
    drawn = np.array([w.at(k).dense() for k in range(4000)])
    np.testing.assert_allclose(drawn.mean(axis=0), w.dense(), atol=0.03)


def gap_of(matrix: Any) -> float:
    return float(1 - np.abs(np.linalg.eigvalsh(matrix - 1 / len(matrix))).max())


def listed(folder: Path, rounds: Any) -> Any:
    (folder / "rounds.json").write_text(json.dumps(rounds))
    return weights_of(f"file:{folder / 'rounds.json'}")


@pytest.mark.parametrize("spec", SPECS)
def test_the_gap_is_that_of_the_mean_matrix(spec: str) -> None:
    w = weights_of(spec)
    mean = np.mean([w.at(k).dense() for k in range(w.period or 2000)], axis=0)
    assert w.spectral_gap == pytest.approx(gap_of(mean), abs=1e-11 if w.period else 0.03)


@pytest.mark.parametrize("agents", [7, 8, 10, 12, 16, 17, 256])
def test_one_peer_lies_between_the_ring_and_the_complete_graph(agents: int) -> None:
    ring, one_peer, complete = (
        weights_of(f"{name}:{agents}").spectral_gap for name in ("ring", "one-peer", "complete")
    )
    assert ring < one_peer < complete / 2


@pytest.mark.parametrize("count", [1, 100, 200, 2000])
def test_the_gap_of_a_list_does_not_depend_on_its_length(count: int, tmp_path: Path) -> None:
    ring = [[i, (i + 1) % 8] for i in range(8)]
    w = listed(tmp_path, [ring] * count)
    assert (w.spectral_gap, w.exact) == (pytest.approx(weights_of("ring:8").spectral_gap), None)
    assert listed(tmp_path, [ring, []] * count).spectral_gap == pytest.approx(w.spectral_gap / 2)


def test_listed_rounds_have_their_own_weights_or_those_of_metropolis(tmp_path: Path) -> None:
    w = listed(tmp_path, [[[0, 1], [2, 3]], [[1, 2, 0.3]]])
    assert w.at(2).dense()[0].tolist() == [0.5, 0.5, 0, 0] and w.at(3).dense()[1].tolist() == [0, 0.7, 0.3, 0]
    assert w.exact is None


def test_a_matching_costs_one_message_an_agent() -> None:
    graph = topologies.build("matchings:8")
    hood = InProcess(graph, mixing(graph))
    for k in range(5):
        hood.turn(k)
        hood.exchange(hood.to_neighbors(PLAIN, np.ones((8, 3)), k), then=hood.disagreement)
    assert hood.wire_bytes == 5 * 8 * (HEADER + 24)


@pytest.mark.parametrize(
    "name", [name for name in algorithms.NAMES if getattr(algorithms.load(name), "changing", False)]
)
def test_methods_on_graphs_that_change(name: str) -> None:
    """Their state has no rows per neighbor or arc, and they converge as on a static graph."""
    method = algorithms.load(name)()
    assert not {"known", "arcs"} & set(kinds(method))
    problem = p100()
    graph = topologies.build("base-2:10")
    hood = InProcess(graph, mixing(graph), 7)
    setup = Setup(method.tuned(facts_of(hood, problem)), hood, Oracle(problem, Full(), hood.agents, 7))
    *_, (_, state) = loop.rounds(setup, 500)
    slope = problem.evaluate(state.x.mean(axis=0, keepdims=True))[1][0] / problem.n
    assert slope @ slope < (1e-12 if method.floor is None else 1e-2)


def test_thousands_of_agents_agree(tmp_path: Path) -> None:
    """The consensus problem has no losses, and each agent starts at a random point."""
    outcome = decentral.run(decentral.configure(
        problem="consensus", graph="one-peer-exponential:4096", rounds=20, target={"consensus": 1e-20}, out=str(tmp_path)
    ))  # fmt: skip
    assert (outcome.status, outcome.rounds, outcome.row["gradients"]) == ("target", 12, 0)
    assert outcome.trace["consensus"][0] == pytest.approx(10, rel=0.05)


@pytest.mark.parametrize("as_matrices", [False, True])
def test_rounds_may_have_negative_entries(as_matrices: bool, tmp_path: Path) -> None:
    """Agent 0 has the own weight −0.2 in the first round, as in MATCHA. The last round has a negative edge."""
    rounds = [[(0, 1, 0.4), (0, 2, 0.4), (0, 3, 0.4)], [(1, 2, 0.4), (3, 4, 0.4)], [(2, 4, -0.05)]]
    matrices = [np.eye(5) for _ in rounds]
    for matrix, edges in zip(matrices, rounds, strict=True):
        for i, j, weight in edges:
            matrix[[i, j, i, j], [j, i, i, j]] += [weight, weight, -weight, -weight]
    graph: Any = rounds
    if as_matrices:
        graph = matrices
    start = np.random.default_rng(0).normal(size=(5, 10))
    keys = {"problem": "consensus", "algorithm": "d-psgd", "x0": start, "rounds": 6, "out": str(tmp_path)}
    outcome = decentral.run(decentral.configure(graph=graph, **keys))
    np.testing.assert_allclose(outcome.x, np.linalg.multi_dot([*matrices[::-1] * 2, start]), atol=1e-14)


def test_what_does_not_fit_is_refused(tmp_path: Path) -> None:
    for spec, rule, message in (
        ("one-peer-exponential:12", "metropolis", "8 and 16 are nearest"),
        ("ring:8,active=0", "metropolis", "a probability above 0"),
        ("base-2:8,active=0.5", "metropolis", "already changes from round to round"),
        ("base-1:8", "metropolis", "for any B from 2"),
        ("base-2:8", "lazy", "leave out graph.weights"),
    ):
        with pytest.raises(GraphError, match=message):
            weights_of(spec, rule)
    for rounds, message in (
        ([[(0, 1, 0.7), (0, 2, 0.7)]], "do not lead to consensus"),
        ([[(0, 1, 1e200)], [(1, 2, 1e200)]], "do not lead to consensus"),
        ([[(0, 1, 0.5)], [(1, 2, -0.1)]], "do not lead to consensus"),
        ([[(0, 1, 0.5)], [(1, 2, math.nan)]], "round 1 has a weight that is not a finite number"),
        ([[(0, 1)], [(2, 3)]], "not connected"),
    ):
        with pytest.raises(GraphError, match=message):
            listed(tmp_path, rounds)


@pytest.mark.parametrize("spec", SPECS)
def test_a_round_has_the_arrays_of_a_checked_graph_and_checks_nothing(spec: str, monkeypatch: Any) -> None:
    w = weights_of(spec)
    with monkeypatch.context() as patch:
        patch.delattr(Graph, "__init__")
        rounds = [w.at(k).graph for k in range(6)]
    for k, graph in enumerate(rounds):
        i, j = w.edges(k)[0].T
        checked = Graph(w.graph.n_agents, np.append(i, j), np.append(j, i), connected=False)
        for name in ("tail", "head", "reverse", "degree", "ptr", "ids"):
            np.testing.assert_array_equal(getattr(graph, name), getattr(checked, name), strict=True)
