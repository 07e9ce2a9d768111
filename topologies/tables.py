"""Read a table as an adjacency matrix, neighbor lists or an edge list. An ambiguous table is rejected."""

from __future__ import annotations

import re
import unicodedata
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from decentral.errors import GraphError

from .attributes import columns_of
from .cells import ARROW, Row, numeric, rows_of
from .columns import CLEAR_ENDS, drop_absent, label, named_ends, position, refuse_other_ends
from .links import Links, Options, components, counted, listing, of_matrix, refuse_if_edges, whole_numbers

INDEX = ("", "unnamed: 0", "index", "idx", "id", "edge", "edge_id", "edgeid", "no", "no.", "nr", "row")
NO_NODES = ("na", "nan", "n/a", "#n/a", "null", "none", "?", "total", "sum")
VALUES = {"": "nan", "true": "1", "false": "0", "na": "nan"}
IF_EDGES = 'If it is an edge list, set graph.params.format = "edges"'


def table(text: str, file: Path, options: Options) -> Links:
    """Return the links of a text file in one of the three layouts. A title and a count above the table are skipped."""
    what = f'graph file "{file}"'
    rows = rows_of(text, what)
    if options.format == "neighbors" or (options.format is None and rows and all(map(_has_colon, rows))):
        return _neighbor_lists(rows, _has_list_header(rows, options))
    notes = []
    while len(rows) > 1 and len(filled := _filled(rows[0])) == 1 and not numeric(filled):
        notes.append(f'line {rows.pop(0).line} skipped as a title ("{filled[0]:.40}")')
    count = rows.pop(0) if _starts_with_count(rows) else None
    links = _read_layout(rows, file, what, options)
    if count:
        _check_count(links, int(_filled(count)[0]), f"{what}, line {count.line}")
        notes.append(f"line {count.line} is a count")
    links.notes[:0] = notes
    return links


def _starts_with_count(rows: list[Row]) -> bool:
    """Return whether the first row is a single number that counts the nodes or edges, and is not itself a node."""
    if len(rows) < 2:
        return False
    top = _filled(rows[0])
    if len(top) != 1 or not top[0].isdecimal():
        return False
    is_node = _are_neighbor_lists(rows) and any(top[0] in row.cells[1:] for row in rows[1:])
    return not is_node


def _read_layout(rows: list[Row], file: Path, what: str, options: Options) -> Links:
    """Read the rows as a matrix if they are one, else as neighbor lists if they are such, else as an edge list."""
    if options.format != "edges" and rows and (links := _matrix([row.cells for row in rows], file, options)):
        return links
    if options.format == "matrix":
        raise GraphError(f"{what} is not an adjacency matrix, which has N rows of N numbers and optional names")
    if options.format is None:
        header = _has_list_header(rows, options) and max(len(row.cells) for row in rows) > 2
        if _are_neighbor_lists(rows[1:] if header else rows):
            return _neighbor_lists(rows, header)
    return _edge_list(rows, what, options)


def _filled(row: Row) -> list[str]:
    return [cell for cell in row.cells if cell]


def _has_colon(row: Row) -> bool:
    return bool(re.search(r":( |$)", row.cells[0]))


def _check_count(links: Links, count: int, where: str) -> None:
    """Raise GraphError unless `count` is the number of nodes or of edges."""
    edges = len(np.unique(np.sort(links.pairs), axis=0))
    if count not in (len(links.nodes), len(links.pairs), edges):
        raise GraphError(
            f"{where} gives the count {count}, but {len(links.nodes)} nodes and {edges} edges follow: "
            "a node has no edge, or the file is incomplete. Correct or remove the line"
        )


# --- matrices ---


def _matrix(rows: list[list[str]], file: Path, options: Options) -> Links | None:
    """Return the links of an adjacency matrix, with or without names above and beside it, or None for another table."""
    height = len(rows)
    width = len(rows[0])
    if height > width + 2 and width < 4 and height > len(rows[-1]) + 1:
        return None
    for read in (_matrix_with_names_on_both_sides, _matrix_without_names, _matrix_with_names_on_one_side):
        if links := read(rows, file, options):
            return links
    if (a := _values(rows)) is not None and a.shape[1] > 3 and np.isin(a, (0, 1)).all():
        return of_matrix(a, file, options)  # refuses its shape
    return None


