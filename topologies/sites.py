"""A table of sites with their coordinates. As a network, every site has a link to every other."""

import re
from collections import Counter

import numpy as np

from decentral.errors import GraphError

from .cells import MISSING, Row, numeric
from .columns import CLEAR_ENDS, named_ends
from .links import COORDINATES, LATITUDES, LONGITUDES, MOST_ROWS, Links, Options, refuse_size

NAMES = ("name", "site", "city", "region", "label", "node", "id")
"""The columns that name a site, the most likely first."""
ID = re.compile(r"((node|site|server|host|station|city)[ _.-]?)?(id|no|nr|number|code)|.+[ _.-]id|node|site|index")
"""The columns that identify a site beside its name."""


def of_table(rows: list[Row], options: Options, what: str) -> Links | None:
    """Return the links between the sites of a table, or None if it is no such table."""
    while len(rows) > 1 and not any(rows[0].cells[1:]):  # a title
        rows = rows[1:]
    header = []
    if rows:
        header = [cell.lower() for cell in rows[0].cells]
    columns = [column for column, name in enumerate(header) if name in (*LATITUDES, *LONGITUDES)]
    lists_sites = len(columns) >= 2 and not named_ends(header, CLEAR_ENDS)
    if COORDINATES not in options.measured:
        if lists_sites and columns[0] < 2 and options.format is None:
            raise GraphError(
                f"{what} lists sites with their coordinates, and no links. It can serve as a network, as in "
                f"--network FILE,{COORDINATES}"
            )
        return None
    if not lists_sites:
        raise GraphError(
            f'{what} has no coordinates of sites. Give a table with a header such as "name,latitude,longitude", '
            "or a format whose nodes have attributes, such as GML"
        )
    return _links(rows[0].cells, rows[1:], columns, what)


def _links(header: list[str], rows: list[Row], coordinates: list[int], what: str) -> Links:
    if len(rows) < 2:
        raise GraphError(f"{what} has fewer than two sites. Give each a row below the header")
    refuse_size(len(rows), MOST_ROWS, what)
    if len(set(header)) < len(header):
        raise GraphError(f'{what} has several columns called "{Counter(header).most_common(1)[0][0]}". Keep one')
    for row in rows:
        if len(row.cells) != len(header):
            raise GraphError(
                f"{what}, line {row.line} has {len(row.cells)} cells, and its header has {len(header)}. "
                "Put a name that contains the separator in quotation marks"
            )
    columns = {name: [row.cells[column] for row in rows] for column, name in enumerate(header)}
    for column in coordinates:
        columns[header[column]] = [_degrees(row, column, header[column], what) for row in rows]
    id_columns = [column for column in columns if ID.fullmatch(column.lower())]
    for name in id_columns:  # pandas writes 3 as 3.0
        columns[name] = [re.sub(r"^(\d+)\.0+$", r"\1", cell) for cell in columns[name]]
    others = {name: columns[name] for column, name in enumerate(header) if column not in coordinates}
    names = _names(others, id_columns, len(rows), what)
    ids = next((columns[one] for one in id_columns if _is_unique(columns[one]) and columns[one] != names), None)
    pairs = np.column_stack(np.triu_indices(len(rows), 1))
    links = Links("table of sites", names, pairs, ordered=True, node_data=columns, ids=ids)
    if others and names not in others.values():
        links.warn(f'{what} has no column "name" or "id", so its sites are numbered by row, from 0')
    return links


def _degrees(row: Row, column: int, name: str, what: str) -> str:
    cell = row.cells[column].replace("−", "-")
    if cell.lower() in MISSING:
        raise GraphError(f"{what}, line {row.line} has no {name}. Give it, or remove that site")
    if not numeric([cell]):
        raise GraphError(
            f'{what}, line {row.line} has the {name} "{cell:.40}". Give decimal degrees, negative for south and west'
        )
    return cell.replace(",", ".")


def _is_unique(cells: list[str]) -> bool:
    return "" not in cells and len(set(cells)) == len(cells)


def _names(columns: dict[str, list[str]], id_columns: list[str], count: int, what: str) -> list[str]:
    """Return the first column of names, text or ids that tells the sites apart, or else their row numbers."""
    named = [column for name in NAMES for column in columns if column.lower() == name]
    with_text = [column for column, cells in columns.items() if not numeric(cells)]
    candidates = [*named, *with_text, *id_columns]
    if not candidates:
        return [str(site) for site in range(count)]
    names = next((columns[column] for column in candidates if _is_unique(columns[column])), None)
    if names is None:
        name, uses = Counter(columns[candidates[0]]).most_common(1)[0]
        raise GraphError(f'{what}: {uses} sites have the {candidates[0]} "{name}", or one has none. Give each its own')
    return names
