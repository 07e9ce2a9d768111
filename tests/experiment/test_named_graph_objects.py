"""A graph from Python gives the agents, names and weights of its file, and a stored run keeps its graph."""

import json

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import decentral
from decentral.errors import ConfigError, GraphError
from decentral.experiment.assembly import build_graph, build_mixing

EDGES = [(i, (5 * i + 3) % 12) for i in range(12)] + [(i, i + 1) for i in range(11)]
KITE = nx.Graph([(0, 3), (3, 1), (1, 4), (4, 2), (3, 4), (2, 5)])


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def configured(graph, **keys):
    return decentral.configure(graph=graph, problem="quadratic", algorithm="d-psgd", step_size=0.01, **keys)


def read(graph, **keys):
    """Return the names of the agents, the edges between names, and the mixing matrix with these names."""
    e = configured(graph, **keys)
    built = build_graph(e)
    names = list(built.names or map(str, range(built.n_agents)))
    edges = {frozenset((names[i], names[j])) for i, j in built.edges}
    return names, edges, pd.DataFrame(build_mixing(e, built).dense(), names, names)


def edges_of(graph):
    return {frozenset(map(str, edge)) for edge in graph.edges}


@pytest.mark.parametrize("pattern", ["{}", "n{}", "site {}"])
def test_what_networkx_reads_is_numbered_as_the_file(pattern):
    source = nx.Graph([(pattern.format(i), pattern.format(j)) for i, j in EDGES])
    nx.write_graphml(source, "a.graphml")
    for graph in "a.graphml", nx.read_graphml("a.graphml"), list(source.edges), nx.to_pandas_edgelist(source):
        assert read(graph)[:2] == ([pattern.format(i) for i in range(12)], edges_of(source))


@pytest.mark.parametrize("labels", [range(6), "qwerty"])
def test_a_frame_keeps_its_labels_and_the_order_of_its_rows(labels):
    source = nx.relabel_nodes(KITE, dict(enumerate(labels)))
    frame = nx.to_pandas_adjacency(source)
    frame.to_csv("a.csv")
    for graph in "a.csv", frame, frame[frame.columns[::-1]], pd.read_csv("a.csv", index_col=0), pd.read_csv("a.csv"):
        assert read(graph)[:2] == (list(map(str, source)), edges_of(source))
    with pytest.raises(ConfigError, match="has the rows .* but the columns"):
        configured(frame.rename(columns={labels[0]: "other"}))


@pytest.mark.parametrize("library", ["polars", "pyarrow"])
def test_frames_of_other_libraries(library):
    module = pytest.importorskip(library)
    source = nx.relabel_nodes(KITE, dict(enumerate("qwerty")))
    nx.set_edge_attributes(source, 2.5, "km")
    for frame in nx.to_pandas_adjacency(source), nx.to_pandas_edgelist(source)[["km", "target", "source"]]:
        columns = frame.to_dict("list")
        makers = [module.DataFrame] if library == "polars" else [module.table, module.RecordBatch.from_pydict]
        for make in makers:
            assert read(make(columns))[1] == edges_of(source)


@pytest.mark.parametrize("names", [["Oslo", "Lima", "Rome", "Bern"], [2, 0, 3, 1], ["n10", "n9", "n2", "n1"]])
def test_labeled_weights_are_matched_by_name(names):
    rows = [[0.25, 0.05, 0.4, 0.3], [0.05, 0.83, 0.1, 0.02], [0.4, 0.1, 0.05, 0.45], [0.3, 0.02, 0.45, 0.23]]
    weights = pd.DataFrame(rows, names, names)
    labels = list(map(str, names))
    for graph, keys in (nx.complete_graph(names), {"weights": weights[names[::-1]]}), (weights, {}):
        np.testing.assert_allclose(read(graph, **keys)[2].loc[labels, labels], rows)


def test_a_mixing_matrix_may_have_no_diagonal():
    shift = np.roll(np.eye(5), 1, axis=1)
    np.testing.assert_allclose(read((shift + shift.T) / 2)[2], (shift + shift.T) / 2)
    np.testing.assert_allclose(read(shift + shift.T)[2], (shift + shift.T + np.eye(5)) / 3)


def test_the_rounds_of_a_graph_keep_the_labels_of_their_frames():
    assert read([nx.to_pandas_adjacency(KITE)] * 2)[1] == edges_of(KITE)


def test_a_weight_of_zero_needs_the_mask():
    edges = [(0, 1, 0.4), (1, 2, 0.3), (2, 3, 0.2), (3, 0, 0.0)]
    weighted = nx.Graph([(i, j, {"weight": weight}) for i, j, weight in edges])
    for graph in edges, np.array(edges), weighted, pd.DataFrame(edges):
        with pytest.raises(GraphError, match='graph.params.mask = "weight"'):
            read(graph)
        assert read({"topology": graph, "params": {"mask": "weight"}})[1] == edges_of(nx.path_graph(4))


def test_nodes_without_a_stable_name_give_one_folder():
    graphs = [nx.path_graph([object() for _ in range(3)]) for _ in range(2)]
    assert configured(graphs[0]).folder == configured(graphs[1]).folder


@pytest.mark.parametrize(
    ("text", "encoding", "settled"),
    [
        ("from,to,km\nKöln,Oslo,1\nOslo,Rome,2\n", "cp1252", {"encoding": "cp1252"}),
        ("from,to,km\nKöln,Oslo,1\nOslo,Rome,2\n", "utf-16", {"encoding": "utf-16"}),
        ("from,to,km\nLyon,Oslo,1\nOslo,lyon,2\n", "utf-8", {"spelling": "exact"}),
        ("from;to;km;weight\na;b;1.000;0\nb;c;2;3\n", "utf-8", {"mask": False, "decimal": "point"}),
    ],
)
def test_a_stopped_run_keeps_a_graph_whose_file_is_now_refused(text, encoding, settled, tmp_path, monkeypatch):
    (tmp_path / "a.csv").write_text(text, encoding)
    keys = {"record": {"checkpoint": 3}, "time": {"bandwidth": "km"}}
    read_file = decentral.experiment.graphs.topologies.from_file.read
    with monkeypatch.context() as patch:
        patch.setattr("topologies.from_file.read", lambda path: read_file(path, **settled))
        patch.setattr("decentral.preparation.prepare.cache_for", lambda *_: decentral.preparation.cache.Cache())
        folder = decentral.run(configured("a.csv", rounds=6, **keys)).folder
    if encoding == "cp1252":
        record = json.loads((folder / "run.json").read_text())
        record["graph"]["read"] += "; not UTF-8, decoded as Windows-1252"
        (folder / "run.json").write_text(json.dumps(record))
    with pytest.warns(match="keeps the graph with which it began"):
        continued = decentral.run(configured("a.csv", rounds=9, **keys), resume=True)
    whole = decentral.run(configured({"topology": "a.csv", "params": settled}, rounds=9, out="other", **keys))
    assert continued.names == whole.names and (continued.x == whole.x).all()
    assert continued.row["modelled_seconds"] == whole.row["modelled_seconds"]
