"""Signs that a graph file means something other than what was read, even if its format is certain."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterator

from decentral.errors import GraphError, listing

from .cells import numeric
from .links import Links

GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
"""A number whose point or comma may separate thousands."""
PLAIN_LETTERS = str.maketrans("øłđðħı", "olddhi") | str.maketrans({"æ": "ae", "œ": "oe", "þ": "th"})
"""Letters that Unicode does not split into a plain letter and an accent."""
DIGRAPHS = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"})
SEPARATOR = re.compile(r"(?<=[^\W\d_])[ ._'’‐–-]+(?=[^\W_])")
"""Spacing or punctuation within a name, after a letter. Between digits it has a meaning."""
MOST_SPELLINGS = 5


def _plain_forms(name: str) -> Iterator[str]:
    """Yield a name without case, accents and separators: "zurich" and "zuerich" for "Zürich"."""
    text = unicodedata.normalize("NFKC", name).casefold()
    text = re.sub("[\u00ad\u200b\ufeff]", "", text)  # invisible
    text = " ".join(text.rstrip(".").split())
    for form in dict.fromkeys([text, text.translate(DIGRAPHS)]):
        without_accents = re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFD", form))
        yield SEPARATOR.sub("", without_accents.translate(PLAIN_LETTERS))


def warn_of_names(links: Links, what: str) -> None:
    """Warn if the names of nodes look like typing errors."""
    words = [node for node in links.nodes if not numeric([node])]
    spellings: dict[str, list[str]] = {}
    for node in words:
        for form in _plain_forms(node):
            spellings.setdefault(form, []).append(node)
    if alike := list(dict.fromkeys(listing(names) for names in spellings.values() if len(names) > 1)):
        shown = " and ".join(alike[:MOST_SPELLINGS])
        if len(alike) > MOST_SPELLINGS:
            shown += f" (and {len(alike) - MOST_SPELLINGS:,} more)"
        links.warn(
            f"{what}: {shown} differ only in case, accents, spacing or punctuation, but are read as different agents"
        )
    elif 0 < len(words) <= 2 < len(links.nodes) - len(words):
        links.warn(f"{what}: the nodes are numbers, except for {listing(words)}; check the lines with these names")


def settle_thousands(links: Links, decimal: str | None, has_semicolons: bool, what: str) -> None:
    """Read edge attributes such as "1.000" and "9,125" with the `decimal` mark, or else with that of the other numbers.

    Warn wherever a point may separate thousands.
    """
    cells = {cell for column in links.edge_data.values() for cell in column if isinstance(cell, str)}
    grouped = {cell for cell in cells if GROUPED.fullmatch(cell)}
    if not grouped:
        return
    if decimal == "comma":
        _respell(links, {cell: cell.replace(".", "").replace(",", ".") for cell in grouped})
        return
    if decimal == "point":
        _respell(links, {cell: cell.replace(",", "") for cell in grouped})
        return
    certain = [cell for cell in cells - grouped if numeric([cell])]
    has_commas = any("," in cell for cell in certain)
    has_points = any("." in cell for cell in certain)
    if not has_commas and (has_points or not has_semicolons):
        return
    for name, column in links.edge_data.items():
        rows = [row for row, cell in enumerate(column) if isinstance(cell, str) and cell in grouped and "." in cell]
        if not rows:
            continue
        written = column[rows[0]]
        if has_commas and not has_points:
            for row in rows:
                column[row] = column[row].replace(".", "")
        links.warn(
            f'{what}: "{written}" in column "{name}" is read as {float(column[rows[0]]):g}. '
            "Write all numbers with the same decimal mark, and without thousands separators"
        )
    if has_commas and not has_points:
        _respell(links, {cell: cell.replace(",", ".") for cell in grouped})


def _respell(links: Links, spellings: dict[str, str]) -> None:
    for column in links.edge_data.values():
        for row, cell in enumerate(column):
            if isinstance(cell, str):
                column[row] = spellings.get(cell, cell)


def check_one_row_each(links: Links, rows: list[list[str]], what: str) -> None:
    """Warn if neighbor lists have several rows for a node. Raise GraphError for the multiline format of networkx."""
    repeated = [node for node, count in Counter(row[0] for row in rows).items() if count > 1]
    if not repeated or all(len(row) == 2 for row in rows):  # Pairs give the same graph as an edge list.
        return
    if _is_multiline(rows):
        raise GraphError(
            f'{what} is a multiline adjacency list, but graph.params.format = "neighbors" needs a node and its '
            "neighbors in one row. Save it with networkx.write_adjlist or write_edgelist"
        )
    links.warn(
        f'{what} is read as neighbor lists, but has several rows for "{repeated[0]}". '
        'If it is an edge list, set graph.params.format = "edges"'
    )


def _is_multiline(rows: list[list[str]]) -> bool:
    """Return whether each row "node count" is followed by that many rows with one neighbor."""
    remaining = 0
    for row in rows:
        if remaining and len(row) == 1:
            remaining -= 1
        elif not remaining and len(row) == 2 and row[1].isdecimal():
            remaining = int(row[1])
        else:
            return False
    return remaining == 0