def _matrix_with_names_on_both_sides(rows: list[list[str]], file: Path, options: Options) -> Links | None:
    """Read a matrix whose first row and first column hold names. The cell in the corner may be missing."""
    top = rows[0]
    n = len(rows) - 1
    if len(top) not in (n, n + 1) or (a := _square([row[1:] for row in rows[1:]])) is None:
        return None
    above = top[-n:]
    beside = [row[0] for row in rows[1:]]
    spelled = {name.casefold(): name for name in beside}
    if len(spelled) == n:
        above = [spelled.get(name.casefold(), name) for name in above]
    distinct = all(above) and len(set(above)) == len(set(beside)) == n
    named = len(top) == n or not numeric(top[:1])
    if not distinct or not named:
        return None
    forced = options.format == "matrix"
    if set(above) == set(beside) and (forced or n > 2 or not top[0]):
        return of_matrix(a[:, [above.index(name) for name in beside]], file, options, beside)
    if (forced and n > 1) or (n > 2 and not named_ends(top) and _is_plausible_matrix(a)):
        return of_matrix(a, file, options, beside if numeric(above) else above)
    return None


def _matrix_without_names(rows: list[list[str]], file: Path, options: Options) -> Links | None:
    """Read a square of numbers. Raise GraphError if its rows may just as well be edges."""
    a = _square(rows)
    if a is None:
        return None
    if options.format == "matrix":
        return of_matrix(a, file, options)
    n = len(rows)
    if n < 3 or n == 3 and not _is_plausible_matrix(a):
        return None
    weighted = (a != a.T).any() and np.count_nonzero(np.diag(a)) > n / 2 and not np.isin(a, (0, 1)).all()
    if weighted and whole_numbers([cell for row in rows for cell in row[:2]]):
        raise GraphError(
            f'graph file "{file}" is ambiguous: its {n} rows may be edges with attributes, or a matrix that is not symmetric. '
            'Set graph.params.format = "edges" or "matrix"'
        )
    refuse_if_edges(a, file)
    return of_matrix(a, file, options)


def _matrix_with_names_on_one_side(rows: list[list[str]], file: Path, options: Options) -> Links | None:
    """Read a matrix that has names either in its first row or in its first column."""
    names_above = (rows[0], rows[1:])
    names_beside = ([row[0] for row in rows], [row[1:] for row in rows])
    for names, body in (names_above, names_beside):
        a = _square(body)
        if a is None or not len(set(names) - {""}) == len(names) == len(a) > 1:
            continue
        if options.format == "matrix" or len(a) > 2 and _is_plausible_matrix(a) and not named_ends(names, CLEAR_ENDS):
            return of_matrix(a, file, options, names)
    return None


def _values(rows: list[list[str]]) -> NDArray[np.float64] | None:
    try:
        return np.array(
            [[VALUES.get(cell.lower(), cell).replace(",", ".") for cell in row] for row in rows], np.float64
        )
    except ValueError:  # words, or rows of different lengths
        return None


def _square(rows: list[list[str]]) -> NDArray[np.float64] | None:
    return _values(rows) if rows and all(len(row) == len(rows) for row in rows) else None


def _is_plausible_matrix(a: NDArray[np.float64]) -> bool:
    """Whether a square of numbers is a matrix rather than a few edges with attributes."""
    a = np.nan_to_num(a)
    pattern = len(a) > 3 and ((a != 0) == (a.T != 0)).all() and not a.all()
    return bool((a == a.T).all() or np.isin(a, (0, 1)).all() or pattern or np.allclose(a.sum(axis=1), 1))


# --- neighbor lists ---


