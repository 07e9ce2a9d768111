"""The decoding of a sparse message, and how the sparse kernels share a row among thread blocks."""

from functools import lru_cache
from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, THREADS, TILE, WARPS, Array
from decentral.kernels.gpu.arguments import ceil_div, check_array, require, rows_of

PART = WARPS * TILE
"""A row of up to this many entries has one thread block."""
BLOCKS = 512
"""Longer rows are cut until there are about this many thread blocks, which a large GPU holds at once."""
TICKET_WORDS = 64  # as in parts.cuh


def high_bits(d: int, k: int, low: int) -> int:
    return d if low < 0 else k + ((d - 1) >> low) - 1


@lru_cache(256)
def place_bytes(d: int, k: int, low: int) -> int:
    require(1 <= k <= d < 1 << 35 and -1 <= low <= 35, f"k = {k}, d = {d} or low = {low} is out of range")
    return ceil_div(k * max(low, 0) + high_bits(d, k, low), 8)


def parts_of(rows: int, d: int) -> int:
    """Return the number of thread blocks for each row."""
    return max(1, min(ceil_div(d, PART), BLOCKS // max(rows, 1)))


def threads_of(d: int) -> int:
    """Return the threads of a block. A row of up to one tile has one warp."""
    return LANES if d <= TILE else THREADS


def sparse_decode(
    payload: Array,
    start: int,
    k: int,
    low: int,
    values: Array | None,
    u: Array | None,
    out: Array | None,
    step: float,
    bad: Array,
) -> None:
    """Apply the k entries q of each row of a message, and flag the invalid rows in `bad`. Other entries stay as they are.

    Without `u`, set out = q. Otherwise set out = u + q unless `out` is None, and u ← u + step · q.

    The indices begin at `payload[:, start]`, coded as `Places` with this `low`. The values are `values` (rows, k). If that
    is None, they are the rest of the payload, before or after the indices.
    """
    like: Array = out if u is None else u
    rows, d = rows_of(like, out)
    real, code_bytes = like.dtype, place_bytes(d, k, low)
    values_bytes, values_start, row_bytes = k * real.itemsize, 0, start + code_bytes
    if values is None:
        require(start in (0, values_bytes), "start must be 0, or the number of bytes of k values")
        row_bytes = values_bytes + code_bytes
        values, values_bytes, values_start = payload, row_bytes, 0 if start else code_bytes
    else:
        check_array("values", values, real.char, rows, k)
    check_array("payload", payload, "B", rows, row_bytes)
    check_array("bad", bad, "i", rows)
    parts, counts = parts_of(rows, d), None
    sizes = _sizes(row_bytes, start, d, k, low, parts)
    if parts > 1:
        counts = gpu.cupy().empty((rows, parts), np.uint32)
        gpu.launch("count_places", rows * parts, payload, counts, *sizes)
    rest = np.int64(d), values, np.int64(values_bytes), np.int64(values_start), u, out, real.type(step), bad
    gpu.launch(
        f"sparse_decode<{REALS[real.char]}>", rows * parts, payload, counts, *sizes, *rest, threads=threads_of(d)
    )


@lru_cache(256)
def _sizes(row_bytes: int, start: int, d: int, k: int, low: int, parts: int) -> tuple[Any, ...]:
    return *map(np.int64, (row_bytes, start, k, high_bits(d, k, low))), np.int32(low), np.uint32(parts)
