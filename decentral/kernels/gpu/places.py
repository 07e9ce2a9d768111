"""The indices of a sparse message: their code, and the scattering of values to them."""

from functools import lru_cache
from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, THREADS, TILE, WARPS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, error_flags, flagged_rows, require, rows_of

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


def unpack_places(stream: Array, d: int, low: int, places: Array, bad: Array | None = None) -> bool | None:
    """Decode `stream` into `places` (rows, k). A row is valid if it holds k increasing indices below d."""
    rows, k = places.shape
    check_array("places", places, INTEGERS, rows, k)
    check_array("stream", stream, "B", rows, place_bytes(d, k, low))
    marks = error_flags(bad, rows)
    _read("unpack_places", stream, 0, d, k, low, places, marks)
    return flagged_rows(marks) is None if bad is None else None


def sparse_decode(
    payload: Array, u: Array | None, out: Array | None, k: int, low: int, step: float, bad: Array, values_first: bool
) -> None:
    """Apply a payload of k values and their coded indices, as `top_k_decode` describes."""
    like: Array = out if u is None else u
    rows, d = rows_of(like, out)
    real, code_bytes = like.dtype, place_bytes(d, k, low)
    check_array("payload", payload, "B", rows, k * real.itemsize + code_bytes)
    check_array("bad", bad, "i", rows)
    start, values_start = (k * real.itemsize, 0) if values_first else (0, code_bytes)
    name = f"sparse_decode<{REALS[real.char]}>"
    _read(name, payload, start, d, k, low, np.int64(values_start), u, out, real.type(step), bad)


def _read(name: str, payload: Array, start: int, d: int, k: int, low: int, *outputs: Any) -> None:
    """Launch a kernel that reads the indices in `payload[:, start:]`."""
    rows, row_bytes = payload.shape
    parts, counts = parts_of(rows, d), None
    sizes = _sizes(row_bytes, start, d, k, low, parts)
    if parts > 1:
        counts = gpu.cupy().empty((rows, parts), np.uint32)
        gpu.launch("count_places", rows * parts, payload, counts, *sizes)
    gpu.launch(name, rows * parts, payload, counts, *sizes, np.int64(d), *outputs, threads=threads_of(d))


@lru_cache(256)
def _sizes(row_bytes: int, start: int, d: int, k: int, low: int, parts: int) -> tuple[Any, ...]:
    return *map(np.int64, (row_bytes, start, k, high_bits(d, k, low))), np.int32(low), np.uint32(parts)


def scatter(places: Array, values: Array, out: Array, step: float | None) -> None:
    """See `compressors.sparse.scatter`."""
    rows, d = out.shape
    k = places.shape[1]
    check_array("out", out, "fd", rows, d)
    check_array("places", places, INTEGERS, rows, k)
    check_array("values", values, out.dtype.char, rows, k)
    if step is None:
        out[...] = 0
    sizes = (np.int64(n) for n in (rows, k, d))
    name = f"scatter<{REALS[out.dtype.char]}, {str(step is not None).lower()}>"
    gpu.launch(name, ceil_div(rows * k, THREADS), places, values, out, *sizes, out.dtype.type(step or 0))
