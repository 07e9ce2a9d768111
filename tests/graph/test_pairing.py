"""The matchings of static and time-varying graphs, and the topology "one-peer"."""

import json

import networkx as nx
import numpy as np
import pytest

import topologies
from decentral.graph import mixing
from decentral.graph.pairing import DUAL_STEP, MIXING_STEP, Pairing, color_edges
from decentral.state import Array

pytestmark = pytest.mark.core


def pairing_of(spec: str) -> Pairing:
    return Pairing(mixing(topologies.build(spec)))


def edge_set(edges: Array) -> set[tuple[int, int]]:
    return {(min(i, j), max(i, j)) for i, j in edges.tolist()}


def pairs_of(partners: Array) -> set[tuple[int, int]]:
    """The edges of a matching. Partners must name each other."""
    np.testing.assert_array_equal(partners[partners], np.arange(len(partners)))
    return {(i, j) for i, j in enumerate(partners.tolist()) if i < j}


@pytest.mark.parametrize(
    "graph",
    [nx.cycle_graph(9), nx.star_graph(7), nx.complete_graph(7), nx.petersen_graph(), nx.gnp_random_graph(30, 0.3, 1)],
    ids=["ring", "star", "complete", "petersen", "random"],
)
def test_coloring_puts_each_edge_into_one_matching(graph: nx.Graph) -> None:
    edges = np.array(graph.edges)
    matchings = color_edges(edges)
    assert all(len(np.unique(matching)) == matching.size for matching in matchings)
    assert sorted(np.concatenate(matchings).tolist()) == sorted(edges.tolist())
    assert len(matchings) < 2 * max(degree for _, degree in graph.degree)


@pytest.mark.parametrize("spec", ["ring:9", "torus:4x4", "star:6", "base-3:14", "one-peer:11"])
def test_the_slots_cover_the_graph_and_recur(spec: str) -> None:
    pairing = pairing_of(spec)
    rounds = [pairs_of(pairing.partners(k)) for k in range(2 * pairing.slots)]
    assert set().union(*rounds) == edge_set(topologies.build(spec).edges)
    assert rounds[: pairing.slots] == rounds[pairing.slots :]


def test_a_failed_edge_is_left_out() -> None:
    weights = mixing(topologies.build("torus:4x4,active=0.5"))
    failing, whole = Pairing(weights), pairing_of("torus:4x4")
    for k in range(20):
        active = edge_set(weights.at(k).graph.edges)
        assert pairs_of(failing.partners(k)) == pairs_of(whole.partners(k)) & active


def test_random_matchings_are_those_of_the_graph() -> None:
    weights = mixing(topologies.build("matchings:9"))
    pairing = Pairing(weights)
    assert (pairing.slots, pairing.cycle) == (1, 4)
    for k in range(5):
        assert pairs_of(pairing.partners(k)) == edge_set(weights.at(k).graph.edges)


@pytest.mark.parametrize(
    ("spec", "slots", "cycle"), [("ring:1", 1, 1), ("ring:200", 2, 2), ("torus:4x4", 4, 4), ("star:10", 9, 36)]
)
def test_the_cycle_is_longer_only_where_the_dual_step_would_be_unstable(spec: str, slots: int, cycle: int) -> None:
    pairing = pairing_of(spec)
    assert (pairing.slots, pairing.cycle) == (slots, cycle)


@pytest.mark.slow
@pytest.mark.parametrize("spec", [*(f"star:{n}" for n in (5, 8, 12, 20, 24, 26, 48)), "tree:100,arity=9"])
def test_the_dual_step_is_stable_around_hubs_where_errors_would_grow_slowly(spec: str) -> None:
    """One pass over the matchings is a linear map of the deviations from the mean. Its spectral radius is below 1."""
    pairing = pairing_of(spec)
    agents = len(pairing.partners(0))
    x, dual = (part - part.mean(axis=0) for part in np.vsplit(np.eye(2 * agents), 2))
    for k in range(pairing.slots):
        x -= dual
        difference = x - x[pairing.partners(k)]
        x -= MIXING_STEP * difference
        dual += DUAL_STEP / pairing.cycle * difference
    assert np.abs(np.linalg.eigvals(np.vstack([x, dual]))).max() < 1


@pytest.mark.parametrize("agents", [*range(2, 19), 31, 100])
def test_one_peer_has_distinct_matchings_in_which_at_most_one_agent_sits_out(agents: int) -> None:
    pairing = pairing_of(f"one-peer:{agents}")
    rounds = [frozenset(pairs_of(pairing.partners(k))) for k in range(pairing.slots)]
    assert pairing.cycle == pairing.slots == (np.ceil if agents % 2 else np.floor)(np.log2(agents))
    assert all(len(pairs) == agents // 2 for pairs in rounds)
    assert len(set(rounds)) == len(rounds)
    assert nx.is_connected(nx.Graph(list(frozenset().union(*rounds))))
    assert topologies.size(f"one-peer:{agents}")[1] == pytest.approx(agents * len(rounds), rel=0.5)


def test_one_peer_is_the_exponential_graph_for_a_power_of_two() -> None:
    pairing = pairing_of("one-peer:16")
    for k in range(4):
        np.testing.assert_array_equal(pairing.partners(k), np.arange(16) ^ 2**k)


def listed(folder, rounds) -> Pairing:
    (folder / "rounds.json").write_text(json.dumps(rounds))
    return pairing_of(f"file:{folder / 'rounds.json'}")


def test_listed_rounds_keep_their_schedule(tmp_path) -> None:
    rounds = [[], [(0, 1), (0, 2), (0, 3)], [], [(1, 2), (3, 4)], [(2, 3), (2, 4)]]
    pairing = listed(tmp_path, rounds)
    assert (pairing.slots, pairing.period) == (6, 30)
    for k, edges in enumerate(rounds):
        used = [pairs_of(pairing.partners(k + 5 * turn)) for turn in range(6)]
        assert set().union(*used) == set(edges) and all(used) == bool(edges)


@pytest.mark.parametrize("empty", [0, 1, 3])
def test_lasting_contacts_take_turns_within_one_pass(empty, tmp_path) -> None:
    ring = [(i, i + 1) for i in range(5)] + [(0, 5)]
    pairing = listed(tmp_path, ([ring] + [[]] * empty) * 100)
    assert set().union(*(pairs_of(pairing.partners(k)) for k in range(24))) == set(ring)


def test_a_long_list_is_not_simulated_for_many_passes(tmp_path, monkeypatch) -> None:
    pairing = listed(tmp_path, [[(0, 1), (2, 3)], [(1, 2), (0, 3)]] * 1000)
    simulated = []
    monkeypatch.setattr("decentral.graph.pairing._model_round", lambda *_: simulated.append(1))
    assert pairing.cycle == 2000 and len(simulated) == 10_000
