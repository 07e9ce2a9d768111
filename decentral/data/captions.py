"""The words with which a cell calls its row a total. `totals` checks whether the row's numbers agree."""

import re
from collections.abc import Sequence
from enum import StrEnum


class Caption(StrEnum):
    TOTAL = "total"
    SUBTOTAL = "subtotal"
    MEAN = "mean"
    PHRASE = "phrase"
    """A cell such as "East Total" or "All", which a sample may well have."""


SUM = r"(?:total[es]?|sum|summe|suma|somme|gesamt|razem)"
CAPTION = re.compile(
    rf"\s*(?:(?P<total>(?:grand )?{SUM})|(?P<subtotal>sub[- ]?totals?)|(?P<mean>average|mean)"
    rf"|(?P<phrase>all|(?:sub|grand )?{SUM}\b.{{1,40}}|.{{1,40}} (?:sub)?{SUM})) ?:?\s*",
    re.I,
)
HINT = re.compile("total|sum|somme|gesamt|razem|average|mean|all")
"""Every caption contains this in lower case. It spares most columns the search for `CAPTION`."""


def by_row(cells: Sequence[str], first_row: int = 0) -> dict[int, Caption]:
    """Return the captions among the cells of a column."""
    if not HINT.search("\n".join(cells).lower()):
        return {}
    matches = enumerate(map(CAPTION.fullmatch, cells), first_row)
    return {row: Caption(str(match.lastgroup)) for row, match in matches if match}
