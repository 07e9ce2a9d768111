"""The rotated quantizer of `compressors.rotated`."""

from functools import lru_cache
from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import REALS, WARPS, Array
from decentral.kernels.gpu.arguments import ceil_div, check_array, error_flags, flagged_rows, require, rows_of


def eden_encode(
    seeds: Array, v: Array, minus: Array | None, payload: Array, bits: int, bad: Array | None = None
) -> list[int] | None:
    """Encode `v` (rows, d), or `v - minus`, into `payload`; see `compressors.rotated`."""
    rows, d = rows_of(v, minus)
    check_array("seeds", seeds, "I", rows)
    blocks, row_bytes, sizes = _eden_layout(rows, d, bits)
    check_array("payload", payload, "B", rows, row_bytes)
    marks = error_flags(bad, rows)
    gpu.launch(f"eden_encode<{REALS[v.dtype.char]}, {bits}>", blocks, seeds, v, minus, payload, *sizes, marks)
    return flagged_rows(marks) if bad is None else None


def eden_decode(
    payload: Array, u: Array | None, out: Array | None, bits: int, step: float, bad: Array | None = None
) -> bool | None:
    """Decode `payload` into `out`, or advance `u` by it; see `compressors.rotated`."""
    like: Array = out if u is None else u
    rows, d = rows_of(like, out)
    blocks, row_bytes, sizes = _eden_layout(rows, d, bits)
    check_array("payload", payload, "B", rows, row_bytes)
    marks = error_flags(bad, rows)
    name = f"eden_decode<{REALS[like.dtype.char]}, {bits}>"
    gpu.launch(name, blocks, payload, u, out, like.dtype.type(step), *sizes, marks)
    return flagged_rows(marks) is None if bad is None else None


@lru_cache(256)
def _eden_layout(rows: int, d: int, bits: int) -> tuple[int, int, tuple[Any, ...]]:
    """Return the number of thread blocks, the bytes of a row's payload, and the kernels' size arguments."""
    require(1 <= bits <= 4 and d >= 64, "give 1 to 4 bits, and rows of at least 64 entries")
    size = min(256, 1 << (d.bit_length() - 1))
    row_bytes = 4 + 4 * ceil_div(d, size) + ceil_div(d * bits, 8)
    sizes = *map(np.int64, (rows, d, row_bytes, d // size)), np.int32(size)
    return ceil_div(rows * (d // size), WARPS), row_bytes, sizes
