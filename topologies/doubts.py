"""Signs that a graph file means something other than what was read, even if its format is certain."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from decentral.errors import GraphError, listing

from .cells import Row, numeric
from .links import Links, Options, components

GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
"""A number whose point or comma may separate thousands."""
PLAIN_LETTERS = str.maketrans("øłđðħı", "olddhi") | str.maketrans({"æ": "ae", "œ": "oe", "þ": "th"})
"""Letters that Unicode does not split into a plain letter and an accent."""
DIGRAPHS = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"})
SEPARATOR = re.compile(r"(?<=[^\W\d_])[ ._'’‐–-]+(?=[^\W_])")
"""Spacing or punctuation within a name, after a letter. Between digits it has a meaning."""
MOST_SPELLINGS = 5
LIKE_A_NUMBER = re.compile(r"\d|^[OolI]+$|^-?[Ii]nf")
PANDAS_HEADER = re.compile(r'"?0"?[,;|\t ]"?1\b')
"""How a file begins in which pandas has numbered the columns."""
EDGE_LISTS = {".edges", ".edgelist", ".edge", ".el", ".ncol"}
"""The extensions of a format that separates by spaces, and has no header."""


def _plain_forms(name: str) -> Iterator[str]:
    """Yield a name without case, accents and separators: "zurich" and "zuerich" for "Zürich"."""
    text = unicodedata.normalize("NFKC", name).casefold()
    text = re.sub("[\u00ad\u200b\ufeff]", "", text)  # invisible
    text = " ".join(text.rstrip(".").split())
    for form in dict.fromkeys([text, text.translate(DIGRAPHS)]):
        without_accents = re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFD", form))
        yield SEPARATOR.sub("", without_accents.translate(PLAIN_LETTERS))


def check_names(links: Links, options: Options, what: str) -> None:
    """Raise GraphError if the names of nodes look like typing errors. Nodes that a file declares are taken as they are."""
    if links.ids or options.spelling == "exact":
        return
    advice = 'Correct the file, or set graph.params.spelling = "exact" if each is a node of its own'
    words = [node for node in links.nodes if not numeric([node])]
    spellings: dict[str, list[str]] = {}
    for node in words:
        for form in _plain_forms(node):
            spellings.setdefault(form, []).append(node)
    if alike := list(dict.fromkeys(listing(names) for names in spellings.values() if len(names) > 1)):
        shown = " and ".join(alike[:MOST_SPELLINGS])
        if len(alike) > MOST_SPELLINGS:
            shown += f" (and {len(alike) - MOST_SPELLINGS:,} more)"
        raise GraphError(f"{what}: {shown} differ only in case, accents, spacing or punctuation. {advice}")
    mistyped = [word for word in words if LIKE_A_NUMBER.search(word)]
    if mistyped and len(words) <= 2 < len(links.nodes) - len(words):
        raise GraphError(f"{what}: the nodes are numbers, except for {listing(mistyped)}. {advice}")


def note_column_numbers(links: Links, rows: list[Row], text: str, file: Path, what: str) -> None:
    """Set `links.doubt` if the first edge may be the header 0, 1, … that pandas writes above unnamed columns."""
    if links.format != "edge list" or len(links.pairs) < 2:
        return
    top = rows[0]
    is_skipped = any(note.startswith(f"line {top.line} ") for note in links.notes)
    if is_skipped or top.cells != [str(column) for column in range(len(top.cells))]:
        return
    first, others = links.pairs[0], links.pairs[1:]
    if (np.sort(others) == np.sort(first)).all(axis=1).any():  # The graph has this edge in any case.
        return
    parts = components(len(links.nodes), others)
    is_bridge = parts[first[0]] != parts[first[1]]
    if is_bridge and np.isin(first, others).all():  # Without this edge, the graph would not be connected.
        return
    suffixes = {suffix.lower() for suffix in file.suffixes}
    is_like_pandas = suffixes & {".csv", ".tsv"} and PANDAS_HEADER.match(text)
    is_declared = "{" in text or (suffixes & EDGE_LISTS and "," not in text)  # NetworkX writes attributes in braces.
    if is_like_pandas or (first[0] not in others and not is_declared):
        links.doubt = (
            f"{what}, line {top.line} may be an edge, or the header that pandas writes above unnamed columns. "
            "Set graph.params.header = false if it is an edge, or true if it is a header"
        )


def settle_thousands(links: Links, decimal: str | None, has_semicolons: bool, what: str) -> None:
    """Read edge attributes such as "1.000" and "9,125" with the `decimal` mark, or else with that of the other numbers.

    Raises GraphError if neither says whether a point separates thousands.
    """
    cells = {cell for column in links.edge_data.values() for cell in column if isinstance(cell, str)}
    grouped = {cell for cell in cells if GROUPED.fullmatch(cell)}
    if not grouped:
        return
    if decimal is None:
        certain = "".join(cell for cell in cells - grouped if numeric([cell]))
        doubtful = sorted(cell for cell in grouped if "." in cell)
        if "," in certain and "." not in certain:
            decimal = "comma"
        elif doubtful and ("," in certain or (has_semicolons and "." not in certain)):
            raise GraphError(
                f'{what}: the point in "{doubtful[0]}" may be a decimal mark, or separate thousands. '
                'Set graph.params.decimal = "point" or "comma"'
            )
    if decimal is None:
        return
    marks = str.maketrans(",", ".", ".") if decimal == "comma" else str.maketrans("", "", ",")
    for column in links.edge_data.values():
        column[:] = [cell.translate(marks) if isinstance(cell, str) and cell in grouped else cell for cell in column]


def check_one_row_each(rows: list[list[str]], options: Options, what: str) -> None:
    """Raise GraphError if neighbor lists with several rows for a node may be edges, or the multiline format of networkx."""
    repeated = [node for node, count in Counter(row[0] for row in rows).items() if count > 1]
    if not repeated or all(len(row) == 2 for row in rows):  # Pairs give the same graph as an edge list.
        return
    if _is_multiline(rows):
        raise GraphError(
            f'{what} is a multiline adjacency list, but graph.params.format = "neighbors" needs a node and its '
            "neighbors in one row. Save it with networkx.write_adjlist or write_edgelist"
        )
    if options.is_format_assumed:
        raise GraphError(
            f'{what} has the extension of neighbor lists, but several rows for "{repeated[0]}". '
            'Set graph.params.format = "edges" or "neighbors"'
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
