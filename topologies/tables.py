"""Find every reading of a text table: as neighbor lists, a matrix or edges. `readings.choose` decides among them."""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from decentral.errors import GraphError, counted, listing
from decentral.graph.graph import columns_of

from . import doubts, layouts, measured, sites
from .cells import ARROW, SPREADSHEET_ERROR, Row, numeric, rows_of
from .columns import CLEAR_ENDS, TIME, column_of_times, drop_absent, label, named_ends, position, refuse_other_ends
from .links import ENTRIES, MOST_ROWS, Links, Options, refuse_size, whole_numbers
from .readings import Reading, choose, is_consistent, reversed_share

INDEX = ("", "unnamed: 0", "index", "idx", "id", "edge", "edge_id", "edgeid", "no", "no.", "nr", "row")
NO_NODES = ("na", "nan", "n/a", "#n/a", "null", "none", "?", "total", "sum")
VALUES = {"": "nan", "true": "1", "false": "0", "na": "nan"}
SYNTAX = re.compile(r"^[\[\]:=]|[,:;]$|--|->|^\.+$|:\d*\.\d+$|^[^(]*\)|\([^)]*$|^[^\[]*\]|\[[^\]]*$")
"""What remains in a name if a line was split in the wrong places."""
IF_NEIGHBORS = 'may list a node and its neighbors in each row. If so, set graph.params.format = "neighbors"'
IF_EDGES = 'If it is an edge list, set graph.params.format = "edges"'


def table(text: str, file: Path, options: Options) -> Links:
    """Return the links of a text file. Raise GraphError unless it has exactly one reading."""
    what = f'graph file "{file}"'
    _refuse_large_network(text, what, options)
    rows = rows_of(text, what, options.separator)
    if of_sites := sites.of_table(rows, options, what):
        return of_sites
    if ENTRIES in options.measured:
        if entries := measured.matrix(rows, options, what):
            doubts.settle_thousands(entries, options.decimal, ";" in text, what)
            return entries
        options = replace(options, format=options.format or "edges")
    if options.time is None and options.format in (None, "edges") and (time := _time_column(rows, options)):
        options = replace(options, format="edges", time=time)
    if options.format == "neighbors":
        links = _neighbor_lists(rows, _has_list_header(rows, options))
        doubts.check_one_row_each([*map(_filled, rows)], options, what)
        return links
    if options.format is None and rows and all(map(_has_colon, rows)):
        layouts.refuse_columns(dict(map(_node_and_neighbors, rows)), what)
        links = _neighbor_lists(rows, _has_list_header(rows, options))
    else:
        try:
            links = _only_reading(rows, file, what, options)
        except GraphError as error:
            if options.format in (None, "matrix"):
                _refuse_words_in_matrix(rows, what)
            if found := SPREADSHEET_ERROR.search(text):
                raise GraphError(f"{error}. A cell has the error value of a spreadsheet, {found[0]}") from None
            raise
    if errors := list(filter(SPREADSHEET_ERROR.fullmatch, links.nodes)):
        raise GraphError(
            f"{what} has the error value of a spreadsheet, {errors[0]}, in place of a node. Correct that cell"
        )
    if options.format is None and links.matrix is None:
        _refuse_syntax_in_names(links, what)
    if options.header is None:
        doubts.note_column_numbers(links, rows, text, file, what)
    doubts.settle_thousands(links, options.decimal, ";" in text, what)
    return links


def _time_column(rows: list[Row], options: Options) -> str | None:
    """Return the name of a column of times, if the header has one. A "t" may also be a target, or a node."""
    header = next((row.cells for row in rows if len(_filled(row)) > 1), [])
    if len(header) < 3 or options.header is False or any(numeric([cell]) for cell in header):
        return None
    names = [name for name in header if TIME.fullmatch(name) and name not in (options.source, options.target)]
    return next((name for name in names if len(name) > 1 or named_ends(header)), None)


