"""Mistyped names, weights of 0, encodings, thousands separators, and files that only resemble neighbor lists."""

import json

import networkx as nx
import pytest

from decentral.errors import GraphError
from decentral.experiment.graphs import mixing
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
def test_a_mistyped_name_is_refused_in_every_format(read, name, text, params):
    assert read(name, text.replace("?", "Lima"), **params).n_agents == 3
    for typed in "lima", "Lima.":
        with pytest.raises(GraphError, match=f'"Lima", "{typed}" differ only.*spelling = "exact"'):
            read(name, text.replace("?", typed), **params)
        assert read(name, text.replace("?", typed), spelling="exact", **params).n_agents == 4


def test_a_letter_among_digits_is_refused_and_a_word_is_not(read):
    with pytest.raises(GraphError, match='numbers, except for "1O"'):
        read("a.txt", "8 9\n9 10\n1O 11\n10 8\n11 8\n")
    assert not read("a.txt", "8 9\n9 10\nhub 11\n10 8\n11 8\n").note


def test_declared_nodes_are_taken_as_they_are(read):
    assert read("a.graphml", "\n".join(nx.generate_graphml(nx.path_graph(["a", "A", "b"])))).n_agents == 3


@pytest.mark.parametrize(
    ("others", "value"), [("2,5;3", 1000), ("2;0,125", 1000), ("2,5;0.5", None), ("2;3", None), ("2.5;3", 1)]
)
def test_a_point_that_may_separate_thousands(read, others, value):
    text = f"from;to;bandwidth;latency\na;b;1.000;4\nb;c;{others}\n"
    if value is None:
        with pytest.raises(GraphError, match='"1.000" may be a decimal mark.*graph.params.decimal'):
            read("a.csv", text)
        assert read("a.csv", text, decimal="comma").edge_attributes["bandwidth"][0] == 1000
    else:
        graph = read("a.csv", text)
        assert (graph.edge_attributes["bandwidth"][0], graph.note) == (value, "")


WRITERS = {
    "a.csv": lambda graph: ["source,target,weight", *nx.generate_edgelist(graph, ",", ["weight"])],
    "a.txt": lambda graph: nx.generate_edgelist(graph, data=["weight"]),
    "a.edgelist": nx.generate_edgelist,
    "a.graphml": nx.generate_graphml,
    "a.gml": nx.generate_gml,
    "a.net": nx.generate_pajek,
    "a.gexf": nx.generate_gexf,
    "a.json": lambda graph: [json.dumps(nx.cytoscape_data(graph))],
}


@pytest.mark.parametrize("name", WRITERS)
def test_a_weight_of_zero_needs_the_mask_in_every_format(read, name):
    graph = nx.Graph()
    graph.add_weighted_edges_from([("p", "q", 0.4), ("q", "r", 0.3), ("r", "s", 0.2), ("s", "p", 0.1)])
    assert len(read(name, "\n".join(WRITERS[name](graph))).edges) == 4
    graph["s"]["p"]["weight"] = 0.0
    text = "\n".join(WRITERS[name](graph))
    mask = 3 if name == "a.txt" else "weight"
    with pytest.raises(GraphError, match=f"0 or false in 1 of 4 rows. Set graph.params.mask = {json.dumps(mask)}"):
        read(name, text)
    assert read(name, text, mask=mask).edges.tolist() == [[0, 1], [1, 2], [2, 3]]
    assert len(read(name, text, mask=False).edges) == 4


def test_a_state_needs_the_mask_and_a_distance_does_not(read):
    rows = "p,q,1\nq,r,1\nr,s,1\ns,p,0\n"
    with pytest.raises(GraphError, match='mask = "is_active"'):
        read("a.csv", "from,to,is_active\n" + rows)
    assert len(read("a.csv", "from,to,km\n" + rows.replace("q,1", "q,7")).edges) == 4


@pytest.mark.parametrize("encoding", ["cp1250", "utf-16"])
def test_another_encoding_must_be_named_unless_xml_declares_it(encoding, tmp_path):
    (tmp_path / "a.csv").write_text("from,to\nŁódź,Kraków\n", encoding)
    (tmp_path / "w.csv").write_text(",Łódź,Kraków\nŁódź,.75,.25\nKraków,.25,.75\n", encoding)
    with pytest.raises(GraphError, match="set graph.params.encoding"):
        build(str(tmp_path / "a.csv"))
    graph = build(f"{tmp_path / 'a.csv'},encoding={encoding}")
    assert graph.names == ("Kraków", "Łódź")
    assert mixing(graph, "given", matrix=str(tmp_path / "w.csv")).weights.tolist() == [0.25, 0.25]
    nx.write_graphml(nx.path_graph(graph.names), tmp_path / "a.graphml", encoding="iso-8859-2")
    assert build(str(tmp_path / "a.graphml")).names == graph.names


@pytest.mark.parametrize("scope", ['for="all"', 'for="edge"', ""])
def test_defaults_of_graphml(read, scope):
    text = f"""<graphml><key id="b" {scope} attr.name="rate" attr.type="double"><default>10</default></key>
    <graph edgedefault="undirected"><node id="a"/><node id="b"/><node id="c"/>
    <edge source="a" target="b"><data key="b">50</data></edge><edge source="b" target="c"/></graph></graphml>"""
    graph = read("a.graphml", text)
    assert graph.edge_attributes["rate"] == [50, 10]
    assert graph.node_attributes.get("rate") == (None if "edge" in scope else [10] * 3)


@pytest.mark.parametrize(
    ("kind", "cell", "value"), [("short", "3", 3), ("byte", "3", 3), ("char", "x", "x"), ("listfloat", "[1]", "[1]")]
)
def test_types_of_gexf_1_3(read, kind, cell, value):
    text = f"""<gexf xmlns="http://gexf.net/1.3" version="1.3"><graph defaultedgetype="undirected">
    <attributes class="node"><attribute id="0" title="floor" type="{kind}"/></attributes>
    <nodes><node id="a"><attvalues><attvalue for="0" value="{cell}"/></attvalues></node><node id="b"/></nodes>
    <edges><edge source="a" target="b"/></edges></graph></gexf>"""
    assert read("a.gexf", text).node_attributes["floor"] == [value, None]


@pytest.mark.parametrize("source", [nx.cycle_graph(4), nx.path_graph(2), nx.karate_club_graph()], ids=len)
def test_multiline_lists_are_refused(read, source):
    with pytest.raises(GraphError, match="multiline adjacency list"):
        read("a.adjlist", "\n".join(nx.generate_multiline_adjlist(source)))
    graph = read("a.adjlist", "\n".join(nx.generate_adjlist(source)))
    assert graph.edges.tolist() == sorted(map(sorted, source.edges))
    assert not graph.note


def test_weights_are_not_silently_neighbors(read):
    with pytest.raises(GraphError, match='format = "edges" or "neighbors"'):
        read("a.adjlist", "0 1 3\n0 2 1\n2 3 1")
    assert len(read("a.adjlist", "0 1 3\n0 2 1\n2 3 1", format="neighbors").edges) == 5


@pytest.mark.parametrize(
    ("name", "other", "are_alike"),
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
def test_two_spellings_of_a_site(read, name, other, are_alike):
    with pytest.raises(GraphError, match='"Lyon", "lyon"') as caught:
        read("a.csv", f"source,target\n{name},Milan\nMilan,Lyon\nlyon,{other}\nLyon,{other}\n")
    assert (f'"{name}", "{other}"' in str(caught.value)) == are_alike
