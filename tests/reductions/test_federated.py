"""Federated methods that must coincide, with each other, with gradient descent, and with the texts of their papers."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms
from decentral.algorithms.ef_bv import best, left
from decentral.algorithms.scaffnew import EVERYBODY, Scaffnew
from decentral.compressors import build as compressor
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix
from decentral.neighborhood import InProcess
from decentral.problems import Logistic, gradient
from decentral.problems.base import softmax
from decentral.random import Key, Purpose
from tests.cases import hood_of, p100, run

pytestmark = pytest.mark.core

TOP, RAND = compressor({"name": "top-k", "k": 2}), compressor({"name": "rand-k", "k": 2})


def iterates(name: str, rounds: int = 40, **parameters: Any) -> Any:
    return np.array(run(algorithms.load(name)(**parameters), rounds, keep=True).x)


def close(a: Any, b: Any, tolerance: float = 1e-13) -> None:
    assert np.abs(np.asarray(a) - np.asarray(b)).max() < tolerance
    assert np.abs(np.asarray(a)).max() > 1e-3  # not both zero


@pytest.mark.parametrize(("name", "more"), [
    ("fedavg", {"local_steps": 1}),
    ("scaffold", {"local_steps": 1, "option": "I"}),
    ("scaffold", {"local_steps": 1, "option": "II"}),
    ("scaffnew", {"probability": 1.0}),
    ("fedcomloc", {"probability": 1.0}),
    ("ef-bv", {}),
    ("ef21", {}),
    ("diana", {}),
], ids=str)  # fmt: skip
def test_one_local_step_without_compression_is_gradient_descent(name: str, more: dict[str, Any]) -> None:
    problem, x, central = p100(), np.zeros(5), [np.zeros(5)]
    for _ in range(40):
        x = x - 0.2 * problem.evaluate(x[None])[1][0] / 10
        central.append(x)
    close(iterates(name, step_size=0.2, **more), np.array(central)[:, None, :].repeat(10, axis=1))


@pytest.mark.parametrize("clients", [0, 3, 0.4])
@pytest.mark.parametrize("variant", ["com", "local", "global"])
def test_identity_makes_fedcomloc_scaffnew(variant: str, clients: float) -> None:
    common = {"step_size": 0.2, "probability": 0.3, "clients": clients}
    scaffnew = iterates("scaffnew", **common)
    np.testing.assert_array_equal(iterates("fedcomloc", variant=variant, every_step=True, **common), scaffnew)


@pytest.mark.parametrize("clients", [0, 3])
def test_without_a_part_of_their_own_scafflix_is_scaffnew(clients: float) -> None:
    common = {"step_size": 0.2, "probability": 0.3, "clients": clients}
    np.testing.assert_array_equal(iterates("scafflix", own_steps=False, **common), iterates("scaffnew", **common))


def test_scaffnew_is_proxskip_with_exact_averaging() -> None:
    """A round of Scaffnew is the steps of ProxSkip between two communications: with (I + W)/2 = 11ᵀ/N, and with gossip on a ring."""
    graph, p = Graph.from_networkx(nx.complete_graph(10)), 0.3
    hood = InProcess(graph, MixingMatrix(graph, np.full(90, 2 / 10)), seed=7)
    gossip = run(algorithms.load("proxskip")(step_size=0.2, probability=p), 120, None, hood, keep=True).x
    ring = run(algorithms.load("proxskip")(step_size=0.2, probability=p), 120, keep=True).x
    coins = [Key(7, Purpose.COIN + 16, k, EVERYBODY).uniform(1)[0, 0] < p for k in range(120)]
    ends = np.flatnonzero(coins) + 1
    lengths = np.diff(ends, prepend=0).tolist()

    class Given(Scaffnew):
        def steps(self, k: int, hood: Any) -> int:
            return int(lengths[k])

    close(run(Given(0.2, p), len(ends), keep=True).x, np.array(gossip)[[0, *ends]])
    close(run(Given(0.2, p, gossip=True), len(ends), keep=True).x, np.array(ring)[[0, *ends]])


@pytest.mark.parametrize(("name", "more"), [
    ("fedcomloc", {"every_step": True}), ("fedcomloc", {"variant": "local"}), ("scafflix", {"own_steps": False}),
], ids=["com", "local", "scafflix"])  # fmt: skip
def test_by_gossip_the_family_of_scaffnew_is_proxskip_as_well(name: str, more: dict[str, Any]) -> None:
    """Bit for bit Scaffnew by gossip, and with p = 1 NIDS."""
    common = {"step_size": 0.2, "probability": 0.3, "gossip": True}
    np.testing.assert_array_equal(iterates(name, **more, **common), iterates("scaffnew", **common))
    close(iterates(name, **more, **common | {"probability": 1.0}), iterates("nids", step_size=0.2))


def test_fedavg_may_send_changes_and_weigh_by_samples() -> None:
    """Without compression, and where all agents have as many samples."""
    close(iterates("fedavg"), iterates("fedavg", sends="change", weights="samples"))
    np.testing.assert_array_equal(iterates("fedavg"), iterates("fedprox", penalty=0.0))


@pytest.mark.parametrize("sends", ["model", "change"])
def test_weights_by_samples_make_the_agents_one_data_set(sends: str) -> None:
    """One local step on 10, 30 and 60 samples is a step of gradient descent on all 100."""
    rng, ptr = np.random.default_rng(0), np.array([0, 10, 40, 100])
    X, y = rng.normal(size=(100, 5)), np.sign(rng.normal(size=100))
    method = algorithms.load("fedavg")(local_steps=1, step_size=0.3, weights="samples", sends=sends)
    found = run(method, 40, Logistic(X, y, ptr), keep=True).x
    whole, x, central = Logistic(X, y, np.array([0, 100])), np.zeros((1, 5)), [np.zeros((1, 5))]
    for _ in range(40):
        x = x - 0.3 * gradient(whole, x)
        central.append(x)
    close(found, np.array(central).repeat(3, axis=1))


@pytest.mark.parametrize("ahead", [0.0, 0.85, 1.0])
def test_identity_makes_sa_pef_fedavg(ahead: float) -> None:
    close(
        iterates("sa-pef", step_ahead=ahead, step_size=0.05, clients=4), iterates("fedavg", step_size=0.05, clients=4)
    )


def test_where_all_own_all_layers_fedp3_is_fedavg() -> None:
    """Bit for bit, also with a bound that no gradient reaches."""
    np.testing.assert_array_equal(iterates("fedp3", step_size=0.1), iterates("fedavg", step_size=0.1))
    np.testing.assert_array_equal(iterates("fedp3", step_size=0.1, clip=1e3), iterates("fedavg", step_size=0.1))


def test_agents_that_learn_from_nobody_are_alone() -> None:
    """Bit for bit."""
    found, problem = iterates("kta", local_steps=1, distill=0.0, step_size=0.1), p100()
    x = found[0]
    for following in found[1:]:
        x = x - 0.1 * gradient(problem, x)
        np.testing.assert_array_equal(following, x)


def test_where_all_count_the_same_the_teacher_of_kta_is_the_mean_of_fedmd() -> None:
    hood, P = hood_of(nx.complete_graph(7)), softmax(np.random.default_rng(0).normal(size=(7, 5, 3))).reshape(7, 15)
    right = np.linspace(0.1, 1, 7)
    found = algorithms.load("kta")(likeness=0.0, accuracy=0.0).teachers(P, right, hood)
    np.testing.assert_allclose(found, np.tile(P.mean(axis=0), (7, 1)), rtol=1e-14)
    found = algorithms.load("kta")(likeness=3.0, accuracy=2.0).teachers(P, right, hood)
    np.testing.assert_allclose(found.reshape(7, 5, 3).sum(axis=2), 1, rtol=1e-14)
    a = ((P @ P.T) / np.linalg.norm(P, axis=1)[:, None] / np.linalg.norm(P, axis=1)) ** 3 * right**2
    np.testing.assert_allclose(found, a / a.sum(axis=1, keepdims=True) @ P, rtol=1e-13)


def test_cohorts_that_talk_once_are_minibatches_of_clients() -> None:
    close(
        iterates("sppm-as", cohort_rounds=1, step_size=0.1, clients=3),
        iterates("fedavg", local_steps=1, step_size=0.1, clients=3),
    )


def test_a_threshold_of_zero_makes_ef_gradient_descent() -> None:
    """Bit for bit."""
    everything = compressor({"name": "hard-threshold", "threshold": 0.0})
    np.testing.assert_array_equal(iterates("ef", step_size=0.1, compressor=everything), iterates("ef", step_size=0.1))
    close(iterates("ef", step_size=0.1), iterates("fedavg", step_size=0.1, local_steps=1))


def test_top_k_makes_ef_bv_ef21() -> None:
    """g_i ← g_i + C(∇f_i(x) − g_i), x ← x − η mean(g_i)."""
    problem, x, g, published = p100(), np.zeros((10, 5)), np.zeros((10, 5)), [np.zeros((10, 5))]
    for k in range(40):
        g = g + hood_of(nx.cycle_graph(10)).to_neighbors(TOP, gradient(problem, x) - g, k).decode()
        x = x - 0.1 * g.mean(axis=0)
        published.append(x)
    close(iterates("ef21", step_size=0.1, compressor=TOP), published)
    close(iterates("ef-bv", step_size=0.1, compressor=TOP, reference_step=1.0, message_weight=1.0), published)


def test_rand_k_makes_ef_bv_diana() -> None:
    """ĝ = mean(h_i + C(∇f_i(x) − h_i)), h_i ← h_i + C(…)/(1 + ω), x ← x − η ĝ."""
    problem, x, h, published = p100(), np.zeros((10, 5)), np.zeros((10, 5)), [np.zeros((10, 5))]
    for k in range(40):
        d = hood_of(nx.cycle_graph(10)).to_neighbors(RAND, gradient(problem, x) - h, k).decode()
        x = x - 0.1 * (h + d).mean(axis=0)
        h = h + d / (1 + RAND.omega(5))
        published.append(x)
    close(iterates("diana", step_size=0.1, compressor=RAND), published)
    close(iterates("ef-bv", step_size=0.1, compressor=RAND, message_weight=1.0), published)


@pytest.mark.parametrize(("eta", "omega", "lam", "r", "r_av"), [
    (0.70711, 55, 5.317e-3, 0.99844, 0.5550), (0.70711, 33, 8.853e-3, 0.99741, 0.5330), (0.70711, 149, 1.965e-3, 0.99942, 0.6490),
])  # fmt: skip
def test_constants_of_ef_bv(eta: float, omega: float, lam: float, r: float, r_av: float) -> None:
    """Those of the paper's experiments with 1000 agents: mushrooms, phishing, w8a."""
    assert best(eta, omega) == pytest.approx(lam, rel=1e-3) and best(eta, omega / 1000) == 1
    assert left(best(eta, omega), eta, omega) == pytest.approx(r, abs=1e-5)
    assert left(1.0, eta, omega / 1000) == pytest.approx(r_av, abs=1e-4)