def _are_neighbor_lists(rows: list[Row]) -> bool:
    """Whether each node has one row, with all its neighbors or, as networkx writes it, with those not yet listed."""
    lists = {cells[0]: cells[1:] for cells in map(_filled, rows)}
    arcs = [(node, other) for node, others in lists.items() for other in others]
    if len(lists) < len(rows) or all(len(others) == 1 for others in lists.values()) or not arcs:
        return False
    known = set(arcs)
    if len(known) < len(arcs) or any(other not in lists or other == node for node, other in arcs):
        return False
    return all((other, node) in known for node, other in arcs) or not all(lists.values())


def _has_list_header(rows: list[Row], options: Options) -> bool:
    """Whether the first row would be a header above neighbor lists, such as "node,n1,n2"."""
    if len(rows) < 2 or options.header is False:
        return False
    top = _filled(rows[0])
    if options.format is None and named_ends(top, CLEAR_ENDS):
        return False
    if options.header:
        return True
    if numeric(top[:1]) and rows[0].cells[0] or _has_colon(rows[0]):
        return False
    if not rows[0].cells[0]:  # as pandas writes it above the index
        return len(top) > 1 and all(row.cells[0] for row in rows[1:])
    below = {cell for row in rows[1:] for cell in _filled(row)}
    has_keyword = re.fullmatch(r"(?i)node|vertex|agent|id|name", top[0]) or "neighbo" in "".join(top).lower()
    return top[0] not in below and len(top) > 1 and bool(has_keyword or numeric([*below]) and not below & {*top})


def _neighbor_lists(rows: list[Row], header: bool) -> Links:
    nodes, edges = [], []
    notes = [f"line {rows[0].line} is a header"] if header else []
    for row in rows[1:] if header else rows:
        first, *others = _filled(row)
        node, *after = re.split(r":(?: +|$)", first, maxsplit=1)
        after = after[0].split() if after and numeric(after[0].split()) else after
        nodes.append(node)
        edges += [(node, other) for other in after + others]
    return Links.between("neighbor lists", edges, nodes, notes=notes)


# --- edge lists ---


def _has_header(rows: list[Row], what: str) -> bool:
    """Return whether the first row names the columns, so that its cells are not nodes."""
    top = rows[0].cells
    if len(rows) < 2:
        return [cell.lower() for cell in top[:2]] in (["source", "target"], ["from", "to"])
    body = [row.cells for row in rows[1:] if row.cells != top]
    if not body or not top[0] and len(top) > 2 and all(top[1:]):
        return bool(body)
    ends = named_ends(top)
    named = [top[i] for i in ends] if ends else top[:2]
    if any(cell in named for cells in body for cell in cells[: max(ends or (1,)) + 1]):
        return False
    texts = [i for i, cell in enumerate(top) if cell and not numeric([cell])]
    if ends or _differs_in_kind(top, texts, body):
        return True
    if len(top) > 1 and {0, 1} <= {*texts}:
        raise GraphError(
            f'{what}, line {rows[0].line}: "{top[0]}" and "{top[1]}" appear in no other edge. Set graph.params.header = true '
            "if the line names the columns, or false if it is an edge of a graph that is not connected"
        )
    return False


def _differs_in_kind(top: list[str], texts: list[int], body: list[list[str]]) -> bool:
    """Return whether the first row has text above numbers, or pandas' column numbers above text.

    `texts` are the columns in which the first row has text.
    """
    if any(all(numeric(cells[i : i + 1]) and cells[i:] for cells in body) for i in texts):
        return True
    return top == [*map(str, range(len(top)))] and not any(numeric(cells[:1]) for cells in body)


