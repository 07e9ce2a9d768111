"""Graph files that could be read as another graph, files of weights, and files that are too large."""

import gzip
import itertools
import json
import tracemalloc

import networkx as nx
import numpy as np
import pytest
import scipy.io
import scipy.sparse

from decentral.errors import GraphError
from decentral.experiment.graphs import mixing
from decentral.graph import Graph
from topologies import build, from_file, memory

pytestmark = pytest.mark.core

EDGES = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (1, 3)]
NAMES = "pqrst"
NAMED = [(NAMES[i], NAMES[j]) for i, j in EDGES]
SORTED = sorted(map(sorted, EDGES))
ADJACENT = nx.to_numpy_array(nx.Graph(EDGES), range(5), dtype=int).tolist()
PAIRS = [*itertools.product(range(5), repeat=2)]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saved(content, name="a.csv"):
    """Write text, or rows of cells, and return the name of the file."""
    text = content if isinstance(content, str) else "".join(",".join(map(str, row)) + "\n" for row in content)
    with open(name, "w", encoding="utf-8") as file:
        file.write(text)
    return name


def edges(spec, **params):
    return build(spec, **params).edges.tolist()


OTHER_ENDS = {
    "numbered links": ([("link", "site1", "site2"), *((k, *e) for k, e in enumerate(EDGES, 1))], "site1", "site2"),
    "year first": ([("built", "here", "there"), *((2020, *e) for e in NAMED)], "here", "there"),
    "weight first": ([("km", "x", "y"), *((k % 2 + 1, *e) for k, e in enumerate(EDGES))], "x", "y"),
    "times": ([("x", "y", "start", "end"), *((*e, k, k + 10) for k, e in enumerate(NAMED))], "x", "y"),
    "ids without a header": ([(100 + 2 * k, *e) for k, e in enumerate(EDGES)], 2, 3),
    "relation between": ([(a, "knows", b) for a, b in NAMED], 1, 3),
    "kind first": ([("fiber", *e) for e in NAMED], 2, 3),
}


@pytest.mark.parametrize("case", OTHER_ENDS)
def test_a_table_with_other_possible_ends_must_name_them(case):
    rows, source, target = OTHER_ENDS[case]
    with pytest.raises(GraphError) as caught:
        build(saved(rows))
    assert f"source = {json.dumps(source)}, target = {json.dumps(target)}" in str(caught.value)
    static = ",time=false" if case == "times" else ""
    assert edges(f"a.csv,source={source},target={target}{static}") == SORTED


@pytest.mark.parametrize("header", [[], [("x", "y", "km")], [("site1", "site2", "other")], [("from", "to", "other")]])
def test_whole_weights_are_no_ends(header):
    assert edges(saved([*header, *((*e, w) for e, w in zip(EDGES, (3, 4, 1, 2, 2, 1), strict=True))])) == SORTED


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"source": "site1"}, "give both source and target"),
        ({"source": "site1", "target": "sit2"}, 'did you mean "site2"'),
        ({"source": 2, "target": 4}, "a number from 1 to 3"),
        ({"source": 0, "target": 1}, "its number from 1"),
        ({"source": 2, "target": "site1"}, "give two columns"),
        ({"source": 2, "target": 3, "format": "matrix"}, "leave out format"),
    ],
)
def test_wrong_columns_are_refused(params, message):
    with pytest.raises(GraphError, match=message):
        build(saved(OTHER_ENDS["numbered links"][0]), **params)


@pytest.mark.parametrize("arrow", ["---", "—", "<-->", "=>", "↔", "~", "=="])
def test_an_arrow_is_no_node(arrow):
    assert edges(saved("".join(f"{a} {arrow} {b}\n" for a, b in NAMED), "a.txt")) == SORTED


def test_a_square_table_with_source_and_target_is_no_matrix():
    rows = [("source", "target", "weight", "age"), (0, 1, 5, 8), (1, 2, 4, 4), (2, 3, 5, 9), (3, 4, 4, 7)]
    assert edges(saved(rows)) == edges("path:5")


def test_a_chain_is_not_cut_to_its_first_edge():
    with pytest.raises(GraphError, match="line 1: .* is not an edge"):
        build(saved("p -- q -- r\nq -- s\ns -- r\n", "a.txt"))


