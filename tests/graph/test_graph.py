"""Graphs as arrays of arcs: their properties, and the errors for invalid input."""

import subprocess
import sys

import networkx as nx
import numpy as np
import pytest

import topologies
from decentral.errors import GraphError
from decentral.graph import Graph
from decentral.graph.spectrum import extremes
from decentral.graph.summary import card, facts

pytestmark = pytest.mark.core

GRAPHS = {
    "one": nx.empty_graph(1),
    "pair": nx.path_graph(2),
    "karate": nx.karate_club_graph(),
    "petersen": nx.petersen_graph(),
    "lollipop": nx.lollipop_graph(6, 9),
    "random": nx.gnp_random_graph(60, 0.1, seed=4),
    "caterpillar": nx.full_rary_tree(3, 80),
}


def arcs(*edges: tuple[int, int]) -> tuple[list[int], list[int]]:
    return [i for i, j in edges] + [j for i, j in edges], [j for i, j in edges] + [i for i, j in edges]


@pytest.mark.parametrize("name", GRAPHS)
def test_arcs_are_sorted_and_know_their_opposites(name: str) -> None:
    source = GRAPHS[name]
    graph = Graph.from_networkx(source, name)
    assert (graph.n_agents, graph.n_arcs) == (len(source), 2 * source.number_of_edges())
    pairs = list(zip(graph.tail.tolist(), graph.head.tolist(), strict=True))
    assert pairs == sorted((*source.edges, *((j, i) for i, j in source.edges)))
    assert np.array_equal(graph.tail[graph.reverse], graph.head)
    assert np.array_equal(graph.head[graph.reverse], graph.tail)
    for i in range(graph.n_agents):
        assert (graph.tail[graph.ptr[i] : graph.ptr[i + 1]] == i).all()
        assert graph.neighbors(i).tolist() == sorted(source[i])
        assert graph.degree[i] == source.degree[i]
    for array in (graph.tail, graph.head, graph.reverse, graph.ptr, graph.degree, graph.edges):
        assert array.dtype == np.int64
    assert list(graph.to_networkx()) == list(range(len(source)))
    assert set(graph.to_networkx().edges) == {tuple(sorted(edge)) for edge in source.edges}


@pytest.mark.parametrize("name", GRAPHS)
def test_arcs_in_any_order_give_the_same_graph(name: str) -> None:
    graph = Graph.from_networkx(GRAPHS[name])
    order = np.random.default_rng(1).permutation(graph.n_arcs)
    again = Graph(graph.n_agents, graph.tail[order], graph.head[order], graph.name)
    for field in ("tail", "head", "reverse", "ptr", "degree"):
        assert np.array_equal(getattr(graph, field), getattr(again, field))


@pytest.mark.parametrize("name", GRAPHS)
def test_distances_and_diameter_are_those_of_networkx(name: str) -> None:
    source = GRAPHS[name]
    graph = Graph.from_networkx(source)
    lengths = dict(nx.all_pairs_shortest_path_length(source))
    for i in range(graph.n_agents):
        assert graph.distances(i).tolist() == [lengths[i][j] for j in range(graph.n_agents)]
    assert graph.diameter_bounds == (nx.diameter(source),) * 2


@pytest.mark.parametrize(
    "source",
    [
        nx.cycle_graph(301),
        nx.convert_node_labels_to_integers(nx.grid_2d_graph(15, 20, periodic=True)),
        nx.random_regular_graph(3, 200, seed=2),
        nx.barbell_graph(40, 21),
        nx.connected_caveman_graph(20, 10),
        nx.complete_graph(70),
    ],
    ids=["ring", "torus", "regular", "barbell", "caveman", "complete"],
)
def test_the_diameter_of_symmetric_graphs_is_exact(source: nx.Graph) -> None:
    """On these the bounds from a few searches do not meet, and the search from all agents decides."""
    graph = Graph.from_networkx(source)
    assert graph.diameter == graph._levels() == nx.diameter(source)
    assert graph.diameter_bounds[0] == graph.diameter_bounds[1]


