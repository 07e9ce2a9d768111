"""Real-world graph files give the right graph and node names, or an error that names the cause."""

import bz2
import gzip
import json
import lzma
import zipfile
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
import scipy.io
import scipy.sparse

import decentral
from decentral.errors import GraphError
from decentral.graph import Graph
from decentral.graph.summary import card
from decentral.report.drawing import setting_plots
from decentral.report.reading.runs import Run
from decentral.storage.checkpoint import checkpoints
from topologies import build

pytestmark = pytest.mark.core

RING = "0-1 1-2 2-3 3-4 4-5 5-0"
FROM_ONE = "1-2 2-3 3-4 4-5 5-6 6-1"
TRIANGLE = "ann-bob bob-cy cy-ann"
KITE = "a-b b-c c-a c-d"
LINES = "0 1\n1 2\n2 3\n3 4\n4 5\n5 0\n"
RECORDS = [{"source": i, "target": (i + 1) % 6} for i in range(6)]
STAR = "".join(f"n2,n{i}\n" for i in range(12) if i != 2)
RIGHT = {
    "records.json": (json.dumps(RECORDS), RING),
    "node-link.json": (json.dumps({"nodes": [{"id": i} for i in range(6)], "edges": RECORDS}), RING),
    "d3.json": (json.dumps({"nodes": [{"name": c} for c in "abcdef"], "links": RECORDS}), "a-b b-c c-d d-e e-f f-a"),
    "pairs.json": ("[[0, 1], [1, 2], [2, 3], [3, 4], [4, 5], [5, 0]]", RING),
    "triangle.json": ("[[0, 1], [0, 2], [1, 2]]", "0-1 1-2 2-0"),
    "from-one.json": ("[[1, 2], [2, 3], [3, 4], [4, 5], [5, 6], [6, 1]]", FROM_ONE),
    "neighbors.json": ("[[1, 5], [0, 2], [1, 3], [2, 4], [3, 5], [0, 4]]", RING),
    "neighbors-from-one.json": ("[[2, 6], [1, 3], [2, 4], [3, 5], [4, 6], [1, 5]]", FROM_ONE),
    "named.json": ('[["ann", "bob"], ["bob", "cy"], ["cy", "ann"]]', TRIANGLE),
    "columns.json": ('{"source": ["ann", "bob", "cy"], "target": ["bob", "cy", "ann"]}', TRIANGLE),
    "frame.json": ('{"source": {"0": 0, "1": 1}, "target": {"0": 1, "1": 2}}', "0-1 1-2"),
    "cytoscape.json": (json.dumps(nx.cytoscape_data(nx.cycle_graph(6))), RING),
    "index.csv": (",source,target\n0,1,2\n1,2,3\n2,3,4\n3,4,5\n4,5,6\n5,6,1\n", FROM_ONE),
    "numbered.csv": (",0,1\n0,1,2\n1,2,3\n2,3,4\n3,4,5\n4,5,6\n5,6,1\n", FROM_ONE),
    "r.txt": ('"from" "to"\n"1" "ann" "bob"\n"2" "bob" "cy"\n"3" "cy" "ann"\n', TRIANGLE),
    "bare-index.csv": ("0,ann,bob\n1,bob,cy\n2,cy,ann\n", TRIANGLE),
    "header.csv": ("Source,Target,Weight\nann,bob,1\nbob,cy,2\ncy,ann,1\n", TRIANGLE),
    "moved.csv": ("km,From,To\n1,ann,bob\n2,bob,cy\n1,cy,ann\n", TRIANGLE),
    "excel.csv": ("\ufeffOur links;;\r\n;;\r\nvon;nach;km\r\nann;bob;1,5\r\nbob;cy;2\r\ncy;ann;3\r\n;;\r\n", TRIANGLE),
    "quoted.csv": ('ann,"le, #x"\n"le, #x",cy\n"cy",ann\n', "ann-le,_#x le,_#x-cy cy-ann"),
    "rooms.csv": ("hub,Room #1\nhub,Room #2\nhub,C#\n", "hub-Room_#1 hub-Room_#2 hub-C#"),
    "tabs.txt": ("New York\tRome\nRome\tLe Mans\n", "New_York-Rome Rome-Le_Mans"),
    "arrows.txt": ("ann -- bob\nbob -- cy\ncy -- ann\n", TRIANGLE),
    "hub.csv": ("hub,1\n1,2\n2,hub\n", "hub-1 1-2 2-hub"),
    "count.edges": ("6\n" + LINES, RING),
    "counts.edges": ("6 6\n" + LINES, RING),
    "konect.txt": ("% sym unweighted\n% 6 6 6\n" + LINES, RING),
    "floats.txt": (LINES.replace("\n", ".0\n"), RING),
    "weights.txt": (LINES.replace("\n", " 1\n"), RING),
    "neighbors.txt": ("0 1 5\n1 2 0\n2 3 1\n3 4 2\n4 5 3\n5 4 0\n", RING),
    "networkx.txt": ("\n".join(nx.generate_adjlist(nx.cycle_graph(6))), RING),
    "colons.txt": ("a: b c\nb: c\nc: d\n", KITE),
    "dimacs.txt": ("c a path\np edge 3 2\ne 1 2\ne 2 3\n", "1-2 2-3"),
    "sep.csv": ("sep=,\n0,1,1,0\n1,0,1,0\n1,1,0,1\n0,0,1,0\n", "0-1 1-2 2-0 2-3"),
    "corner.csv": ("node,a,b,c,d\na,0,1,1,0\nb,1,0,1,0\nc,1,1,0,1\nd,0,0,1,0\n", KITE),
    "permuted.csv": (",d,b,c,a\na,0,1,1,0\nb,0,0,1,1\nc,1,1,0,1\nd,0,0,1,0\n", KITE),
    "beside.csv": ("a,0,1,1,0\nb,1,0,1,0\nc,1,1,0,1\nd,0,0,1,0\n", KITE),
    "logical.csv": ("False,True,True\nTrue,False,False\nTrue,False,False\n", "0-1 0-2"),
    "lower.mtx": ("% ours\n%%matrixmarket matrix coordinate pattern symmetric\n3 3 2\n2 1\n% more\n3 2\n", "1-2 2-3"),
    "comma.mtx": ("%%MatrixMarket matrix coordinate real symmetric\n3 3 3\n2 1 1\n3 2 1\n3 1 0,5\n", "1-2 2-3 3-1"),
    "half.mtx": ("%%MatrixMarket matrix coordinate integer symmetric\n3 3 3\n2 1 1\n3 2 1\n3 1 0.5\n", "1-2 2-3 3-1"),
    "lists.net": ('*Vertices 3\n1 "x"\n2 "x"\n*Edgeslist\n1 2 3\n*Edges\n2 3\n', "x_(1)-x_(2) x_(1)-3 x_(2)-3"),
    "zoo.gml": ('graph [ node [ id 0 label "Köln" ] node [ id 1 label "Bonn" ]' + " edge [ source 0 target 1 ]" * 2 + " ]", "Köln-Bonn"),
}  # fmt: skip
REFUSED = {
    "pairs.json": ("[[1, 2], [2, 3], [3, 4], [4, 5], [5, 0], [0, 1]]", "is ambiguous"),
    "index.csv": ("0,1,2\n1,2,3\n2,3,4\n3,4,5\n4,5,6\n5,6,1\n", "source = 2, target = 3 }: edge list, 6 agents"),
    "tree.txt": ("4 3\n0 1\n1 2\n2 3\n", "header = true }: edge list, 4 agents"),
    "count.txt": ("8\n" + LINES, "gives the count 8, but 6 nodes"),
    "hole.csv": (",1,0,0,1\n1,0,1,1,0\n0,1,0,1,0\n0,1,1,0,1\n1,0,0,1,0\n", "a[0, 0] = nan"),
    "ragged.csv": ("0,1,1,0\n1,0,1\n1,1,0,1\n0,0,1,0\n", "looks like a matrix"),
    "word.csv": ("node,a,b,c,d\na,0,1,1,0\nb,1,n/a,1,0\nc,1,1,0,1\nd,0,0,1,0\n", 'line 3 has "n/a"'),
    "dashes.csv": ("-,1,1,0\n1,-,1,0\n1,1,-,1\n0,0,1,-\n", 'line 1 has "-"'),
    "formula.csv": ("0,1,1,0\n1,0,#REF!,0\n1,1,0,1\n0,0,1,0\n", "#REF!"),
    "bare.mtx": ("3 3 2\n2 1\n3 2\n", 'must begin with a line such as "%%MatrixMarket'),
    "one-way.csv": ("0,1,0\n0,0,1\n1,0,0\n", "edges go both ways"),
    "ragged.txt": ("a b c\nb c d e\nc d\nd e\n", 'format = "neighbors"'),
    "missing.csv": ("0,1\n1,NA\n2,NA\n", 'line 2: "NA" looks like a missing value'),
    "island.csv": ("Paris,Lyon\nLyon,Nice\nNice,Paris\nBrest,Caen\n", 'outside: "Brest", "Caen"'),
    "error.csv": ("#N/A,1\n1,2\n", "error value of a spreadsheet"),
    "header.csv": ("source,target\n", "no node and no edge"),
    "names-last.csv": ("a,b,c,node\n0,1,1,a\n1,0,0,b\n1,0,0,c\n", "looks like a matrix with names"),
    "square.txt": ("1 2 1 98\n2 3 4 26\n3 4 7 86\n4 5 7 80\n", "is ambiguous"),
    "quote.csv": ('a,"b\nb,c\n', "quotation mark is not closed"),
    "dot.txt": ("graph {\n a -- b\n}\n", "DOT language"),
    "stray.json": ('{"nodes": [{"id": "a"}], "links": [{"source": "a", "target": "b"}]}', "'b', which is not among"),
    "huge.mtx": ("%%MatrixMarket matrix coordinate pattern symmetric\n900000000 900000000 1\n2 1\n", "declares 900,000,000"),
    "cut.txt.gz": ("0 1\n", "as a compressed file"),
}  # fmt: skip


