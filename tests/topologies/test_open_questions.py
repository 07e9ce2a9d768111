"""An edge list whose first line or flags may mean two things is refused, and a run that began with one continues."""

import pytest

import decentral
import topologies
from decentral.errors import GraphError
from decentral.preparation import cache

pytestmark = pytest.mark.core

RING = "1,2\n2,3\n3,4\n4,1\n"
FLAGS = "source,target,working\na,b,1\nb,c,1\nc,d,1\nd,e,1\ne,a,1\na,c,0\n"


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def size(name, text, **params):
    with open(name, "w") as file:
        file.write(text)
    graph = topologies.build(name, **params)
    assert not graph.note
    return graph.n_agents, len(graph.edges)


@pytest.mark.parametrize(
    ("name", "text", "below", "whole"),
    [
        ("g.csv", "0,1\n" + RING, (4, 4), (5, 5)),
        ("g.txt", ("0,1\n" + RING).replace(",", " "), (4, 4), (5, 5)),
        ("g.edges", "0,1\n" + RING, (4, 4), (5, 5)),
        ("g.csv", "Links\n0,1\n" + RING, (4, 4), (5, 5)),
        ("g.csv", "0,1\n0,3\n" + RING, (5, 5), (5, 6)),
        ("g.csv", '"0";"1"\n0;2\n0;3\n0;4\n', (4, 3), (5, 4)),
    ],
)
def test_a_first_line_that_may_be_a_header_is_refused(name, text, below, whole):
    with pytest.raises(GraphError, match="graph.params.header = false"):
        size(name, text)
    assert size(name, text, header=True) == below
    assert size(name, text, header=False) == whole


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("g.txt", "0 1\n1 2\n2 3\n3 0\n", (4, 4)),
        ("g.edgelist", "0 1\n1 2\n2 3\n", (4, 3)),
        ("g.txt", "0 1 {}\n1 2 {}\n2 3 {}\n", (4, 3)),
        ("g.csv", "0, 1\n1, 2\n2, 3\n3, 0\n", (4, 4)),
        ("g.csv", "source,target\n0,1\n" + RING, (5, 5)),
        ("g.csv", "0,1\n0,1\n" + RING, (5, 5)),
        ("g.csv", "0,1\n0,2\n1,3\n1,4\n", (5, 4)),
        ("g.csv", RING, (4, 4)),
        ("g.csv", FLAGS.replace(",0", ",1"), (5, 6)),
        ("g.csv", FLAGS.replace("working", "hops").replace("b,1", "b,2"), (5, 6)),
    ],
)
def test_ordinary_files_stay_quiet(name, text, expected):
    assert size(name, text) == expected


@pytest.mark.parametrize("text", [FLAGS, FLAGS.replace(",1", ",yes").replace(",0", ",no")])
def test_an_unknown_flag_is_refused(text):
    with pytest.raises(GraphError, match='graph.params.mask = "working"'):
        size("g.csv", text)
    assert size("g.csv", text, mask="working") == (5, 5)
    assert size("g.csv", text, mask=False) == (5, 6)


@pytest.mark.parametrize("name", ["working", "connected"])
@pytest.mark.parametrize("cell", ["", "n/a", "inf", "about 1"])
def test_a_flag_with_a_cell_that_is_no_number_is_refused(name, cell):
    text = FLAGS.replace("working", name).replace("b,c,1", f"b,c,{cell}")
    with pytest.raises(GraphError, match=f'also "{cell}".*mask = "{name}"'):
        size("g.csv", text)
    assert size("g.csv", text, mask=False) == (5, 6)


def test_a_flag_beside_a_known_mask_is_refused():
    text = "source,target,connected,working\na,b,1,1\nb,c,1,1\nc,d,1,1\nd,e,1,1\na,c,0,0\ne,a,1,"
    assert size("g.csv", text + "1\n") == (5, 5)
    with pytest.raises(GraphError, match='column "working".*mask = "connected"'):
        size("g.csv", text + "0\n")


@pytest.mark.slow
@pytest.mark.parametrize(("text", "edges"), [("0,1\n" + RING, 5), (FLAGS, 6)])
def test_a_run_that_began_with_a_doubtful_file_continues(text, edges, monkeypatch):
    with open("g.csv", "w") as file:
        file.write(text)
    keys = {"graph": "g.csv", "algorithm": "d-psgd", "problem": "consensus"}
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(topologies, "build", topologies.build_despite_doubt)
        earlier_release.setattr(cache, "_last", cache.Cache())  # It had its own process.
        decentral.run(keys | {"rounds": 5})
    continued = decentral.run(keys | {"rounds": 10}, resume=True)
    assert (continued.row["round"], continued.record["graph"]["edges"]) == (10, edges)
    with pytest.raises(GraphError, match="graph.params"):
        decentral.run(keys | {"rounds": 10, "seed": 1})
