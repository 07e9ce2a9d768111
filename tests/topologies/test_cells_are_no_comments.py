"""Tables of links as pandas and spreadsheets write them: every cell arrives, whatever marks it has."""

import csv
import random

import pandas as pd
import pytest

from decentral.errors import GraphError
from topologies import from_file

pytestmark = pytest.mark.core
CELLS = {
    "delivered": ["98%", "7%", "99.5%", "100 %", "0.1%"],
    "% lost": ["2", "0.5", "#N/A", "#DIV/0!", "#REF!", "#VALUE!"],
    "address": ["12 Main St #B", "Calle 5 # 12-30", "Room #4", "#7 Dock Rd", "fe80::1%eth0", "Unit # 4, Oslo"],
    "page": ["https://example.org/a#top", "https://example.org/a%20b", "{A1B2-C3}", "#ops", "95% uptime"],
    "# hops": ["3", "12"],
}
NAMES = [
    list("0123456"),
    list("abcdefg"),
    [f"Calle {n} # {n + 3}-10" for n in range(7)],
    [f"#team{n}" for n in range(7)],
]


def written(seed, path):
    """Write a ring, and some rows that are no links. Return the separator."""
    draw = random.Random(seed)
    names = draw.choice(NAMES)
    pairs = [(i, (i + 1) % 7, 1) for i in range(7)] + [(i, i + 2, 0) for i in range(3)]
    draw.shuffle(pairs)
    columns = [*draw.sample(list(CELLS), draw.randint(1, 4)), "connected", "ms"]
    draw.shuffle(columns)
    rows = []
    for i, j, connected in pairs:
        cells = {name: draw.choice(choices) for name, choices in CELLS.items()}
        cells |= {"connected": connected, "ms": draw.randint(2, 300)}
        rows.append({"source": names[i], "target": names[j]} | {name: cells[name] for name in columns})
    separator = draw.choice(",;\t")
    quoting = draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_NONNUMERIC])
    keys = {"lineterminator": draw.choice(["\n", "\r\n"]), "encoding": draw.choice(["utf-8", "utf-8-sig"])}
    pd.DataFrame(rows).to_csv(path, sep=separator, index=False, quoting=quoting, **keys)
    return separator


@pytest.mark.parametrize("seed", range(150))
@pytest.mark.slow
def test_a_table_has_the_cells_that_pandas_reads(seed, tmp_path):
    path = tmp_path / "links.csv"
    table = pd.read_csv(path, sep=written(seed, path), dtype=str, encoding="utf-8-sig")
    expected = {}
    for row in table[table["connected"] == "1"].to_dict("records"):
        ends = row.pop("source"), row.pop("target")
        expected[ends] = {name: as_read(cell) for name, cell in row.items()}
    graph = from_file.read(str(path))
    found = {}
    for link, arc in enumerate(graph.listed.arcs):
        ends = tuple(graph.names[agent] if graph.names else str(agent) for agent in (graph.tail[arc], graph.head[arc]))
        found[ends] = {name: cells[link] for name, cells in graph.listed.attributes.items()}
    assert found == expected


def as_read(cell):
    if pd.isna(cell):
        return None
    try:
        return float(cell)
    except ValueError:
        return cell


@pytest.mark.parametrize(
    "text",
    [
        "0,1,98%,1\n1,2,95%,1\n2,0,91%,1\n",
        "0 1 98% 1\n1 2 95% 1\n2 0 91% 1\n",
        "0,1 # first, of three\n1,2 # second, of three\n2,0 # third, of three\n",
        "source,target\n# a note, with a comma\n0,1#first\n1,2 % second\n#0,3\n2,0\n",
        "source,target\na,b # first\nb,c\nc,a # last, at last\n",
        "source,target,connected\n0,1,yes\n1,2,yes # slow\n2,0,yes\n",
        "0,1,{'weight': 2, 'ms': 3}\n1,2,{}\n2,0,{'weight': 1}\n",
    ],
)
def test_comments_are_still_comments(text, tmp_path):
    (tmp_path / "links.csv").write_text(text)
    graph = from_file.read(str(tmp_path / "links.csv"))
    assert (graph.n_agents, graph.n_arcs) == (3, 6)


def test_an_error_value_is_no_node(tmp_path):
    (tmp_path / "links.csv").write_text("source,target\na,b\nb,#REF!\nc,a\n")
    with pytest.raises(GraphError, match="#REF!"):
        from_file.read(str(tmp_path / "links.csv"))