def named_edges(graph: Graph) -> set[frozenset[str]]:
    names = graph.names or [*map(str, range(graph.n_agents))]
    return {frozenset((names[i], names[j])) for i, j in graph.edges}


def edges_of(text: str) -> set[frozenset[str]]:
    return {frozenset(edge.replace("_", " ").split("-")) for edge in text.split()}


def saved(folder: Path, name: str, text: str) -> str:
    (folder / name).write_bytes(text.encode())
    return str(folder / name)


@pytest.mark.parametrize("name", RIGHT)
def test_a_file_gives_its_graph(name: str, tmp_path: Path) -> None:
    text, edges = RIGHT[name]
    assert named_edges(build(saved(tmp_path, name, text))) == edges_of(edges)


@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_names_the_cause(name: str, tmp_path: Path) -> None:
    text, cause = REFUSED[name]
    with pytest.raises(GraphError) as caught:
        build(saved(tmp_path, name, text))
    assert cause in str(caught.value) and "seed" not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "option", "edges"),
    [
        ("pairs.json", "format=edges", RING),
        ("index.csv", "index=true,header=false", FROM_ONE),
        ("tree.txt", "header=true", "0-1 1-2 2-3"),
        ("tree.txt", "header=false", "0-1 1-2 2-3 3-4"),
        ("one-way.csv", "symmetrize=true", "0-1 1-2 2-0"),
        ("ragged.txt", "format=neighbors", "a-b a-c b-c b-d b-e c-d d-e"),
        ("island.csv", "component=largest", "Paris-Lyon Lyon-Nice Nice-Paris"),
    ],
)
def test_a_parameter_settles_a_refusal(name: str, option: str, edges: str, tmp_path: Path) -> None:
    assert named_edges(build(f"{saved(tmp_path, name, REFUSED[name][0])},{option}")) == edges_of(edges)