def _declared_nodes(rows: list[Row], what: str, options: Options) -> list[str] | None:
    """Read a first row "N E" or "N N E", which gives the numbers of nodes and edges.

    Returns:
        None if there is no such row. Otherwise all nodes if some have no edge, and an empty list if the edges name them all.
    """
    top = _size_line(rows)
    if top is None:
        return None
    n = top[0]
    edges = top[-1]
    names = [*{cell for row in rows[1:] for cell in row.cells[:2]}]
    ids = whole_numbers(names) or []
    first = min([1, *ids])
    ids_in_range = ids and first >= 0 and max(ids) < first + n
    isolated = len(names) < n <= 2 * len(names) and ids_in_range and edges > max(ids) + 1
    if len(names) != n and not isolated:
        return None
    if len(top) == 2 and n != edges and ids and edges <= max(ids) + 1 and options.header is None:
        if [*map(str, top)] in [row.cells[1::-1] for row in rows[1:]]:  # an edge, given in both directions
            return None
        raise GraphError(
            f'{what}, line {rows[0].line}: "{n} {edges}" may be an edge, or count the {n} nodes and {edges} edges that follow. '
            "Set graph.params.header = true for a count, or false for an edge"
        )
    return [str(first + i) for i in range(n)] if isolated else []


def _size_line(rows: list[Row]) -> list[int] | None:
    """Return the numbers of a first row "N E" or "N N E", if E edges follow, each in one direction or each in both."""
    top = whole_numbers(_filled(rows[0])) if len(rows) > 2 else None
    body = rows[1:]
    if not top or len(top) not in (2, 3) or top[0] != top[-2] or len(body) not in (top[-1], 2 * top[-1]):
        return None
    if len(body) != top[-1] and {tuple(row.cells[:2]) for row in body} != {tuple(row.cells[1::-1]) for row in body}:
        return None
    return top


def _has_index(rows: list[Row], what: str) -> bool:
    """Whether the first column of a table without a header numbers its rows."""
    first = whole_numbers([row.cells[0] for row in rows]) if len(rows) > 2 else None
    if not first or first[0] > 1 or first != [*range(first[0], first[0] + len(rows))]:
        return False
    if any(len(_filled(row)) < 3 for row in rows):
        return False
    tails, heads = ([row.cells[i] for row in rows] for i in (1, 2))
    if not any(numeric([cell]) for cell in tails + heads):
        return True
    other = Links.between("", zip(tails, heads, strict=True))
    simple = len(np.unique(other.pairs, axis=0)) == len(rows) and (other.pairs[:, 0] != other.pairs[:, 1]).all()
    alike = whole_numbers(heads) and (len({*tails}) == 1 or len({*heads}) > 1 and {*tails} & {*heads})
    if (
        simple
        and alike
        and not _weighted_path(first, tails, heads)
        and not components(len(other.nodes), other.pairs).any()
    ):
        raise GraphError(
            f"{what} is ambiguous: its first column may number the rows, or its third may hold weights. "
            "Add a header with source and target, or set graph.params.index = true or false. "
            'If a row lists a node and its neighbors, set graph.params.format = "neighbors"'
        )
    return False


def _weighted_path(first: list[int], second: list[str], third: list[str]) -> bool:
    """Whether two columns list a path or a ring, and the third is irregular, as weights are."""
    ends, weights = whole_numbers(second) or [], whole_numbers(third) or []
    if ends[:-1] != first[1:] or len(set(weights)) == len(weights):
        return False
    return len({weight < end for end, weight in zip(ends, weights, strict=True)}) > 1


def _edge_list(rows: list[Row], what: str, options: Options) -> Links:
    """Read a table that has one edge in each row."""
    notes = []
    header = None
    nodes = _declared_nodes(rows, what, options) if options.header is not False else None
    if nodes is not None:
        notes.append(f"line {rows[0].line} counts the nodes and edges")
        rows = rows[1:]
    elif rows and _takes_header(rows, what, options):
        top = rows[0]
        notes.append(f"line {top.line} is a header")
        rows = [row for row in rows if row.cells != top.cells]
        header = _aligned_header(top.cells, rows, options)
        if options.format is None:
            _refuse_matrix_with_names(header, rows, what)
    ends = _end_columns(rows, header, what, options)
    edges = [_edge(row, ends, what, options) for row in rows]
    links = Links.between("edge list", edges, nodes or (), notes=notes)
    if options.format is None:
        _check(links, rows, edges, what, bool(header and named_ends(header)))
    _apply_other_columns(links, rows, header, ends, what, options)
    return links


