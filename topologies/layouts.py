"""The readings of rows of cells as a matrix, as neighbor lists or as an edge index. Text, JSON and arrays share them."""

import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from decentral.errors import GraphError

from .cells import numeric
from .links import Links, Options, of_matrix, whole_numbers
from .readings import Reading, is_consistent, reversed_share

SHAPES = {
    None: "a list of edges, of neighbors or of the rows of a matrix",
    "matrix": "an adjacency matrix, which has N rows of N numbers and optional names",
    "edge-index": "an edge index, which has two rows of equal length",
    "neighbor-rows": "a table whose row i has all neighbors of node i, counted from 0 or 1",
    "metis": 'a METIS graph, which has a line "N E" and then all neighbors of each of the nodes 1 … N',
}


def matrix(a: NDArray[np.float64], file: Path, options: Options, names: list[str] | None = None) -> Reading:
    """Read a square of numbers. It is exact if it is symmetric, or has the zeros or the row sums of a graph's matrix."""
    known = np.nan_to_num(a, posinf=0, neginf=0)
    joined = known != 0
    mutual = (joined == joined.T).all()
    hollow = not np.diag(joined).any()
    exact = (known == known.T).all() or np.isin(known, (0, 1)).all() or np.allclose(known.sum(axis=1), 1)
    if len(a) > 3:
        exact = exact or hollow or (mutual and not (names and joined.all()))
    elif len(a) == 3:
        exact = exact or (hollow and mutual)
    objection = ""
    has_two_ends = np.isin(known, (-1, 0, 1)).all() and (joined.sum(axis=0) == 2).all()
    has_row_numbers = (known[:, 0] == np.arange(len(a))).all() and (known != known.T).any()
    if (has_two_ends or has_row_numbers) and not hollow and len(a) > 2 and options.format is None:
        other = "an incidence matrix" if has_two_ends else "a table with numbered rows"
        objection = f'graph file "{file}" may be {other}. For an adjacency matrix, set graph.params.format = "matrix"'
    try:
        links = of_matrix(a, file, options, names)
    except GraphError as error:
        links = Links("adjacency matrix", [*map(str, range(len(a)))], np.argwhere(joined))
        objection = str(error)
    return Reading('format = "matrix"', links, bool(exact), objection)


def are_alike(cells: list[str]) -> bool:
    """Return whether the cells are all integers or all words, as the names of nodes are."""
    distinct = [*set(cells)]
    return all(distinct) and bool(whole_numbers(distinct) or not any(numeric([cell]) for cell in distinct))


def edge_index(rows: list[list[str]], options: Options) -> Iterator[Reading]:
    """Read a row of sources and a row of targets. A third row holds weights, unless the first numbers the columns."""
    if len(rows) not in (2, 3) or len({*map(len, rows)}) > 1:
        return
    width = len(rows[0])
    starts = {'format = "edge-index"': int(len(rows) == 3 and options.header is True)}
    numbers = [re.sub(r"^(V|Var|X)", "", cell) for cell in rows[0]]
    if len(rows) == 3 and not options.format and whole_numbers(numbers) in ([*range(width)], [*range(1, width + 1)]):
        starts['format = "edge-index", header = true'] = 1
    for keys, start in starts.items():
        links = Links.between("edge index", zip(rows[start], rows[start + 1], strict=True))
        exact = is_consistent(links) and "-1" not in links.nodes
        may_be_meant = width > len(rows) and are_alike(links.nodes) and (exact or (width > 4 and len(rows) == 2))
        if options.format == "edge-index" or (options.format is None and may_be_meant):
            yield Reading(keys, links, exact)


def neighbor_rows(rows: list[list[str]], first: int, format: str) -> Iterator[Reading]:
    """Read row i as the neighbors of node `first` + i. This is exact if each edge is listed at both of its ends."""
    nodes = [str(first + i) for i in range(len(rows))]
    if {cell for row in rows for cell in row} <= set(nodes):
        arcs = [(node, other) for node, row in zip(nodes, rows, strict=True) for other in row]
        links = Links.between(format, arcs, nodes, twice=True)
        yield Reading('format = "neighbor-rows"', links, reversed_share(links) == 1 and is_consistent(links))


def metis(rows: list[list[str]]) -> Iterator[Reading]:
    """Read a line "N E [flags [weights per node]]", and then the neighbors of the nodes 1 … N."""
    top = whole_numbers(rows[0]) or []
    if not 2 <= len(top) <= 4 or top[0] != len(rows) - 1:
        return
    has_sizes, has_node_weights, has_edge_weights = (flag == "1" for flag in f"{top[2] if top[2:] else 0:03}"[-3:])
    start = has_sizes + has_node_weights * (top[3] if top[3:] else 1)
    lists = [row[start :: 1 + has_edge_weights] for row in rows[1:]]
    first = 0 if any("0" in row for row in lists) else 1
    for reading in neighbor_rows(lists, first, "METIS"):
        if reading.exact and len(reading.links.pairs) == 2 * top[1]:
            yield Reading('format = "metis"', reading.links, True)


def refuse_columns(lists: dict[str, list[str]], what: str) -> None:
    """Raise GraphError if named lists are the columns of a table, such as "row" and "col", rather than neighbors."""
    lengths = {*map(len, lists.values())}
    if len(lengths) != 1 or len({*map(tuple, lists.values())}) < 2:
        return
    repeats = sum(len(set(cells)) < len(cells) for cells in lists.values())
    never_listed = not any(cell in lists for cells in lists.values() for cell in cells)
    if 2 * repeats > len(lists) or (never_listed and (len(lists) <= 3 or lengths == {2})):
        raise GraphError(
            f"{what} has {len(lists)} lists of equal length, which may be rows or columns of a table. Write one edge in "
            'each row, or set graph.params.format = "neighbors" if they list neighbors'
        )