@pytest.mark.slow
def test_large_graphs_have_bounds_of_the_diameter() -> None:
    torus = topologies.build("torus", 6000)  # 75 x 80
    low, high = torus.diameter_bounds
    assert low == 77 < high <= 100
    assert facts(torus)["diameter_bounds"] == [low, high]
    assert topologies.build("path", 6000).diameter_bounds == (5999, 5999)


def test_nodes_are_relabeled_in_sorted_order() -> None:
    graph = Graph.from_networkx(nx.Graph([("c", "a"), ("c", "b")]))
    assert graph.edges.tolist() == [[0, 2], [1, 2]]
    unsortable = Graph.from_networkx(nx.Graph([("c", 1), (1, (2, 3))]))
    assert unsortable.edges.tolist() == [[0, 1], [1, 2]]


def test_positions_are_kept_in_the_order_of_the_agents() -> None:
    source = nx.Graph([("b", "a")])
    source.nodes["a"]["pos"], source.nodes["b"]["pos"] = (0.0, 1.0), (2.0, 3.0)
    graph = Graph.from_networkx(source)
    assert graph.positions is not None and graph.positions.tolist() == [[0, 1], [2, 3]]
    assert graph.to_networkx().nodes[1]["pos"] == (2.0, 3.0)
    del source.nodes["a"]["pos"]
    assert Graph.from_networkx(source).positions is None


@pytest.mark.slow
def test_facts_say_what_a_run_records() -> None:
    found = facts(topologies.build("star", 5))
    assert 1 < found.pop("effective_neighbors") < 5
    assert found == {
        "name": "star:5",
        "agents": 5,
        "edges": 4,
        "arcs": [[0, 1], [0, 2], [0, 3], [0, 4]],
        "degree_min": 1,
        "degree_max": 4,
        "diameter": 2,
        "l_l": 1.0,
        "l_u": 5.0,
        "weights": "metropolis",
        "gap": pytest.approx(0.2, abs=1e-12),
    }
    assert "arcs" not in facts(topologies.build("path", 2001))


@pytest.mark.slow
def test_the_card_shows_the_numbers() -> None:
    text = card(topologies.build("ring", 16))
    for piece in (
        "ring:16",
        "2 everywhere",
        "l_u = 4",
        "metropolis",
        "best-constant",
        "halves in 6.65 rounds (lambda_2)",
    ):
        assert piece in text
    assert "vanishes in one round" in card(topologies.build("complete", 4), ["metropolis"])
    assert "lazy" not in card(topologies.build("complete", 4), ["metropolis"])
    assert "0 everywhere" in card(topologies.build("ring", 1))
    drawn = card(topologies.build("star", 5), ["metropolis", "best-constant"]).splitlines()[-6:]
    assert drawn[:3] == ["  metropolis   best-constant", "  ░░░░░        -▒▒▒▒", "  ░█           ▒▓"]


WRONG = {
    "directed": (nx.DiGraph([(0, 1)]), "is directed; edges must go both ways"),
    "multigraph": (nx.MultiGraph([(0, 1), (0, 1)]), "is a multigraph; edges must be simple"),
    "self loop": (nx.Graph([("a", "b"), ("b", "b")]), "has a self loop at 'b'"),
    "disconnected": (nx.Graph([(0, 1), (2, 3)]), "2 of 4 agents can be reached from agent 0, agent 2 cannot"),
    "empty": (nx.Graph(), "has 0 agents; it needs at least 1"),
    "no graph": ([(0, 1)], "must be a networkx.Graph; this is a list"),
}


@pytest.mark.parametrize("case", WRONG)
def test_invalid_networkx_graphs_are_refused(case: str) -> None:
    source, message = WRONG[case]
    with pytest.raises(GraphError) as caught:
        Graph.from_networkx(source, "mine")  # type: ignore[arg-type]
    assert message in str(caught.value)
    assert case == "no graph" or '"mine"' in str(caught.value)