def _takes_header(rows: list[Row], what: str, options: Options) -> bool:
    """Return whether the first row is a header, according to the parameters or else to its content."""
    if options.header is not None:
        return options.header
    by_name = any(isinstance(column, str) for column in (options.source, options.target, options.mask))
    return by_name or _has_header(rows, what)


def _aligned_header(header: list[str], rows: list[Row], options: Options) -> list[str]:
    """Add an empty name to a header that is one cell shorter than all rows."""
    first_cells = [row.cells[0] for row in rows]
    if {len(row.cells) for row in rows} != {len(header) + 1} or len(set(first_cells)) < len(rows):
        return header
    if options.index is None and whole_numbers(first_cells) != [*range(1, len(rows) + 1)]:
        return [*header, ""]
    if options.index is not False:
        return ["", *header]  # R writes no name above the row numbers
    return header


def _refuse_matrix_with_names(header: list[str], rows: list[Row], what: str) -> None:
    """Raise GraphError if a column repeats the names of the header, as the row names of a matrix do."""
    if len(rows) > 2 and min(len(row.cells) for row in rows) == len(header) > len(rows):
        values = ({row.cells[i] for row in rows} for i in range(len(header)))
        if any(len(names) == len(rows) and names <= {*header} and not numeric([*names]) for names in values):
            raise GraphError(
                f"{what} looks like a matrix with names: put them in its first column, and remove other columns"
            )


def _cell(row: Row, column: int) -> str:
    return row.cells[column] if column < len(row.cells) else ""


def _edge(row: Row, ends: tuple[int, int], what: str, options: Options) -> list[str]:
    """Return the two nodes of a row. Raise GraphError if one is missing, or if the row is a chain "a -- b -- c"."""
    edge = [_cell(row, i) for i in ends]
    chain = any(cell != "-" and ARROW.fullmatch(cell) for cell in row.cells[2:-1]) and options.format is None
    if chain or not all(edge) or any(end.count("(") != end.count(")") for end in edge):
        raise GraphError(f'{what}, line {row.line}: "{" ".join(_filled(row)):.60}" is not an edge; give two agents')
    return edge


def _apply_other_columns(
    links: Links, rows: list[Row], header: list[str] | None, ends: tuple[int, int], what: str, options: Options
) -> None:
    """Check that no other columns could be the endpoints, and remove the links that a column marks as absent."""
    width = max((len(row.cells) for row in rows), default=2)
    columns = [[_cell(row, i) for row in rows] for i in range(max(width, 2))]
    links.edge_data = columns_of([row.attributes for row in rows])
    links.edge_data |= {name: columns[i] for i, name in enumerate((header or [])[:width]) if name and i not in ends}
    if width > 2:
        if options.source is None and options.index is None:
            refuse_other_ends(columns, ends, header, what)
        used = [label(i, header) for i in ends]
        links.notes.append(f"columns {used[0]} and {used[1]} used, {counted(width - 2, 'other')} left out")
    if options.mask:
        masking = position("mask", options.mask, header, width, what)
        drop_absent(links, {label(masking, header): columns[masking]}, label(masking, header), what)
    elif options.mask is None and width > 2:
        further = [i for i in range(width) if i not in ends and not (i == 0 and len({*columns[0]}) == len(rows))]
        drop_absent(links, {label(i, header): columns[i] for i in further}, None, what)


def _end_columns(rows: list[Row], header: list[str] | None, what: str, options: Options) -> tuple[int, int]:
    """The two columns that the parameters or the header name, or else the first two after an index."""
    narrowest = min((len(row.cells) for row in rows), default=0)
    if options.source is not None and options.target is not None:
        width = max((len(row.cells) for row in rows), default=2)
        source = position("source", options.source, header, width, what)
        target = position("target", options.target, header, width, what)
        if source == target:
            raise GraphError(f"{what}: source and target are both column {label(source, header)}; give two columns")
        return source, target
    if header and (ends := named_ends(header)):
        return ends
    index = options.index
    if index is None and header and narrowest > 2 and header[0].lower() in INDEX:
        index = len({row.cells[0] for row in rows}) == len(rows)
    elif index is None and options.format is None and (not header or numeric(header[:1])):
        index = _has_index(rows, what)
    return (1, 2) if index else (0, 1)


