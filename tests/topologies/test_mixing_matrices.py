"""A mixing matrix gives the same weights in every form, and the rounds of a graph are checked like a single graph."""

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from scipy import io, sparse

import decentral
import topologies
from decentral.errors import GraphError
from decentral.graph.summary import card

WHEEL = np.eye(7) - nx.laplacian_matrix(nx.wheel_graph(7)).toarray() / 13
FILES = {
    "w.csv": lambda path, w: np.savetxt(path, w, delimiter=","),
    "named.csv": lambda path, w: pd.DataFrame(w, [*"gfedcba"], [*"gfedcba"]).to_csv(path, sep=";", decimal=","),
    "w.txt.gz": np.savetxt,
    "w.npy": np.save,
    "w.npz": lambda path, w: sparse.save_npz(path, sparse.csr_array(w)),
    "w.mtx": lambda path, w: io.mmwrite(path, sparse.coo_array(w)),
    "w.json": lambda path, w: pd.DataFrame(w).to_json(path, orient="values", double_precision=15),
}
OBJECTS = {"array": np.array, "list": np.ndarray.tolist, "sparse": sparse.csr_array, "frame": pd.DataFrame}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_form(form, w):
    if form in OBJECTS:
        return OBJECTS[form](w)
    FILES[form](form, w)
    return form


def mixing_of(graph, **keys):
    experiment = decentral.configure(graph=graph, algorithm="atc", problem="consensus", **keys)
    return decentral.setup(experiment).weights


def equal_shares(graph):
    """Each agent weights itself and its neighbors equally, which is not symmetric."""
    a = nx.to_numpy_array(graph) + np.eye(len(graph))
    return a / a.sum(axis=1, keepdims=True)


@pytest.mark.parametrize("form", [*OBJECTS, *FILES])
def test_every_form_has_the_weights_of_the_matrix(form):
    np.testing.assert_allclose(mixing_of(in_form(form, WHEEL)).dense(), WHEEL, atol=1e-14)
    np.testing.assert_allclose(mixing_of(in_form(form, WHEEL.round(4))).dense(), WHEEL, atol=2e-4)
    assert mixing_of(in_form(form, WHEEL), weights="metropolis").dense()[0, 1] == 1 / 7
    with pytest.raises(GraphError, match="symmetric"):
        mixing_of(in_form(form, equal_shares(nx.wheel_graph(7))))


@pytest.mark.parametrize("form", ["array", "w.csv", "w.npz"])
def test_rows_that_miss_one_by_more_than_rounding_give_only_edges(form):
    assert mixing_of(in_form(form, (0.99 * WHEEL).round(4))).name == "metropolis"


def test_a_long_file_is_still_a_mixing_matrix():
    w = np.eye(150) - nx.laplacian_matrix(nx.cycle_graph(150)).toarray() / 10
    np.testing.assert_allclose(mixing_of(in_form("w.csv", w)).dense(), w)


def test_the_card_shows_the_weights_of_the_file():
    assert "\n  given " in card(topologies.build(in_form("w.csv", WHEEL)))


@pytest.mark.parametrize("form", OBJECTS)
def test_rounds_have_the_weights_of_their_matrices(form):
    weights = mixing_of([in_form(form, WHEEL.round(4)), in_form(form, np.eye(7))])
    np.testing.assert_allclose(weights.at(0).dense(), WHEEL, atol=2e-4)
    np.testing.assert_array_equal(weights.at(1).dense(), np.eye(7))


@pytest.mark.parametrize("form", OBJECTS)
@pytest.mark.parametrize("agents", [3, 5])
def test_an_asymmetric_round_is_refused(form, agents):
    rounds = [np.full((agents, agents), 1 / agents), equal_shares(nx.path_graph(agents))]
    with pytest.raises(GraphError, match="round 1.*symmetric"):
        mixing_of([in_form(form, w) for w in rounds])


@pytest.mark.parametrize(("kind", "said"), [(nx.DiGraph, "directed"), (nx.MultiGraph, "a multigraph")])
def test_a_round_that_is_no_simple_graph_is_refused(kind, said):
    with pytest.raises(GraphError, match=f"round 1 is {said}"):
        mixing_of([nx.cycle_graph(5), nx.cycle_graph(5, create_using=kind)])
