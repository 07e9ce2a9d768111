"""A separator that may be part of the names is not guessed, and the namespace of an XML file does not matter."""

import networkx as nx
import pytest

from decentral.errors import GraphError
from topologies.from_file import read

KITE = [(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)]
STAR = [(0, 1), (0, 2), (0, 3)]


def written(folder, name, line, edges):
    file = folder / "graph.txt"
    file.write_text("".join(line.format(name.format(i), name.format(j)) + "\n" for i, j in edges))
    return str(file)


@pytest.mark.parametrize("edges", [KITE, STAR], ids=["kite", "star"])
@pytest.mark.parametrize(
    ("name", "line", "separator"),
    [("Graz,+AT{}", "{} {} 7", "space"), ("r{};eu", "{} {}", "space"), ("r{}|eu", "{} {}", "space"), ("r{};eu", "{},{}", "comma")],
)  # fmt: skip
def test_an_ambiguous_separator_must_be_given(name, line, separator, edges, tmp_path):
    file = written(tmp_path, name, line, edges)
    with pytest.raises(GraphError, match=f'graph.params.separator = .*"{separator}"'):
        read(file, component="largest")
    graph = read(file, separator=separator, format="edges")
    assert graph.names == tuple(map(name.format, range(4))) and len(graph.edges) == len(edges)


@pytest.mark.parametrize(
    ("name", "line"), [("Site {}", "{},{}"), ("Graz, AT {}", "{}\t{}"), ("r{}", "{},{},2024-01-01 12:00,5"), ("r{}", "{}, {}")]
)  # fmt: skip
def test_spaces_in_cells_are_no_ambiguity(name, line, tmp_path):
    assert read(written(tmp_path, name, line, KITE), format="edges").names == tuple(map(name.format, range(4)))


@pytest.mark.parametrize(
    ("format", "namespace", "other"),
    [
        ("graphml", 'graphdrawing.org/xmlns"', 'graphdrawing.org/xmlns/graphml"'),
        ("gexf", 'xmlns="http://www.gexf.net/1.2draft"', 'xmlns="http://gexf.net/1.2"'),
    ],
)
def test_another_namespace_after_an_empty_line(format, namespace, other, tmp_path):
    file = tmp_path / f"kite.{format}"
    getattr(nx, f"write_{format}")(nx.Graph(KITE), file)
    assert namespace in file.read_text()
    file.write_text("\n" + file.read_text().replace(namespace, other))
    assert sorted(map(tuple, read(str(file)).edges.tolist())) == sorted(tuple(sorted(edge)) for edge in KITE)
