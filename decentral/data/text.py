"""Cut text into samples for next-character prediction, grouped by the role that speaks it."""

import numpy as np

from decentral.data.dataset import Raw
from decentral.errors import DataError
from decentral.state import Array

HELD = 0.1
"""The default fraction at the end of each role's text that is held out for testing."""


def contexts(text: Array, role: Array, block: int = 64, test: float = HELD) -> Raw:
    """Cut the text into non-overlapping rows, whose labels are the next character at each position.

    A row has the text of one role, which is its group. The remainder at the end of a role is dropped.

    Args:
        text: The characters, as a uint8 vector.
        role: The role of each character.
        block: The number of characters in a row.
        test: The fraction of each role's rows, taken from its end, that form the test set. They are placed last.
    """
    ends = np.append(np.flatnonzero(np.diff(role)) + 1, len(role))
    lengths = np.diff(ends, prepend=0)
    if isinstance(block, bool) or not isinstance(block, int) or not 1 <= block < lengths.max():
        raise DataError(
            f"data.block = {block!r}: give the number of characters per row, an integer from 1 to {lengths.max() - 1}"
        )
    if not 0 <= test < 1:
        raise DataError(f"data.test = {test!r}: give a fraction of the text of each role, such as 0.1")
    counts = (lengths - 1) // block
    number = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)  # each row's index within its role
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
"""A single-byte encoding that includes the em dash."""