@pytest.mark.slow
def test_what_the_libraries_write_is_read_also_compressed(tmp_path: Path) -> None:
    source = nx.Graph([*nx.lollipop_graph(6, 6).edges][::-1])
    matrix = nx.to_scipy_sparse_array(source, range(12))
    for write, suffix in ((nx.write_gml, "gml"), (nx.write_graphml, "graphml"), (nx.write_gexf, "gexf")):
        write(source, tmp_path / f"a.{suffix}")
        write(source.to_directed(), tmp_path / f"both.{suffix}")
    nx.write_pajek(source, tmp_path / "a.net")
    nx.write_adjlist(source, tmp_path / "a.adjlist")
    nx.write_edgelist(source, tmp_path / "a.edges")
    scipy.io.mmwrite(tmp_path / "a.mtx", matrix)
    scipy.io.mmwrite(tmp_path / "dense.mtx", matrix.toarray())
    scipy.sparse.save_npz(tmp_path / "a.npz", matrix)
    for file in sorted(tmp_path.iterdir()):
        for suffix, library in ((".gz", gzip), (".bz2", bz2), (".xz", lzma)):
            Path(f"{file}{suffix}").write_bytes(library.compress(file.read_bytes()))
        with zipfile.ZipFile(f"{file}.zip", "w") as archive:
            archive.write(file, file.name)
    for file in sorted(tmp_path.iterdir()):
        assert build(str(file)).edges.tolist() == Graph.from_networkx(source).edges.tolist(), file.name


def test_matrix_market_does_not_rely_on_a_default_of_scipy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def without_default(source, *, spmatrix):
        return scipy.sparse.coo_array([[0, 1], [1, 0]])

    monkeypatch.setattr(scipy.io, "mmread", without_default)
    text = "%%MatrixMarket matrix coordinate pattern symmetric\n2 2 1\n2 1\n"
    assert build(saved(tmp_path, "a.mtx", text)).edges.tolist() == [[0, 1]]


def test_show_says_what_was_merged_and_who_is_who(tmp_path: Path) -> None:
    text = card(build(saved(tmp_path, "a.csv", "a,b\nb,a\nb,c\nb,c\nc,c\n")), ["metropolis"])
    assert "edge list; 1 self loop dropped; 1 parallel link merged; 1 edge given in both directions merged" in text
    assert "0 = a, 1 = b, 2 = c" in text


