"""However a graph is written, it is read as the same graph or refused."""

import math
import re

import msgspec
import numpy as np
import pytest

from decentral.errors import GraphError
from decentral.experiment.graphs import mixing
from tests.topologies.dialects import DIALECTS, ORDINARY, Sample, write
from topologies import build

TWINS = {
    "incidence.txt": 3,
    "unoriented.csv": 3,
    "later-neighbors.txt": 5,
    "pyg-header.csv": 4,
    "pyg-weights.txt": 4,
    "pyg-weights.json": 4,
    "whole-weights.npy": 3,
    "colon-edges.txt": 2,
}
"""Up to this many nodes, a file of such a dialect may be the file of another graph in an ordinary dialect."""


@pytest.fixture(scope="module")
def samples():
    return [Sample(seed) for seed in range(20)]


def offered_graphs(file, message):
    """Follow each choice of a refusal, and check that it gives the size that it promises."""
    for keys, agents, edges in re.findall(r"params = (\{.*\}): .* (\d+) agents? and (\d+) edge", message):
        graph = build(file, symmetrize=True, mask=False, **msgspec.toml.decode(f"params = {keys}")["params"])
        assert (graph.n_agents, len(graph.edges)) == (int(agents), int(edges)), message
        yield graph.edges.tolist()


@pytest.mark.parametrize("name", DIALECTS)
def test_the_same_graph_or_a_refusal(name, samples, tmp_path):
    read = 0
    for sample in samples:
        if sample.n <= TWINS.get(name, 0):
            continue
        file = write(name, sample, tmp_path)
        try:
            assert build(file).edges.tolist() == sample.expected, DIALECTS[name](sample)
            read += 1
        except GraphError as error:
            if name in ORDINARY and "Set one of these" in str(error):
                assert sample.expected in [*offered_graphs(file, str(error))]
    assert name not in ORDINARY or read >= 0.75 * len(samples)


def test_a_file_that_two_formats_fit_is_refused(tmp_path):
    file = tmp_path / "ring.json"
    file.write_text("[[1, 4], [0, 2], [1, 3], [2, 4], [0, 3]]")
    with pytest.raises(GraphError, match='(?s)ambiguous.*format = "neighbor-rows".*format = "edges"'):
        build(str(file))
    assert build(str(file), format="neighbor-rows").edges.tolist() == build("ring:5").edges.tolist()


def test_one_weight_on_a_path_is_no_hub(tmp_path):
    (tmp_path / "a.txt").write_text("".join(f"{i} {i + 1} 100\n" for i in range(5)))
    assert build(str(tmp_path / "a.txt")).edges.tolist() == build("path:6").edges.tolist()


@pytest.mark.parametrize("text", ["0,1\n0,2\n2,1\n1,3\n3,4\n2,4\n", "0,1,2\n1,3,7\n3,2,9\n2,4,7\n4,5,8\n3,5,6\n"])
def test_pandas_column_numbers_are_not_silently_an_edge(text, tmp_path):
    file = tmp_path / "edges.csv"
    file.write_text(text)
    with pytest.raises(GraphError, match="graph.params.header"):
        build(str(file))
    for header, edges in (True, 5), (False, 6):
        graph = build(str(file), header=header)
        assert (len(graph.edges), graph.note) == (edges, "")


@pytest.mark.parametrize("text", ["0,1\n0,1\n1,2\n2,3\n", "source,target\n0,1\n1,2\n2,3\n", "0,1\na,b\nb,c\nc,d\n"])
def test_no_warning_if_the_first_row_cannot_change_the_graph(text, tmp_path):
    file = tmp_path / "edges.csv"
    file.write_text(text)
    graph = build(str(file))
    assert (len(graph.edges), graph.note) == (3, "")


@pytest.mark.parametrize(
    ("word", "value"),
    [("Inf", math.inf), ("-Inf", -math.inf), ("NaN", math.nan), ("NA", None), ("1e-05", 1e-5), ("TRUE", 1)],
)
def test_gml_values_as_r_and_igraph_write_them(word, value, tmp_path):
    file = tmp_path / "a.gml"
    file.write_text(f'graph [ node [ id 0 label "a Inf" ] node [ id 1 ] edge [ source 0 target 1 cost {word} ] ]')
    graph = build(str(file))
    assert graph.names == ("1", "a Inf")
    np.testing.assert_equal(graph.edge_attributes["cost"], [value])


@pytest.mark.parametrize(("pattern", "error"), [("%.2f", 1e-2), ("%.5f", 1e-5), ("%.3g", 1e-3)])
def test_rounded_weights_are_normalized_and_wrong_ones_refused(pattern, error, tmp_path, caplog):
    graph = build("lollipop:11")
    exact = mixing(graph).dense()
    file = str(tmp_path / "w.csv")
    np.savetxt(file, exact, pattern, ",")
    found = mixing(graph, "given", matrix=file)
    assert "is normalized" in caplog.text
    np.testing.assert_allclose(found.weights, exact[graph.tail, graph.head], atol=error)
    exact[0, 0] += 10 * error
    np.savetxt(file, exact, pattern, ",")
    with pytest.raises(GraphError, match="row 0 sums to"):
        mixing(graph, "given", matrix=file)
