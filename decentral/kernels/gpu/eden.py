"""The rotated quantizer of `compressors.rotated`."""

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
    blocks, sizes = _eden_layout(payload, rows, d, bits)
    marks = error_flags(bad, rows)
    gpu.launch(f"eden_encode<{REALS[v.dtype.char]}, {bits}>", blocks, seeds, v, minus, payload, *sizes, marks)
    return flagged_rows(marks) if bad is None else None


def eden_decode(
    payload: Array, u: Array | None, out: Array | None, bits: int, step: float, bad: Array | None = None
) -> bool | None:
    """Decode `payload` into `out`, or advance `u` by it; see `compressors.rotated`."""
    like: Array = out if u is None else u
    rows, d = rows_of(like, out)
    blocks, sizes = _eden_layout(payload, rows, d, bits)
    marks = error_flags(bad, rows)
    name = f"eden_decode<{REALS[like.dtype.char]}, {bits}>"
    gpu.launch(name, blocks, payload, u, out, like.dtype.type(step), *sizes, marks)
    return flagged_rows(marks) is None if bad is None else None


def _eden_layout(payload: Array, rows: int, d: int, bits: int) -> tuple[int, tuple[Any, ...]]:
    """Return the number of thread blocks and the kernels' size arguments. Raise ValueError if `payload` does not fit."""
    require(1 <= bits <= 4 and d >= 64, "give 1 to 4 bits, and rows of at least 64 entries")
    size = min(256, 1 << (d.bit_length() - 1))
    row_bytes = 4 + 4 * ceil_div(d, size) + ceil_div(d * bits, 8)
    check_array("payload", payload, "B", rows, row_bytes)
    return ceil_div(rows * (d // size), WARPS), (np.int64(rows), np.int64(d), np.int64(row_bytes), np.int32(size))
