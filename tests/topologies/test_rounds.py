"""Lists of rounds and tables of contacts are read whole: with all agents, their weights, and their empty rounds."""

import json
import random

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import decentral
import topologies
from decentral.errors import DecentralError, GraphError
from decentral.experiment.assembly import build_graph
from decentral.graph import mixing

pytestmark = pytest.mark.core

ROUNDS = [[(0, 1), (1, 2)], [], [(0, 1), (2, 3)], [], [], [(3, 4)]]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def adjacency(rounds, agents=5):
    stack = np.zeros((len(rounds), agents, agents), int)
    for k, edges in enumerate(rounds):
        for i, j in edges:
            stack[k, i, j] = stack[k, j, i] = 1
    return stack


def metropolis(a):
    degrees = a.sum(axis=1)
    w = a / (1 + np.maximum.outer(degrees, degrees))
    return w + np.diag(1 - w.sum(axis=1))


def written(name, content):
    if isinstance(content, np.ndarray):
        np.save(name, content)
    else:
        with open(name, "w") as file:
            file.write(content if isinstance(content, str) else json.dumps(content))
    return name


def graph_of(topology, **params):
    return build_graph(decentral.configure(graph={"topology": topology, "params": params}, problem="consensus"))


def matrices_of(topology, **params):
    w = mixing(graph_of(topology, **params))
    assert w.graph.changes is not None
    return np.array([w.at(k).dense() for k in range(w.period)])


def neighbor_lists(stack):
    return [[np.flatnonzero(row).tolist() for row in a] for a in stack]


def contacts(stack):
    return pd.DataFrame(np.argwhere(np.triu(stack)), columns=["time", "source", "target"])


FORMS = {
    "array": lambda stack: stack,
    "booleans": lambda stack: stack.astype(bool),
    "nested lists": lambda stack: stack.tolist(),
    "mixing matrices": lambda stack: np.array([metropolis(a) for a in stack]),
    "networkx": lambda stack: [nx.from_numpy_array(a) for a in stack],
    "weighted networkx": lambda stack: [nx.from_numpy_array(metropolis(a)) for a in stack],
    "named networkx": lambda stack: [nx.relabel_nodes(nx.from_numpy_array(a), lambda i: f"car{i}") for a in stack],
    "neighbor lists": neighbor_lists,
    "dictionaries": lambda stack: [dict(enumerate(one)) for one in neighbor_lists(stack)],
    "frame": contacts,
    "frame with other names": lambda stack: contacts(stack).set_axis(["timestamp", "car1", "car2"], axis=1),
    "npy": lambda stack: written("g.npy", stack),
    "json matrices": lambda stack: written("g.json", stack.tolist()),
    "json neighbor lists": lambda stack: written("g.json", neighbor_lists(stack)),
    "json objects": lambda stack: written("g.json", [dict(enumerate(one)) for one in neighbor_lists(stack)]),
    "json records": lambda stack: written("g.json", contacts(stack).to_json(orient="records")),
    "csv": lambda stack: written("g.csv", contacts(stack).to_csv(index=False)),
    "csv with an index": lambda stack: written("g.csv", contacts(stack)[["source", "target", "time"]].to_csv()),
    "shuffled tsv": lambda stack: written("g.tsv", contacts(stack)[::-1].to_csv(sep="\t", index=False)),
}
TABLES = [name for name in FORMS if name.startswith("frame") or name.endswith(("sv", "index", "records"))]


@pytest.mark.parametrize("form", FORMS)
def test_each_form_gives_the_same_rounds(form):
    draw = random.Random(0)
    drawn = [[draw.sample(range(12), 2) for _ in range(draw.choice([0, 2, 9]))] for _ in range(40)]
    for stack in (adjacency(ROUNDS), adjacency([[(0, 11)], *drawn, [(0, 11)]], 12)):
        np.testing.assert_allclose(matrices_of(FORMS[form](stack)), [metropolis(a) for a in stack], atol=1e-15)