def _refuse_large_network(text: str, what: str, options: Options) -> None:
    """Raise GraphError if a part of the table shows that it has too many nodes. Reading all of it may take minutes."""
    if options.most_nodes is None:
        return
    lines = text.strip().splitlines()
    if len(lines) > MOST_ROWS and ENTRIES in options.measured:
        for row in rows_of(lines[-1], what, options.separator):
            refuse_size(len(row.cells) - 1, MOST_ROWS, what)
    if len(lines) > 4 * options.most_nodes:
        sample = lines[:100] + lines[100 :: len(lines) // (2 * options.most_nodes)]
        rows = [row for row in rows_of("\n".join(sample), what, options.separator) if len(_filled(row)) > 1]
        if rows:
            ends = _end_columns(rows[1:], rows[0].cells, what, options)
            refuse_size(len({_cell(row, end) for row in rows[1:] for end in ends}), options.most_nodes, what)


def _only_reading(rows: list[Row], file: Path, what: str, options: Options) -> Links:
    """Try each format that the parameters allow. A title and a count above the table are skipped."""
    notes = []
    whole = [*_positional_readings(rows, options), *_list_readings(rows, what, options)]
    while len(rows) > 1 and len(filled := _filled(rows[0])) == 1 and not re.fullmatch(r"[\d.,:eE+-]*\d", filled[0]):
        notes.append(f'line {rows.pop(0).line} skipped as a title ("{filled[0]:.40}")')
    count = None
    if len(rows) > 1 and len(filled := _filled(rows[0])) == 1 and filled[0].isdecimal():
        count = rows.pop(0)
        notes.append(f"line {count.line} is a count")
    readings = []
    if notes:
        whole = [reading for reading in whole if reading.exact and 0 in reading.links.pairs]
        readings = [*_positional_readings(rows, options), *_list_readings(rows, what, options)]
    if rows and options.format in (None, "matrix"):
        readings += _matrix_readings([row.cells for row in rows], file, options)
    if options.format in (None, "edges"):
        try:
            readings += _edge_readings(rows, what, options)
        except GraphError:
            if all(one.objection and not one.exact and "matrix" not in one.keys for one in readings + whole):
                raise
    for reading in readings:
        reading.links.notes[:0] = notes
        if count:
            _check_count(reading, int(_filled(count)[0]), f"{what}, line {count.line}")
    if not readings and not whole:
        raise GraphError(f"{what} is not {layouts.SHAPES[options.format]}")
    return choose(sorted(readings + whole, key=_preference), options, what)


def _preference(reading: Reading) -> int:
    """Order the readings of one graph, which may differ in the names of its nodes."""
    if reading.links.format == "adjacency matrix" and len(reading.links.nodes) > 2:
        return 1
    return {"neighbor lists": 0, "edge list": 2}.get(reading.links.format, 3)


def _positional_readings(rows: list[Row], options: Options) -> Iterator[Reading]:
    """Yield the readings in which the position of a row says what it holds."""
    if not rows or (options.format is None and (options.header, options.index) != (None, None)):
        return
    cells = [*map(_filled, rows)]
    yield from layouts.edge_index(cells, options)
    if options.format in (None, "metis"):
        yield from layouts.metis(cells)
    all_are_listed = len({cell for row in cells for cell in row}) == len(rows)
    if options.format in (None, "neighbor-rows") and all_are_listed:
        for first in (0, 1):
            yield from (reading for reading in layouts.neighbor_rows(cells, first, "neighbor rows") if reading.exact)


def _refuse_syntax_in_names(links: Links, what: str) -> None:
    """Raise GraphError if the name of a node holds punctuation of another format, or is a list of other nodes."""
    nodes = set(links.nodes)
    odd = []
    for name in links.nodes:
        parts = re.findall(r"[^\s,;:|()]+", name)
        if SYNTAX.search(name) or (parts != [name] and nodes.issuperset(parts)):
            odd.append(name)
    if len(odd) > 1 or (odd and not re.fullmatch(r"\w+:", odd[0])):
        raise GraphError(
            f"{what}, read as {links.format}, has the nodes {listing(odd, 3):.100}. Write two names in each line; "
            'or, if these are names, set graph.params.format = "edges" or "neighbors"'
        )


def _filled(row: Row) -> list[str]:
    return [cell for cell in row.cells if cell]


def _has_colon(row: Row) -> bool:
    return bool(re.search(r":( |$)", row.cells[0]))


def _check_count(reading: Reading, count: int, where: str) -> None:
    """Object to a reading unless `count` is its number of nodes or of edges."""
    links = reading.links
    edges = len(np.unique(np.sort(links.pairs), axis=0))
    if count not in (len(links.nodes), len(links.pairs), edges):
        reading.exact = False
        reading.objection = (
            f"{where} gives the count {count}, but {len(links.nodes)} nodes and {edges} edges follow: "
            "a node has no edge, or the file is incomplete. Correct or remove the line"
        )


# --- matrices ---


def _matrix_readings(rows: list[list[str]], file: Path, options: Options) -> Iterator[Reading]:
    """Yield the readings as an adjacency matrix, with or without names above and beside it."""
    if len(rows) > len(rows[-1]) + 1:
        return
    top = rows[0]
    beside = [row[0] for row in rows]
    forced = options.format == "matrix"
    labeled = _matrix_with_names_on_both_sides(rows, file, options)
    a = _square(rows)
    if labeled and a is not None and top[0]:  # the corner holds a number
        for header, reading in ((True, labeled), (False, layouts.matrix(a, file, options))):
            if options.header in (None, header):
                yield replace(reading, keys=f"{reading.keys}, header = {str(header).lower()}")
    elif labeled:
        yield labeled
    elif a is not None:
        reading = layouts.matrix(a, file, options)
        if forced or len(a) > 3 or (reading.exact and len(a) > 1 and (len(a) == 3 or a[0, 0] == a[1, 1])):
            yield reading
    for names, body in ((top, rows[1:]), (beside, [row[1:] for row in rows])):
        a = _square(body)
        if a is not None and len(set(names) - {""}) == len(names) == len(a) > 1:
            reading = layouts.matrix(a, file, options, names)
            if forced or (len(a) > 2 and reading.exact and not named_ends(names, CLEAR_ENDS)):
                yield reading


def _matrix_with_names_on_both_sides(rows: list[list[str]], file: Path, options: Options) -> Reading | None:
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
    if not all(above) or not len(set(above)) == len(set(beside)) == n:
        return None
    if len(top) > n and numeric(top[:1]):
        is_numbered = (
            beside[-1] not in ("0", "1")
            and n > 1
            and above == beside
            and whole_numbers(above) in ([*range(n)], [*range(1, n + 1)])
        )
        return layouts.matrix(a, file, options, beside) if is_numbered else None
    forced = options.format == "matrix"
    if set(above) == set(beside) and (forced or n > 2 or not top[0] or len(top) == n):
        return layouts.matrix(a[:, [above.index(name) for name in beside]], file, options, beside)
    reading = layouts.matrix(a, file, options, beside if numeric(above) else above)
    if n > 1 and (forced or (reading.exact and (n > 2 or a[0, 0] == a[1, 1]) and not named_ends(top, CLEAR_ENDS))):
        return reading
    return None


def _refuse_words_in_matrix(rows: list[Row], what: str) -> None:
    """Raise GraphError that names the first cell which is no number, if the table has the shape of an adjacency matrix."""
    for names_above, names_beside in ((0, 0), (1, 0), (0, 1), (1, 1)):
        body = [row.cells[names_beside:] for row in rows[names_above:]]
        if len(body) < 3 or any(len(cells) != len(body) for cells in body):
            continue
        is_word = np.array([[_values([[cell]]) is None for cell in cells] for cells in body])
        has_names = is_word[0, 1:].all() or is_word[1:].all(axis=0).any()
        if is_word.any() and not has_names:
            i, j = np.argwhere(is_word)[0]
            raise GraphError(
                f'{what} looks like a matrix, but line {rows[names_above + i].line} has "{body[i][j]:.40}", which is '
                f"not a number: give 0 where there is no edge, and 1 where there is one. {IF_EDGES}"
            ) from None


def _values(rows: list[list[str]]) -> NDArray[np.float64] | None:
    try:
        return np.array(
            [[VALUES.get(cell.lower(), cell).replace(",", ".") for cell in row] for row in rows], np.float64
        )
    except ValueError:  # words, or rows of different lengths
        return None


def _square(rows: list[list[str]]) -> NDArray[np.float64] | None:
    return _values(rows) if rows and all(len(row) == len(rows) for row in rows) else None


# --- neighbor lists ---


def _list_readings(rows: list[Row], what: str, options: Options) -> Iterator[Reading]:
    """Read each row as a node and its neighbors. This is exact if every node has one row."""
    if options.format or not rows or len({row.cells[0] for row in rows[1:]}) < len(rows) - 1:
        return
    if options.header is None and rows[0].cells[0] == str(len(rows) - 1) and len(rows[0].cells) == 2:
        below = _neighbor_lists(rows, True)
        if reversed_share(below) == 1 and rows[0].cells[1] == str(len(below.pairs) // 2):
            yield Reading('format = "neighbors", header = true', below, is_consistent(below))
    header = _has_list_header(rows, options) and max(len(row.cells) for row in rows) > 2
    lengths = [len(_filled(row)) for row in rows[header:]]
    if set(lengths) in ({1}, {2}) or len({row.cells[0] for row in rows[header:]}) < len(lengths):
        return
    links = _neighbor_lists(rows, header)
    complete = len(links.nodes) == len(lengths) and lengths == [len(set(_filled(row))) for row in rows[header:]]
    reading = Reading('format = "neighbors"', links, complete and is_consistent(links))
    if not complete or (reversed_share(links) < 1 and min(lengths) > 1):  # networkx leaves the last row empty
        reading.objection = f"{what} {IF_NEIGHBORS}. {IF_EDGES}"
    is_possible = max(lengths) > 2 and layouts.are_alike(links.nodes) and not named_ends(rows[0].cells, CLEAR_ENDS)
    if complete or (is_possible and options.index is None):
        yield reading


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
        node, others = _node_and_neighbors(row)
        nodes.append(node)
        edges += [(node, other) for other in others]
    return Links.between("neighbor lists", edges, nodes, notes=notes)


def _node_and_neighbors(row: Row) -> tuple[str, list[str]]:
    first, *others = _filled(row)
    node, *after = re.split(r":(?: +|$)", first, maxsplit=1)
    after = after[0].split() if after and numeric(after[0].split()) else after
    return node, [other.removesuffix(",") for other in after + others]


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


def _declared_nodes(rows: list[Row]) -> list[str] | None:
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
    return [str(first + i) for i in range(n)] if isolated else []


def _size_line(rows: list[Row]) -> list[int] | None:
    """Return the numbers of a first row "N E" or "N N E", if E edges follow, each in one direction or each in both."""
    top = whole_numbers(_filled(rows[0])) if len(rows) > 1 else None
    body = rows[1:]
    if not top or len(top) not in (2, 3) or top[0] != top[-2] or len(body) not in (top[-1], 2 * top[-1]):
        return None
    if len(body) != top[-1] and {tuple(row.cells[:2]) for row in body} != {tuple(row.cells[1::-1]) for row in body}:
        return None
    return top


def _edge_readings(rows: list[Row], what: str, options: Options) -> list[Reading]:
    """Return the readings with one edge in each row. The first row may be a header, or count the nodes and edges."""
    nodes = _declared_nodes(rows) if options.header is not False else None
    if nodes is not None:
        below = _readings_of_columns(rows[1:], None, nodes, what, options)
        note = "counts the nodes and edges"
    elif rows and (_takes_header(rows, what, options) or (options.header is None and _numbers_columns(rows))):
        body = [row for row in rows[1:] if row.cells != rows[0].cells or numeric(row.cells)]
        headers = _aligned_headers(rows[0].cells, body, options)
        below = [one for header in headers for one in _readings_of_columns(body, header, [], what, options)]
        note = "is a header"
    else:
        return _readings_of_columns(rows, None, [], what, options)
    for reading in below:
        reading.links.notes.insert(0, f"line {rows[0].line} {note}")
        reading.keys += ", header = true"
    may_be_edge = numeric(rows[0].cells) and numeric(rows[-1].cells[:2]) and rows[0].cells[:1] != rows[0].cells[1:2]
    if options.header is None and may_be_edge and not nodes:
        with suppress(GraphError):
            whole = _readings_of_columns(rows, None, [], what, options)
            for reading in whole:
                reading.keys += ", header = false"
            return below + whole
    return below


def _numbers_columns(rows: list[Row]) -> bool:
    """Return whether the first row is 0, 1, … above a column of decimals, as pandas writes unnamed columns."""
    top = rows[0].cells
    has_decimals = len(rows) > 1 and all("." in _cell(row, len(top) - 1) for row in rows[1:])
    return has_decimals and top == [*map(str, range(len(top)))]


def _readings_of_columns(
    rows: list[Row], header: list[str] | None, nodes: list[str], what: str, options: Options
) -> list[Reading]:
    """Return the reading of the usual two columns, and that of the next two if the first may number the rows."""
    ends = _end_columns(rows, header, what, options)
    is_open = options.format is None and options.index is None and (not header or numeric(header[:1]))
    index = whole_numbers([row.cells[0] for row in rows]) if is_open and len(rows) > 1 else None
    is_counting = index and index[0] in (0, 1) and index == [*range(index[0], index[0] + len(rows))]
    if not is_counting or not layouts.are_alike([_cell(row, i) for row in rows for i in (1, 2)]):
        return [_edge_list(rows, header, nodes, ends, what, options)]
    indexed = _edge_list(rows, header, nodes, (1, 2), what, replace(options, index=True, format="edges"))
    if not numeric(indexed.links.nodes):
        return [indexed]
    indexed.objection = (
        f"{what}: its first column may number the rows, or its third may hold weights. "
        "Add a header with source and target, or set graph.params.index = true or false"
    )
    plain = _edge_list(rows, header, nodes, ends, what, options)
    has_one_weight = len({row.cells[2] for row in rows}) == 1 and rows[0].cells[2] not in plain.links.nodes
    if not indexed.exact or has_one_weight or len(rows[0].cells) > len(rows) + 2:
        return [plain]
    return [plain, indexed]


def _edge_list(
    rows: list[Row], header: list[str] | None, nodes: list[str], ends: tuple[int, int], what: str, options: Options
) -> Reading:
    """Read two columns as the ends of edges. Raise GraphError if the table is no edge list."""
    edges = [_edge(row, ends, what, options) for row in rows]
    links = Links.between("edge list", edges, nodes)
    labeled = bool(header and named_ends(header) and not named_ends(header, [("3", "4")]))  # unlike V1 … V4
    reading = Reading('format = "edges"', links, True)
    if any(len(row.cells) > 2 for row in rows):
        reading.keys += f", source = {ends[0] + 1}, target = {ends[1] + 1}"
    if options.format is None:
        _refuse_matrix_with_names(header or [], rows, what)
        _check(links, rows, edges, what, labeled)
        if not labeled and _leaves_out_nodes(set(links.nodes), rows, max(ends) + 1, bool(header)):
            reading.exact = False
            reading.objection = f"{what} {IF_NEIGHBORS}. {IF_EDGES}"
    try:
        _apply_other_columns(links, rows, header, ends, what, options)
    except GraphError as error:
        reading.objection = str(error)
    has_loops = (links.pairs[:, 0] == links.pairs[:, 1]).any()
    reading.exact = reading.exact and not has_loops and is_consistent(links)
    if reading.exact and not labeled and any(len(row.cells) > 2 for row in rows):
        reading.exact = "-1" not in links.nodes and _has_regular_attributes(rows, edges, max(ends) + 1)
    return reading


def _has_regular_attributes(rows: list[Row], edges: list[list[str]], start: int) -> bool:
    """Return whether all rows have equally many cells, and those from `start` on agree in both directions."""
    attributes: dict[tuple[str, ...], Row] = {}
    for edge, row in zip(edges, rows, strict=True):
        if attributes.setdefault(tuple(sorted(edge)), row).cells[start:] != row.cells[start:]:
            return False
    return len({len(_filled(row)) for row in rows}) == 1


def _leaves_out_nodes(nodes: set[str], rows: list[Row], start: int, has_header: bool) -> bool:
    """Return whether the cells from column `start` on look like further nodes, and not like columns of attributes."""
    further = [cell for row in rows for cell in row.cells[start:] if cell]
    lengths = {len(_filled(row)) - start for row in rows}
    if further and not has_header and nodes.issuperset(further) and not numeric(further):
        return True
    if len(further) < 2 or (len(rows) > 1 and len(set(further)) < 2) or not layouts.are_alike(further):
        return False
    if max(lengths) > len(rows) and numeric(further) == numeric([*nodes]):
        return True
    if len(lengths) > 1:
        return 2 * sum(cell in nodes for cell in further) > len(further)
    one_row_each = len({row.cells[0] for row in rows}) == len(rows) == len(nodes)
    no_repeats = all(len(set(row.cells)) == len(row.cells) for row in rows)
    return one_row_each and no_repeats and nodes >= set(further) and max(lengths) > 1


def _takes_header(rows: list[Row], what: str, options: Options) -> bool:
    """Return whether the first row is a header, according to the parameters or else to its content."""
    if options.header is not None:
        return options.header
    by_name = any(isinstance(column, str) for column in (options.source, options.target, options.mask, options.time))
    by_name = by_name and options.mask not in rows[0].attributes
    return by_name or _has_header(rows, what)


def _aligned_headers(header: list[str], rows: list[Row], options: Options) -> list[list[str]]:
    """Return the ways to complete a header that is one cell short. R and pandas print no name above the row names."""
    first_cells = [row.cells[0] for row in rows]
    is_short = {len(row.cells) for row in rows} == {len(header) + 1}
    if not is_short or len(set(first_cells)) < len(rows) or options.index is False:
        return [header]
    if options.index or whole_numbers(first_cells) == [*range(1, len(rows) + 1)]:
        return [["", *header]]
    if options.format is None and layouts.are_alike([cell for row in rows for cell in row.cells[1:3]]):
        return [[*header, ""], ["", *header]]
    return [[*header, ""]]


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
    names = (header or [])[:width]
    if not header and width == 3 and ENTRIES in options.measured:
        names = ["", "", ENTRIES]
    links.edge_data |= {name: columns[i] for i, name in enumerate(names) if name and i not in ends}
    time = None
    if options.time:
        time = position("time", options.time, header, width, what)
        name = names[time] if time < len(names) else "time"
        links.edge_data[name] = columns[time]
        if time < min(ends) or isinstance(options.time, int):
            links.time = name
    if width > 2 and not header and options.time is None and (number := column_of_times(columns)):
        links.doubt = (
            f"{what}: column {number} may have the times of contacts. "
            f"Set graph.params.time = {number} for a time-varying graph, or false for a static one"
        )
    if width > 2:
        if options.source is None and options.index is None:
            refuse_other_ends(columns, ends, header, what)
        used = [label(i, header) for i in ends]
        links.notes.append(f"columns {used[0]} and {used[1]} used, {counted(width - 2, 'other')} left out")
    if options.mask and not any(options.mask in row.attributes for row in rows):
        masking = position("mask", options.mask, header, width, what)
        drop_absent(links, {label(masking, header): columns[masking]}, label(masking, header), what)
    elif options.mask is None and width > 2:
        further = [i for i in range(width) if i not in ends and not (i == 0 and len({*columns[0]}) == len(rows))]
        measurements = [i for i, name in enumerate(names) if name in options.measured]
        drop_absent(
            links, {label(i, header): columns[i] for i in further if i not in (time, *measurements)}, None, what
        )


def _end_columns(rows: list[Row], header: list[str] | None, what: str, options: Options) -> tuple[int, int]:
    """The two columns that the parameters or the header name, or else the first two that are neither an index nor times."""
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
    others = [1, 2, 3] if index else [0, 1, 2]
    if options.time:
        time = position("time", options.time, header, max((len(row.cells) for row in rows), default=3), what)
        others = [column for column in others if column != time]
    return others[0], others[1]


def _check(links: Links, rows: list[Row], edges: list[list[str]], what: str, labeled: bool) -> None:
    """Refuse a table that is probably not an edge list."""
    words = [node for node in links.nodes if not numeric([node])]
    if words and len(words) < len(links.nodes) and all(word.lower() in NO_NODES for word in words):
        line = next(row.line for row, edge in zip(rows, edges, strict=True) if words[0] in edge)
        raise GraphError(
            f'{what}, line {line}: "{words[0]}" looks like a missing value or a total, because the other nodes are numbers; remove the line'
        )
    numbers = set(links.nodes) - set(words)
    declared = [set(column) for column in zip(*edges[: len(numbers)], strict=True)]
    if 1 < len(numbers) == len(words) < len(edges) and declared == [numbers, set(words)]:
        raise GraphError(f"{what} seems to name its nodes in the first {len(numbers)} rows: remove them. {IF_EDGES}")
    if edges and all(re.fullmatch(r"\w+-\w+", tail) and head in numbers for tail, head in edges):
        raise GraphError(f'{what} seems to have both ends in one cell, "{edges[0][0]}": separate them. {IF_EDGES}')
    filled = [_filled(row) for row in rows]
    if not labeled and max(map(len, filled), default=0) > 2:
        fractional = not words and not whole_numbers(links.nodes)
        if fractional or _resembles_matrix(links, filled):
            lengths = " or ".join(map(str, sorted({len(row.cells) for row in rows})))
            raise GraphError(
                f"{what} looks like a matrix, but has {len(rows)} rows of {lengths} cells; "
                f"an adjacency matrix has N rows of N numbers. {IF_EDGES}"
            )


def _resembles_matrix(links: Links, filled: list[list[str]]) -> bool:
    """Return whether rows that were read as edges look like a matrix with missing or extra cells."""
    width = max(map(len, filled))
    loops = (links.pairs[:, 0] == links.pairs[:, 1]).any()
    nearly_square = width > 3 and abs(len(filled) - width) < 3
    if nearly_square and (loops or "0" in links.nodes and any("0" in cells[2:] for cells in filled)):
        return len(filled) > 2 or len(links.nodes) < 3
    return len(filled) > 2 and set(links.nodes) <= {"-1", "0", "1"} or bool(len(links.nodes) < 3 and loops)
