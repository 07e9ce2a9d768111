"""Files that networkx writes without quoting the names of its nodes."""

from functools import partial

import networkx as nx
import pytest

import topologies
from decentral.errors import GraphError

GRAPHS = {
    "cube": nx.hypercube_graph(4),
    "product": nx.cartesian_product(nx.grid_2d_graph(2, 2), nx.path_graph(["a", "b"])),
    "addresses": nx.star_graph(["hub", *(f"http://example.org/o#n{i}" for i in range(4))]),
    "hashes": nx.cycle_graph([f"rack#{letter}" for letter in "abcde"]),
}
WRITERS = {
    "graph.adjlist": nx.write_adjlist,
    "graph.edgelist": nx.write_edgelist,
    "graph.txt": partial(nx.write_edgelist, data=False),
    "graph.csv": partial(nx.write_edgelist, data=["weight"], delimiter=","),
    "spaced.csv": partial(nx.write_edgelist, data=False, delimiter=", "),
}


@pytest.mark.parametrize("file", WRITERS)
@pytest.mark.parametrize("name", GRAPHS)
def test_the_graph_is_the_saved_one(name, file, tmp_path):
    saved = GRAPHS[name].copy()
    nx.set_edge_attributes(saved, 2.5, "weight")
    WRITERS[file](saved, tmp_path / file)
    graph = topologies.build(str(tmp_path / file))
    edges = {frozenset((graph.names[i], graph.names[j])) for i, j in graph.edges}
    assert edges == {frozenset(map(str, edge)) for edge in saved.edges}


def test_a_path_without_a_suffix_is_a_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nx.write_edgelist(nx.cycle_graph(7), "ring", data=False)
    assert topologies.build("./ring", format="edges").n_agents == 7
    assert topologies.build("ring", 5).n_agents == 5
    with pytest.raises(GraphError, match="has no extension.*set graph.params.format"):
        topologies.build("./ring")
    with pytest.raises(GraphError, match='there is no graph file "./star"'):
        topologies.build("./star")


def test_show_refuses_two_spellings(tmp_path, command):
    (tmp_path / "links.csv").write_text("source,target\nZurich,Milan\nMILAN,Lyon\nLyon,Zurich\n")
    assert '"Milan", "MILAN" differ only in case' in command("show", tmp_path / "links.csv").err


@pytest.mark.parametrize("typo", ["sites.graphm", "site.graphml", "./sites", "./sites.grpahml"])
def test_a_misspelled_path_suggests_the_file(typo, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nx.write_graphml(nx.path_graph(3), "sites.graphml")
    with pytest.raises(GraphError) as caught:
        topologies.build(typo)
    assert str(caught.value) == f'there is no graph file "{typo}" (did you mean "sites.graphml"?)'


def test_a_similar_file_hides_no_fault_of_a_trusted_module(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DECENTRAL_TRUST", "sites")
    nx.write_graphml(nx.path_graph(3), "sites.graphml")
    with pytest.raises(GraphError, match="cannot import sites"):
        topologies.build("sites.graph")