def _check(links: Links, rows: list[Row], edges: list[list[str]], what: str, labeled: bool) -> None:
    """Refuse a table that is probably not an edge list, and warn of names that are probably mistakes."""
    words = [node for node in links.nodes if not numeric([node])]
    if words and len(words) < len(links.nodes) and all(word.lower() in NO_NODES for word in words):
        line = next(row.line for row, edge in zip(rows, edges, strict=True) if words[0] in edge)
        raise GraphError(
            f'{what}, line {line}: "{words[0]}" looks like a missing value or a total, because the other nodes are numbers; remove the line'
        )
    filled = [_filled(row) for row in rows]
    if not labeled and max(map(len, filled), default=0) > 2:
        fractional = not words and not whole_numbers(links.nodes)
        if fractional or _resembles_matrix(links, filled):
            lengths = " or ".join(map(str, sorted({len(row.cells) for row in rows})))
            raise GraphError(
                f"{what} looks like a matrix, but has {len(rows)} rows of {lengths} cells; "
                f"an adjacency matrix has N rows of N numbers. {IF_EDGES}"
            )
        _refuse_neighbor_lists(set(links.nodes), filled, what)
    _warn_of_names(links, words, what)


def _resembles_matrix(links: Links, filled: list[list[str]]) -> bool:
    """Return whether rows that were read as edges look like a matrix with missing or extra cells."""
    width = max(map(len, filled))
    loops = (links.pairs[:, 0] == links.pairs[:, 1]).any()
    nearly_square = width > 3 and abs(len(filled) - width) < 3
    if nearly_square and (loops or "0" in links.nodes and any("0" in cells[2:] for cells in filled)):
        return len(filled) > 2
    return bool(len(filled) > 2 and len(links.nodes) < 3 and loops)


def _refuse_neighbor_lists(nodes: set[str], filled: list[list[str]], what: str) -> None:
    """Raise GraphError if the cells after the second column look like further neighbors."""
    lengths = {*map(len, filled)}
    further = [cell for cells in filled for cell in cells[2:]]
    if len(lengths) > 1 and len({*further}) > 1 and 2 * sum(cell in nodes for cell in further) > len(further):
        raise GraphError(
            f"{what} has rows of different lengths, with names of nodes after the second column. "
            f'If a row lists a node and its neighbors, set graph.params.format = "neighbors". {IF_EDGES}'
        )
    one_row_each = len({cells[0] for cells in filled}) == len(filled) == len(nodes) > 4
    no_repeats = all(len({*cells}) == len(cells) for cells in filled)
    if max(lengths) > 3 and one_row_each and nodes >= {*further} and no_repeats:
        raise GraphError(
            f"{what} has a row for each node, with names of nodes after the second column. "
            f'If these are its neighbors, set graph.params.format = "neighbors". {IF_EDGES}'
        )


def _warn_of_names(links: Links, words: list[str], what: str) -> None:
    """Set a warning if the names that are not numbers, `words`, look like typing errors."""
    spellings: dict[str, list[str]] = {}
    for node in words:
        normalized = " ".join(unicodedata.normalize("NFKC", node).casefold().rstrip(".").split())
        spellings.setdefault(normalized, []).append(node)
    if alike := next((names for names in spellings.values() if len(names) > 1), None):
        links.warning = (
            f"{what}: {listing(alike)} differ only in case, spacing or punctuation, but are read as different agents"
        )
    elif 0 < len(words) <= 2 < len(links.nodes) - len(words):
        links.warning = f"{what}: the nodes are numbers, except for {listing(words)}; check the lines with these names"