WRONG_ARRAYS = {
    "outside": ((3, [0, 3], [3, 0]), "has an arc 0→3; its agents are 0 to 2"),
    "negative": ((3, [0, -1], [-1, 0]), "its agents are 0 to 2"),
    "twice": ((2, [0, 1, 0], [1, 0, 1]), "has the arc 0→1 twice"),
    "one way": ((3, [0, 1, 1], [1, 0, 2]), "has the arc 1→2 but not 2→1"),
    "loop": ((2, [0, 1, 1], [1, 0, 1]), "has a self loop at agent 1"),
    "lengths": ((2, [0, 1], [1]), "has 2 tails and 1 heads"),
    "apart": ((3, *arcs((0, 1))), "2 of 3 agents can be reached from agent 0, agent 2 cannot"),
    "nobody": ((0, [], []), "has 0 agents"),
    "positions": ((2, *arcs((0, 1)), "mine", [[0, 1, 2], [3, 4, 5]]), "positions of shape (2, 3); give (2, 2)"),
}


@pytest.mark.parametrize("case", WRONG_ARRAYS)
def test_invalid_arcs_are_refused(case: str) -> None:
    args, message = WRONG_ARRAYS[case]
    with pytest.raises(GraphError) as caught:
        Graph(*args)  # type: ignore[arg-type]
    assert message in str(caught.value)


def test_arrays_need_neither_networkx_nor_scipy() -> None:
    """A rank that receives the graph starts without them."""
    code = (
        "import sys; from decentral.graph import Graph, mixing; from decentral.graph.summary import facts; g = Graph(2, [0, 1], [1, 0]); "
        "mixing(g).spectral_gap; facts(g); sys.exit('networkx' in sys.modules or 'scipy' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], timeout=60).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("family", ["ring", "path"])
def test_long_graphs_cost_little(family: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their spectrum is a formula, which agrees with that of the eigensolver; 100 000 agents need no eigensolver and no search."""
    low, high = topologies.build(family, 600).laplacian_extremes
    graph = topologies.build(family, 600)
    assert (low, high) == pytest.approx(extremes(graph, np.ones(graph.n_arcs)), rel=1e-9)
    graph = topologies.build(family, 100_000)
    for slow in (
        "decentral.graph.spectrum._dense",
        "decentral.graph.spectrum._sparse",
        "decentral.graph.Graph.distances",
    ):
        monkeypatch.setattr(slow, lambda *_, slow=slow: pytest.fail(f"{slow} was called"))
    assert "diameter   " in card(graph)


@pytest.mark.parametrize("name", [name for name in GRAPHS if len(GRAPHS[name]) > 9])
def test_the_remaining_agents_stay_connected(name: str) -> None:
    """`Graph` would reject a disconnected result. Edges between the remaining agents are kept."""
    whole = Graph.from_networkx(GRAPHS[name])
    lost = np.random.default_rng(1).permutation(whole.n_agents)[: whole.n_agents // 2].tolist()
    left = whole.without(lost)
    assert left.ids.tolist() == sorted(set(range(whole.n_agents)) - set(lost))
    assert nx.is_tree(left.to_networkx()) == nx.is_tree(GRAPHS[name])
    ours = {tuple(edge) for edge in left.ids[left.edges].tolist()}
    assert {(i, j) for i, j in whole.edges.tolist() if not {i, j} & set(lost)} <= ours
    one_by_one = whole.without(lost[:3]).without(np.searchsorted(whole.without(lost[:3]).ids, lost[3:]).tolist())
    np.testing.assert_array_equal(one_by_one.ids[one_by_one.edges], left.ids[left.edges])


def test_a_ring_stays_a_ring() -> None:
    left = topologies.build("ring:8").without([3, 4, 0])
    assert (
        left.ids[left.edges].tolist() == [[1, 2], [1, 7], [2, 5], [5, 6], [6, 7]]
        and left.name == "ring:8 without 0, 3, 4"
    )
    assert topologies.build("ring:3").without([1]).edges.tolist() == [[0, 1]]


@pytest.mark.parametrize(("lost", "message"), [([5], "agent 5 cannot be lost"), ([0, 1, 2], "all 3 agents")])
def test_invalid_removals_are_refused(lost: list[int], message: str) -> None:
    with pytest.raises(GraphError, match=message):
        topologies.build("ring:3").without(lost)