@pytest.mark.parametrize("header", [[], [("from", "to", "connected")], [("source", "target", "value")]])
@pytest.mark.parametrize("marks", [(0, 1), ("False", "True"), ("no", "yes"), (0.0, 2.5), ("NA", 1)])
def test_a_table_of_all_pairs_has_edges_where_it_says_so(header, marks):
    assert edges(saved([*header, *((NAMES[i], NAMES[j], marks[ADJACENT[i][j]]) for i, j in PAIRS)])) == SORTED


def test_one_stray_word_does_not_make_all_pairs_edges():
    rows = [(NAMES[i], NAMES[j], "ca. 1" if (i, j) == (0, 1) else ADJACENT[i][j]) for i, j in PAIRS]
    with pytest.raises(GraphError, match='column 3 .* contains "ca. 1"'):
        build(saved(rows))


def test_json_of_all_pairs_has_edges_where_it_says_so():
    rows = [(NAMES[i], NAMES[j], ADJACENT[i][j]) for i, j in PAIRS]
    records = [dict(zip(("source", "target", "weight"), row, strict=True)) for row in rows]
    columns = {key: [record[key] for record in records] for key in records[0]}
    frame = {name: dict(zip(NAMES, row, strict=True)) for name, row in zip(NAMES, ADJACENT, strict=True)}
    for content in (rows, records, {"links": records}, columns, frame):
        assert edges(saved(json.dumps(content), "a.json")) == SORTED


def test_zeros_that_may_be_attributes_need_the_mask():
    saved([("from", "to", "up"), *((i, j, ADJACENT[i][j]) for i, j in PAIRS if i < j)])
    with pytest.raises(GraphError, match='graph.params.mask = "up"'):
        build("a.csv")
    assert edges("a.csv,mask=up") == edges("a.csv,mask=3") == SORTED
    assert len(edges("a.csv,mask=false")) == 10


@pytest.mark.slow
@pytest.mark.parametrize("header", [("node", "n1", "n2", "n3"), ("agent", "neighbors"), ("", 0, 1, 2)])
@pytest.mark.parametrize("params", [{}, {"format": "neighbors"}, {"header": True}])
@pytest.mark.parametrize("names", [range(8), "abcdefgh"])
def test_neighbor_lists_may_have_a_header(header, params, names):
    cube = build("hypercube:8")
    rows = [[names[j] for j in (i, *cube.neighbors(i))] for i in range(8)]
    assert edges(saved([header, *rows]), **params) == cube.edges.tolist()


def test_one_way_neighbor_lists_are_not_cut_to_one_neighbor():
    rows = [[(i + step) % 9 for step in (0, 1, 2, 4)] for i in range(9)]
    for header in ([], [("node", "first", "second", "third")]):
        with pytest.raises(GraphError, match='format = "neighbors"'):
            build(saved([*header, *rows]))
        assert len(edges("a.csv,format=neighbors")) == 27


@pytest.mark.parametrize(
    ("name", "rows"),
    [("a.json", [[0, 1], [1, 2]]), ("a.json", [[1, 2], [2, 3]]), ("a.csv", [[0, 1, 2], [1, 2, 3], [2, 3, 4]])],
)
def test_a_path_that_is_a_symmetric_matrix_too_is_refused(name, rows):
    with pytest.raises(GraphError, match='(?s)format = "matrix".*format = "edges"'):
        build(saved(json.dumps(rows) if name == "a.json" else rows, name))
    header = {"header": False} if name == "a.csv" else {}
    assert edges(name, format="edges", **header) == [[i, i + 1] for i in range(len(rows))]


def test_another_extension_is_read_or_asks_for_the_format():
    assert edges(saved(EDGES, "a.el")) == SORTED
    with pytest.raises(GraphError, match="If it is a table, set graph.params.format"):
        build(saved(EDGES, "a.links"))
    assert edges("a.links,format=edges") == SORTED
    assert not from_file.is_graph_file(saved('graph = "ring:4"\n', "run.cfg"))


def test_a_python_file_may_hold_the_graph_itself():
    saved(f"import networkx as nx, topologies\nG = nx.Graph({EDGES})\nH = topologies.build('ring:4')\nN = 5\n", "my.py")
    assert edges("my.py:G") == SORTED and edges("my.py:H") == edges("ring:4")
    for spec, message in (("my.py:G:4", "has 5 agents, not 4"), ("my.py:G:p=1", "takes none"), ("my.py:N", "type int")):
        with pytest.raises(GraphError, match=message):
            build(spec)