@pytest.mark.parametrize("form", [name for name in FORMS if name not in TABLES])
def test_an_agent_without_any_contact_is_named_and_empty_ends_are_kept(form):
    stack = adjacency([[], *ROUNDS, []], 6)
    with pytest.raises(GraphError, match='not connected: 5 of 6 agents.*outside: "(car)?5"'):
        graph_of(FORMS[form](stack))
    found = matrices_of(FORMS[form](stack), component="largest")
    np.testing.assert_allclose(found, [metropolis(a[:5, :5]) for a in stack], atol=1e-15)


@pytest.mark.parametrize(
    "rounds", [[[(0, 1), (1, 2)], [(2, 3), (3, 0)]], [[(0, 1, 0.25), (1, 2, 0.25), (2, 3, 0.25)]], [[(0, 1)], [(1, 2)]]]
)
def test_edges_in_the_shape_of_a_matrix_stay_edges(rounds):
    for topology in (rounds, written("g.json", rounds)):
        w = mixing(graph_of(topology))
        assert [w.edges(k)[0].tolist() for k in range(w.period)] == [[[*edge[:2]] for edge in one] for one in rounds]


def test_two_neighbors_each_may_be_edges():
    ring = [[[1, 4], [0, 2], [1, 3], [2, 4], [0, 3]]]
    for topology in (ring, written("g.json", ring)):
        with pytest.raises(GraphError, match='format = "edges" or "neighbors"'):
            graph_of(topology)
        assert graph_of(topology, format="neighbors").neighbors(0).tolist() == [1, 4]
        assert graph_of(topology, format="edges").neighbors(0).tolist() == [2, 3]


@pytest.mark.parametrize(("weight", "used"), [(0.25, 0.25), (0.75, 1 / 3), (30, 1 / 3), (1, 1 / 3)])
def test_weights_are_used_or_reported(weight, used, capsys):
    rows = [(0, 0, 1, weight), (0, 1, 2, weight), (1, 0, 2, weight)]
    table = graph_of(pd.DataFrame(rows, columns=["round", "source", "target", "weight"]))
    graphs = [nx.Graph([(i, j, {"weight": w}) for time, i, j, w in rows if time == k]) for k in (0, 1)]
    graphs[0].add_edge(0, 2, weight=0)
    for graph in (table, graph_of(graphs)):
        assert mixing(graph).at(0).dense()[0, 1:].tolist() == [used, 0]
    for told in (table.note, capsys.readouterr().err):
        assert ("weights of the rounds are ignored" in told) == (weight not in (used, 1))


@pytest.mark.parametrize(
    ("column", "times", "params"),
    [
        ("round", [1, 3, 7], {"interval": 2}),
        ("Time (s)", [1385982020, 1385982040, 1385982080], {}),
        ("t", [0.1 + 0.2, 0.4, 0.6], {}),
        ("time", ["0,5", "1", "2"], {}),
        ("time", ["23:58:00", "23:58:30", "23:59:30"], {}),
        ("timestamp", ["2024-05-31 23:00", "2024-06-01T02:00:00+02:00", "2024-06-01T02:00:00Z"], {}),
        ("date", ["2024-02-28", "2024-02-29", "2024-03-02"], {}),
        ("time", [0.013, 61.7, 239.9], {"interval": 60}),
        ("when", [5, 6, 8], {"time": "when"}),
    ],
)
def test_times_become_rounds(column, times, params):
    rows = [f"{time};{pair}" for time, pair in zip(times, ["a;b", "b;c", "c;a"], strict=True)]
    found = matrices_of(written("g.csv", "\n".join([f"{column};source;target", *rows])), **params)
    np.testing.assert_array_equal(found, [metropolis(a) for a in adjacency([[(0, 1)], [(1, 2)], [], [(0, 2)]], 3)])


def test_a_counter_of_rounds_keeps_its_gaps_and_a_table_needs_no_header():
    assert len(matrices_of(written("g.csv", "round,i,j\n0,0,1\n10,1,2\n"))) == 11
    assert len(matrices_of(written("g.txt", "20 7 8\n40 8 9\n80 7 8\n"), time=1)) == 4
    assert len(matrices_of(written("g.txt", "7 8 0\n8 9 1\n7 9 3\n"), time=3)) == 4