def test_names_are_in_natural_order(tmp_path: Path) -> None:
    path = saved(tmp_path, "star.csv", STAR)
    assert build(path).names == tuple(f"n{i}" for i in range(12))
    assert (build(path).degree.argmax(), build(path, order="text").degree.argmax()) == (2, 4)
    names = ("A", "a", "a b", "a1", "a:", "ab")  # without runs of digits, this is the order of `sorted`
    assert (
        build(saved(tmp_path, "a.csv", "".join(f"A,{name}\n" for name in names[:0:-1])), spelling="exact").names
        == names
    )


def configured(folder: Path, **more: Any) -> Any:
    table = {"graph": saved(folder, "star.csv", STAR), "problem": "quadratic", "out": str(folder / "runs"), "rounds": 6}
    return decentral.configure(**table | {"algorithm": {"name": "d-psgd", "step_size": 0.01}} | more)


def test_a_run_keeps_the_names_of_the_remaining_agents(tmp_path: Path) -> None:
    graph = {"topology": saved(tmp_path, "star.csv", STAR), "params": {"order": "natural"}}
    experiment = configured(tmp_path, graph=graph, faults=[{"round": 3, "agents": [1]}])
    for outcome in (decentral.run(experiment), decentral.run(experiment)):
        assert outcome.names == [f"n{i}" for i in range(12) if i != 1] and len(outcome.x) == 11
        assert outcome.record["graph"]["read"].startswith("edge list")


@pytest.mark.slow
def test_figures_show_the_names_as_they_are_written(tmp_path: Path) -> None:
    names = ["$x_$", "b", "c"]
    run = Run.read(decentral.run(configured(tmp_path, graph=saved(tmp_path, "a.csv", "$x_$,b\nb,c\n"))).folder)
    graph, split = setting_plots.graph(run), setting_plots.split(run)
    assert [text.get_text() for text in graph.axes[0].texts] == names
    assert [text.get_text() for text in split.axes[0].get_xticklabels()] == names
    for figure in (graph, split):
        figure.savefig(tmp_path / "a.svg")


def test_a_configuration_does_not_drop_parameters_after_a_path(tmp_path: Path) -> None:
    outcome = decentral.run(configured(tmp_path, graph=saved(tmp_path, "star.csv", STAR) + ",order=text"))
    assert list(outcome.names) == sorted(outcome.names) and outcome.record["graph"]["order"] == "text"


def checkpoint_of_older_version(folder: Path, monkeypatch: pytest.MonkeyPatch, instead: Graph) -> None:
    """Leave a checkpoint of a version that read star.csv as another graph, and recorded no names."""
    with monkeypatch.context() as patch:
        patch.setattr("topologies.from_file.read", lambda path: Graph(instead.n_agents, instead.tail, instead.head))
        patch.setattr("decentral.preparation.prepare.cache_for", lambda *_: decentral.preparation.cache.Cache())
        assert checkpoints(decentral.run(configured(folder, record={"checkpoint": 3})).folder)


@pytest.mark.slow
def test_a_checkpoint_keeps_its_numbering(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = saved(tmp_path, "star.csv", STAR)
    checkpoint_of_older_version(tmp_path, monkeypatch, build(path, order="text"))
    for rounds in (9, 12):
        continued = decentral.run(configured(tmp_path, rounds=rounds, record={"checkpoint": 3}), resume=True)
    whole = decentral.run(configured(tmp_path, rounds=12, graph={"topology": path, "params": {"order": "text"}}))
    assert continued.names == sorted(f"n{i}" for i in range(12)) and (continued.x == whole.x).all()


def test_a_checkpoint_of_a_misread_graph_keeps_that_graph(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint_of_older_version(tmp_path, monkeypatch, build("path:12"))
    with pytest.warns(match="keeps the graph with which it began"):
        continued = decentral.run(configured(tmp_path, rounds=9, record={"checkpoint": 3}), resume=True)
    assert continued.record["graph"]["arcs"] == build("path:12").edges.tolist()


def test_a_run_takes_weights_with_names(tmp_path: Path) -> None:
    weights = {
        "q": {"q": 0.5, "p": 0.25, "r": 0.25},
        "p": {"q": 0.25, "p": 0.75, "r": 0},
        "r": {"q": 0.25, "p": 0, "r": 0.75},
    }
    graph = {
        "topology": saved(tmp_path, "a.csv", "p,q\nq,r\n"),
        "weights": saved(tmp_path, "w.json", json.dumps(weights)),
    }
    assert decentral.run(configured(tmp_path, graph=graph)).record["graph"]["gap"] == pytest.approx(0.25)