def test_ignored_edge_weights_get_a_note():
    graph = nx.Graph(EDGES)
    assert not Graph.from_networkx(graph).note
    graph[0][1]["weight"] = 0.3
    assert "edge weights" in Graph.from_networkx(graph).note
    nx.write_graphml(graph, "a.graphml")
    assert "weights ignored" in build("a.graphml").reading


def test_weights_are_read_in_every_form_of_a_matrix():
    graph = build(saved(NAMED, "graph.csv"))
    w = mixing(graph, "lazy").dense()
    order = [3, 0, 4, 2, 1]
    names, moved = [NAMES[i] for i in order], w[np.ix_(order, order)].tolist()
    beside = [(name, *row) for name, row in zip(names, moved, strict=True)]
    np.save("w.npy", w)
    scipy.io.mmwrite("w.mtx", scipy.sparse.coo_array(w))
    scipy.sparse.save_npz("w.npz", scipy.sparse.csr_array(w))
    np.savetxt("w.txt.gz", w, header="weights")
    files = [
        "w.npy", "w.mtx", "w.npz", "w.txt.gz",
        saved(w.tolist(), "plain.csv"),
        saved([("", *names), *beside], "named.csv"),
        saved([names, *moved], "above.csv"),
        saved(beside, "beside.csv"),
        saved([("", *range(5)), *((i, *row) for i, row in enumerate(w.tolist()))], "numbered.csv"),
        saved("\n".join(";".join(map(str, row)) for row in w.tolist()).replace(".", ","), "commas.csv"),
        saved(json.dumps(w.tolist()), "rows.json"),
        saved(json.dumps({name: dict(zip(names, row, strict=True)) for name, *row in beside}), "frame.json"),
    ]  # fmt: skip
    for file in files:
        np.testing.assert_allclose(mixing(graph, "given", matrix=file).dense(), w, atol=1e-15, err_msg=file)


@pytest.mark.parametrize("text", ["0.75 0.25\n0.25 0.75", "p,q\n.75,.25\n.25,.75", "w,p,q\np,.75,.25\nq,.25,.75"])
def test_weights_of_two_agents_are_no_edges(text):
    assert mixing(build("path:2"), "given", matrix=saved(text)).weights.tolist() == [0.25, 0.25]


def test_weights_of_other_nodes_and_files_without_a_matrix_are_refused():
    graph = build(saved([("p", "q")], "graph.csv"))
    with pytest.raises(GraphError, match='rows for "x", .* none for "q"'):
        mixing(graph, "given", matrix=saved(",p,x\np,.5,.5\nx,.5,.5\n"))
    with pytest.raises(GraphError, match="graph.weights: .* not an adjacency matrix"):
        mixing(graph, "given", matrix=saved(EDGES))


@pytest.mark.parametrize("name", ["a.edges", "a.edges.gz"])
def test_a_file_beyond_the_memory_is_refused_before_it_is_parsed(name, monkeypatch):
    content = "".join(f"{i} {i + 1}\n" for i in range(20_000)).encode()
    with (gzip.open if name.endswith(".gz") else open)(name, "wb") as file:
        file.write(content)
    monkeypatch.setattr(memory.limits, "available_memory", lambda: 2_000_000)
    with pytest.raises(GraphError, match="does not fit: it would take about"):
        build(name)


def test_a_compressed_file_beyond_the_limit_is_not_held(monkeypatch):
    with gzip.open("a.edges.gz", "wb", compresslevel=1) as file:
        file.write(b"0 1\n" * (6 << 20))
    monkeypatch.setattr(from_file, "LARGEST", 20 << 20)
    tracemalloc.start()
    try:
        with pytest.raises(GraphError, match="has more than"):
            build("a.edges.gz")
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()


def test_running_out_of_memory_names_the_file(monkeypatch):
    def exhausted(*_):
        raise MemoryError

    monkeypatch.setattr("topologies.tables.table", exhausted)
    with pytest.raises(GraphError, match='"a.csv" does not fit into the memory'):
        build(saved(EDGES))