def test_the_space_in_a_timestamp_is_no_separator():
    text = "rssi,timestamp,source,target\n-70,2024-05-31 14:30:00,0,1\n-80,2024-05-31 14:31:00,1,2\n"
    assert len(matrices_of(written("g.csv", text))) == 2


def test_rows_without_an_edge_extend_the_trace():
    assert len(matrices_of(written("g.csv", "time,u,v,connected\n0,0,1,0\n1,0,1,1\n2,1,2,1\n3,1,2,0\n"))) == 4
    assert len(matrices_of(written("g.csv", "time,u,v\n0,0,0\n1,0,1\n1,1,0\n2,1,2\n3,0,0\n"))) == 4


def test_a_time_that_may_be_a_delay_needs_a_choice():
    file = written("g.csv", "source,target,time\na,b,5\nb,c,7\n")
    with pytest.raises(GraphError, match='graph.params.time = "time" for a time-varying graph, or false'):
        graph_of(file)
    assert len(matrices_of(file, time="time")) == 2
    static = graph_of(file, time=False)
    assert static.changes is None and static.edge_attributes == {"time": [5, 7]}
    assert topologies.from_file.read_network(file, ("time",), 100, {}).note == ""
    assert graph_of(written("g.csv", "s,t,cost\n0,1,5\n1,2,7\n"), source="s", target="t").changes is None
    keys = {"time": {"latency": "time"}, "problem": "consensus"}
    assert build_graph(decentral.configure(graph=nx.Graph([(0, 1, {"time": 2})]), **keys)).changes is None


@pytest.mark.parametrize(
    ("text", "params", "message"),
    [
        ("time,u,v\n0.013,0,1\n61.7,1,2\n99,0,1", {}, "3 times would give 98,988 rounds.*graph.params.interval"),
        ("time,u,v\n0,0,1\n9999999,1,2", {"interval": 1}, "10,000,000 rounds"),
        ("time,u,v\n0,0,1\nnoon,1,2", {}, '"noon" is no time'),
        ("time,u,v\n0,0,1\n,1,2", {}, '"" is no time'),
        ("time,u,v,weight\n0,0,1,0.2\n0,1,0,0.3", {}, "round 0 has an edge with two weights"),
        ("source,target,start_time,end_time\n0,1,0,5", {}, "durations of contacts are not read"),
        ("time,u,v,duration\n0,0,1,5", {}, "durations of contacts are not read"),
        ("20 7 8\n20 9 7\n40 8 9\n40 7 8\n80 7 8", {}, "graph.params.time = 1 for a time-varying"),
        ("7 8 20\n9 7 20\n8 9 40\n7 8 80", {}, "graph.params.time = 3 for a time-varying"),
        ("time,u,v\n0,0,1", {"interval": 0}, "give the duration of a round"),
        ("time,u,v\n0,0,1", {"time": "tim"}, 'did you mean "time"'),
        ("source,target\n0,1", {"interval": 5}, "needs a column of times"),
    ],
)
def test_a_table_that_gives_no_rounds_is_refused(text, params, message):
    with pytest.raises(GraphError, match=message):
        graph_of(written("g.csv", text), **params)


@pytest.mark.parametrize(
    "rounds", [[[], []], [[(0, 1)], 5], [{0: 1}], np.triu(np.ones((2, 4, 4))), np.zeros((2, 4, 5)), [[(0, 1.5)], []]]
)
def test_an_invalid_list_is_refused(rounds):
    with pytest.raises(DecentralError):
        graph_of(rounds)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["d-psgd", "pairs"])
def test_a_method_sends_only_in_the_rounds_with_contacts(method):
    keys = {"problem": "quadratic", "step_size": 0.05, "rounds": 12}
    outcome = decentral.run({"graph": contacts(adjacency(ROUNDS)), "algorithm": method} | keys, try_remedies=False)
    assert np.flatnonzero(np.diff(outcome.trace["wire_bytes"])).tolist() == [0, 2, 5, 6, 8, 11]
