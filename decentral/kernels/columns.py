"""Ranges of columns, on which a chain of array operations stays in the cache and needs no model-sized temporaries."""

from typing import Any

import numpy as np

from decentral.kernels.primal_dual import BLOCK

ENTRIES = 1 << 15
"""The entries of a range, over all rows."""
DEVICE_ENTRIES = 1 << 24
FEWEST_DEVICE_ENTRIES = 1 << 17
"""On a GPU each operation is a launch, so a range has an eighth of the entries, within these limits."""
NARROWEST = 16 * BLOCK
"""NumPy is slow on many short rows that are not contiguous."""


def device_entries(total: int) -> int:
    return min(DEVICE_ENTRIES, max(FEWEST_DEVICE_ENTRIES, total // 8))


def column_ranges(x: Any) -> list[slice]:
    """Divide the columns of x (n, d) at multiples of `BLOCK`."""
    rows, d = x.shape
    entries = ENTRIES
    if not isinstance(x, np.ndarray):
        entries = device_entries(rows * d)
    width = max(NARROWEST, entries // max(rows, 1) // BLOCK * BLOCK)
    return [slice(start, min(start + width, d)) for start in range(0, d, width)]


def blocks_of(columns: slice) -> slice:
    """Return the blocks that one of the `column_ranges` covers."""
    return slice(columns.start // BLOCK, -(-columns.stop // BLOCK))
