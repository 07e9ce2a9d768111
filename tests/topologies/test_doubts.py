"""Mistyped names, thousands separators, and files that only resemble neighbor lists."""

import networkx as nx
import pytest

from decentral.errors import GraphError
from topologies import build

pytestmark = pytest.mark.core


@pytest.fixture
def read(tmp_path):
    def written(name, text, **params):
        (tmp_path / name).write_text(text)
        return build(str(tmp_path / name), **params)

    return written


@pytest.mark.parametrize(
    ("name", "text", "params"),
    [
        ("a.csv", "x,y\nLima,Quito\nQuito,Cusco\nCusco,?", {"source": "x", "target": "y"}),
        ("a.txt", "Lima Quito\nQuito Cusco\nCusco ?", {"format": "edges"}),
        ("a.adjlist", "Lima Quito Cusco\nCusco ?", {}),
        ("a.json", '[["Lima", "Quito"], ["Quito", "Cusco"], ["Cusco", "?"]]', {}),
    ],
)
def test_a_mistyped_name_is_a_warning_in_every_format(read, name, text, params):
    assert not read(name, text.replace("?", "Lima"), **params).note
    for typed in "lima", "Lima.":
        assert f'"Lima", "{typed}" differ only' in read(name, text.replace("?", typed), **params).note


@pytest.mark.parametrize(
    ("others", "value", "warns"),
    [("2,5;3", 1000, True), ("2;0,125", 1000, True), ("2,5;0.5", 1, True), ("2;3", 1, True), ("2.5;3", 1, False)],
)
def test_a_point_that_may_separate_thousands(read, others, value, warns):
    graph = read("a.csv", f"from;to;bandwidth;latency\na;b;1.000;4\nb;c;{others}\n")
    assert graph.edge_attributes["bandwidth"][0] == value
    assert (f'"1.000" in column "bandwidth" is read as {value}.' in graph.note) == warns


@pytest.mark.parametrize("source", [nx.cycle_graph(4), nx.path_graph(2), nx.karate_club_graph()], ids=len)
def test_multiline_lists_are_refused(read, source):
    with pytest.raises(GraphError, match="multiline adjacency list"):
        read("a.adjlist", "\n".join(nx.generate_multiline_adjlist(source)))
    graph = read("a.adjlist", "\n".join(nx.generate_adjlist(source)))
    assert graph.edges.tolist() == sorted(map(sorted, source.edges))
    assert not graph.note


def test_weights_are_not_silently_neighbors(read):
    assert 'format = "edges"' in read("a.adjlist", "0 1 3\n0 2 1\n2 3 1").note


@pytest.mark.parametrize(
    ("name", "other", "warns"),
    [
        ("Zürich", "Zurich", True),
        ("Zürich", "Zuerich", True),
        ("Łódź", "Lodz", True),
        ("Tromsø", "Tromso", True),
        ("St. Gallen", "St-Gallen", True),
        ("L’Aquila", "L'Aquila", True),
        ("r1-11", "r11-1", False),
        ("a", "a'", False),
        ("かき", "かぎ", False),
    ],
)
def test_two_spellings_of_a_site(read, name, other, warns):
    note = read("a.csv", f"source,target\n{name},Milan\nMilan,Lyon\nlyon,{other}\nLyon,{other}\n").note
    assert (f'"{name}", "{other}"' in note) == warns
    assert '"Lyon", "lyon"' in note
