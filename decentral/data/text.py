"""Text by role, as rows for a model that predicts the next character."""

from __future__ import annotations

import numpy as np

from decentral.data.dataset import Raw
from decentral.errors import DataError
from decentral.state import Array

HELD = 0.1
"""Of the text of each role, its end, which is the test set."""


def contexts(text: Array, role: Array, block: int = 64, test: float = HELD) -> Raw:
    """Rows of `block` characters, and the characters that follow them, from text (chars,) uint8 and the role of each character.

    A row has the text of one role, which is its group. Rows do not overlap; what is left at the end of a role is not used. The last
    share `test` of the rows of each role is the test set, and lies behind all others.
    """
    ends = np.append(np.flatnonzero(np.diff(role)) + 1, len(role))
    lengths = np.diff(ends, prepend=0)
    if isinstance(block, bool) or not isinstance(block, int) or not 1 <= block < lengths.max():
        raise DataError(
            f"data.block = {block!r}: give the number of characters per row, an integer from 1 to {lengths.max() - 1}"
        )
    if not 0 <= test < 1:
        raise DataError(f"data.test = {test!r}: give a share of the text of each role, such as 0.1")
    counts = (lengths - 1) // block
    number = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)  # of a row in its role
    group = np.repeat(np.arange(len(counts)), counts)
    last = number >= counts[group] - np.rint(test * counts[group])
    order = np.argsort(last, kind="stable")
    first = ((ends - lengths)[group] + number * block)[order]
    found = np.bincount(text, minlength=256) > 0
    coded = (np.cumsum(found) - 1).astype(np.uint8)[text]
    rows = np.lib.stride_tricks.sliding_window_view(coded, block + 1)[first]
    alphabet = tuple(bytes(np.flatnonzero(found).astype(np.uint8)).decode(CODE))
    return Raw(np.ascontiguousarray(rows[:, :-1]), np.ascontiguousarray(rows[:, 1:]), group=group[order], held=int(last.sum()),
               unit=0.0, alphabet=alphabet)  # fmt: skip


CODE = "cp1252"
"""One byte a character, the dash included."""
