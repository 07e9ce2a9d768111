"""The attributes that a graph file gives to its edges and nodes, such as bandwidth and speed."""

import re
from typing import Any

from .cells import MISSING, numeric


def merged_values(column: list[Any], edge_of_link: list[int], n_edges: int) -> list[Any]:
    """Return the value of each edge from those of the links.

    A missing value is None. Where merged links disagree, the value is the tuple of theirs.
    """
    found: list[list[Any]] = [[] for _ in range(n_edges)]
    for edge, value in zip(edge_of_link, column, strict=True):
        if value is not None:
            found[edge].append(value)
    return [_common(values) for values in found]


def _common(values: list[Any]) -> Any:
    if not values:
        return None
    return values[0] if values.count(values[0]) == len(values) else tuple(values)


def value_of(cell: Any) -> Any:
    """Return a cell as a number if it clearly is one, and as None if it is missing."""
    if not isinstance(cell, str):
        return cell
    if numeric([cell]) and not re.fullmatch(r"[1-9]\d{0,2},\d{3}", cell):  # "1,000" may be one or a thousand
        return float(cell.replace(",", "."))
    return None if cell.lower() in MISSING else cell
