"""Tables whose entries are measurements, such as a matrix of pings. Unlike in an adjacency matrix, 0 is a value."""

import re

from decentral.errors import GraphError, listing

from .cells import MISSING, Row, numeric
from .columns import CLEAR_ENDS, named_ends
from .comments import SPREADSHEET_ERROR
from .links import ENTRIES, Links, Options, of_entries, whole_numbers

WITH_UNIT = re.compile(r"[\d.,]+ ?([mµu]?s|km)")
SUMMARY = re.compile(r"(grand )?(totals?|sum|all|mean|median|average|avg|min(imum)?|max(imum)?|units?)", re.IGNORECASE)


def matrix(rows: list[Row], options: Options, what: str) -> Links | None:
    """Return a link for each entry of a matrix, or None if the table is a list of edges."""
    while len(rows) > 2 and _is_title(rows[0]):
        rows = rows[1:]
    if len(rows) < 2 or options.format not in (None, "matrix"):
        return None
    if options.format is None and _lists_edges(rows):
        return None

    width = len(rows[1].cells)
    for row in rows[1:]:
        if len(row.cells) != width:
            raise GraphError(
                f"{what} is read as a matrix, but line {row.line} has {len(row.cells)} cells and line "
                f"{rows[1].line} has {width}. Give each row a cell for each node"
            )
    table, unmatched = _with_all_names([row.cells for row in rows])
    names, body = _names_and_body(table, options, what)
    if any(len(cells) != len(body) for cells in body):
        raise GraphError(
            f"{what} has {len(rows)} rows of {width} cells. A matrix has N rows of N entries, and may have the names "
            f'of the nodes above and beside them. A list of links needs a header such as "source,target,{ENTRIES}"'
        )
    for cells in (body[0], [cells[0] for cells in body]):
        words = sorted({cell for cell in cells if _is_word(cell) and cell[0].isalpha()})
        if len(words) > 2:
            raise GraphError(
                f"{what} has {listing(words, 3)} among the entries of its matrix. Put the names into the first "
                "row and column, and remove other rows and columns, such as totals and units"
            )
    if names is None and options.format is None:
        refuse_doubtful_diagonal(body, what)
    if names is not None and len(set(names)) < len(names):
        repeated = next(name for name in names if names.count(name) > 1)
        raise GraphError(f'{what} has several nodes called "{repeated}". Give each its own name')
    links = of_entries(body, names, what)
    if unmatched:
        links.warn(f"{what} has only a row or only a column for {listing(unmatched)}: the other direction is missing")
    return links


def _with_all_names(table: list[list[str]]) -> tuple[list[list[str]], list[str]]:
    """Add an empty row or column for each name that has only the other, and return these names too.

    That needs a table in which most names have both. A table with totals stays as it is.
    """
    if len(table[0]) != len(table[-1]):
        return table, []
    above = {name.casefold(): name for name in table[0][1:]}
    beside = {cells[0].casefold(): cells[0] for cells in table[1:]}
    common = [above[key] for key in above.keys() & beside.keys()]
    if 2 * len(common) <= max(len(above), len(beside)) or not all(map(_is_word, common)):
        return table, []
    only_rows = [name for key, name in beside.items() if key not in above]
    only_columns = [name for key, name in above.items() if key not in beside]
    if any(map(SUMMARY.fullmatch, only_rows + only_columns)):
        return table, []
    width = len(table[0]) + len(only_rows)
    rows = [*table[1:], *([name] for name in only_columns)]
    padded = [cells + [""] * (width - len(cells)) for cells in rows]
    return [table[0] + only_rows, *padded], only_rows + only_columns


def _is_title(row: Row) -> bool:
    return _is_word(row.cells[0]) and not any(row.cells[1:])


def _is_word(cell: str) -> bool:
    """Return whether a cell is neither a measurement nor a mark for a missing one."""
    if numeric([cell]) or WITH_UNIT.fullmatch(cell) or cell.lower() in MISSING or SPREADSHEET_ERROR.match(cell):
        return False
    return any(character.isalnum() for character in cell)


def _are_names(cells: list[str]) -> bool:
    """Return whether the cells are mostly words, or count from 0 or 1."""
    words = {cell for cell in cells if _is_word(cell)}
    counts = [list(range(first, first + len(cells))) for first in (0, 1)]
    return 2 * len(words) > len(cells) or whole_numbers(cells) in counts


def _lists_edges(rows: list[Row]) -> bool:
    top = rows[0].cells
    if ENTRIES in top[1:] or any(row.attributes for row in rows):
        return True
    if set(top[1:]) == {row.cells[0] for row in rows[1:]} and len(top) == len(rows):
        return False
    if named_ends(top, CLEAR_ENDS):
        return True
    if len(rows[-1].cells) != 3:
        return False
    return len(rows) > 4 or all(_is_word(cell) for cell in rows[-1].cells[:2])


def _names_and_body(table: list[list[str]], options: Options, what: str) -> tuple[list[str] | None, list[list[str]]]:
    """Split the names off a table. The columns of the body are in the order of its rows."""
    top = table[0]
    first_column = [cells[0] for cells in table]
    width = len(table[-1])
    if len(table) == width + 1 and len(top) == width and (options.header or _are_names(top)):
        return top, table[1:]
    if len(table) == width - 1 and (options.index or _are_names(first_column)):
        return first_column, [cells[1:] for cells in table]
    if len(table) != width or not _has_names_on_both_sides(table, options, what):
        return None, table

    beside = first_column[1:]
    above = [name.casefold() for name in top[-len(beside) :]]
    if above == [name.casefold() for name in beside]:
        return beside, [cells[1:] for cells in table[1:]]
    if unmatched := [name for name in beside if above.count(name.casefold()) != 1]:
        raise GraphError(f"{what} has rows for {listing(unmatched)}, but not one column each. Use the same names")
    columns = [1 + above.index(name.casefold()) for name in beside]
    return beside, [[cells[column] for column in columns] for cells in table[1:]]


def _has_names_on_both_sides(table: list[list[str]], options: Options, what: str) -> bool:
    """Return whether the first row and column of a square table hold names, which may be numbers."""
    if options.header is not None:
        return options.header
    top = table[0]
    beside = [cells[0] for cells in table[1:]]
    if len(top) == len(beside) or (_are_names(beside) and not numeric(beside)):
        return True
    is_measurement = numeric(top[:1]) or WITH_UNIT.fullmatch(top[0])
    if not is_measurement and all(cells[row] != top[0] for row, cells in enumerate(table[1:], 1)):
        return True  # The corner is no part of the diagonal.
    if _are_names(beside) and beside == top[1:]:
        raise GraphError(
            f"{what}: its first row and column may number the nodes, or hold measurements. "
            "Add header=true if they number the nodes, and otherwise header=false"
        )
    return False


def refuse_doubtful_diagonal(body: list[list[str]], what: str) -> None:
    """Raise GraphError if a square without names may be three edges, or a triangle that has lost its empty row."""
    diagonal = [cells[row] for row, cells in enumerate(body)]
    if not any(re.search("[1-9]", cell) for cell in diagonal):
        return
    if len(body) == 3 and whole_numbers([cell for cells in body for cell in cells[:2]]):
        raise GraphError(f"{what} may be a matrix or a list of three links. Add format=matrix or format=edges")
    if not any(body[0][1:]) or not any(body[-1][:-1]):
        raise GraphError(f"{what} is a triangle that may lack its diagonal. Write 0 in each cell of the diagonal")
