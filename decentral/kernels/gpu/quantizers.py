"""The quantizers on a grid, and signs."""

from functools import cache
from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, THREADS, TILE, WARPS, Array
from decentral.kernels.gpu.arguments import (
    INTEGERS,
    ceil_div,
    check_array,
    error_flags,
    flagged_rows,
    key_arguments,
    require,
    rows_of,
)

LARGEST, TWO_NORM, HALF_LARGEST, MEAN, GIVEN = range(5)
ROOM = 1 << 15  # bytes of shared memory in `quantize_mix`
ENOUGH = 1024  # thread blocks that keep a device busy


def quantize_encode(
    seed: int,
    round: int,
    tag: int,
    ids: Array,
    v: Array,
    minus: Array | None,
    payload: Array,
    top: int,
    width: int,
    block: int,
    two_norm: bool,
    dithered: bool,
    reach: float,
    bad: Array | None = None,
) -> list[int] | None:
    """Quantize `v` (rows, d), or `v - minus`, into `payload`; see `Grid`."""
    rows, d = rows_of(v, minus)
    check_array("ids", ids, INTEGERS, rows)
    row_bytes = _row_bytes(payload, rows, d, top, width, block)
    marks, norm = error_flags(bad, rows), TWO_NORM if two_norm else LARGEST
    if reach or (d > TILE and TILE % block):
        _block_scales(v, minus, payload, block, MEAN if reach else norm, marks, reach)
        norm = GIVEN
    sizes = (np.int64(n) for n in (rows, d, block, row_bytes))
    choices = np.uint32(_block_ends(block)), np.int32(top), np.int32(bool(dithered))
    name = f"quantize_encode<{REALS[v.dtype.char]}, {width}, {str(minus is not None).lower()}, {norm}>"
    blocks = ceil_div(rows * ceil_div(d, TILE), WARPS)
    gpu.launch(name, blocks, *key_arguments(seed, round, tag), ids, v, minus, payload, *sizes, *choices, marks)
    return flagged_rows(marks) if bad is None else None


@cache
def _block_ends(block: int) -> int:
    """Return a mask whose bit r is set if a block ends with row r of a tile. The first block starts with the tile."""
    each = ceil_div(block, LANES)
    return sum(1 << r for r in range(LANES) if (r + 1) % each == 0)


def _block_scales(v: Array, u: Array | None, payload: Array, block: int, norm: int, bad: Array, reach: float) -> None:
    rows, d = v.shape
    scales, parts = ceil_div(d, block), ceil_div(min(block, d), WARPS * TILE)
    largest = gpu.cupy().empty((rows, scales, parts), np.float64)
    sums = gpu.cupy().empty_like(largest) if norm != LARGEST else None
    sizes = (np.int64(n) for n in (d, block, parts))
    name = f"part_norms<{REALS[v.dtype.char]}>"
    gpu.launch(name, rows * scales * parts, v, u, largest, sums, *sizes, np.int32(norm))
    _finish_scales(largest, sums, payload, norm, d, block, bad, reach)


def _finish_scales(
    largest: Array, sums: Array | None, payload: Array, norm: int, d: int, block: int, bad: Array, reach: float = 1.0
) -> None:
    rows, scales, parts = largest.shape
    sizes = (np.int64(n) for n in (scales, parts, payload.shape[1], d, block))
    gpu.launch("finish_scales", rows * scales, largest, sums, payload, *sizes, np.int32(norm), np.float64(reach), bad)


def _row_bytes(payload: Array, rows: int, d: int, top: int, width: int, block: int) -> int:
    """Return the bytes per row of the payload. Raise ValueError if its shape does not match the grid."""
    require(1 <= width <= 17 and 1 <= top < 1 << width, f"top = {top} or width = {width} is out of range")
    require(
        1 <= d < 1 << 35 and block >= 1 and (block % LANES == 0 or block >= d), f"d = {d} or block = {block} is invalid"
    )
    row_bytes = 4 * ceil_div(d, block) + ceil_div(d * width, 8)
    check_array("payload", payload, "B", rows, row_bytes)
    return row_bytes


def quantize_decode(
    payload: Array, out: Array, top: int, width: int, block: int, gain: float, bad: Array | None = None
) -> bool | None:
    """Write the decoded rows times `gain` to `out` (rows, d)."""
    return _decode(payload, None, out, top, width, block, gain, 0.0, bad)


def quantize_advance(
    payload: Array,
    u: Array,
    out: Array | None,
    top: int,
    width: int,
    block: int,
    gain: float,
    eta: float,
    bad: Array | None = None,
) -> bool | None:
    """With q the decoded rows times `gain`, set out = u + q unless `out` is None, and then u ← u + eta q."""
    return _decode(payload, u, out, top, width, block, gain, eta, bad)


def _decode(
    payload: Array,
    u: Array | None,
    out: Array | None,
    top: int,
    width: int,
    block: int,
    gain: float,
    eta: float,
    bad: Array | None,
) -> bool | None:
    like: Array = out if u is None else u
    rows, d = rows_of(like, out)
    row_bytes = _row_bytes(payload, rows, d, top, width, block)
    marks, real = error_flags(bad, rows), like.dtype.type
    name = f"quantize_decode<{REALS[like.dtype.char]}, {width}, {str(u is not None).lower()}>"
    sizes = (np.int64(n) for n in (rows, d, block, row_bytes))
    blocks = ceil_div(rows * ceil_div(d, TILE), WARPS)
    gpu.launch(name, blocks, payload, u, out, real(eta), *sizes, np.int32(top), real(gain), marks)
    return flagged_rows(marks) is None if bad is None else None


def quantize_mix(
    payload: Array,
    u: Array | None,
    ptr: Array,
    head: Array,
    weights: Array | None,
    out: Array,
    top: int,
    width: int,
    block: int,
    gain: float,
    eta: float,
    bad: Array | None = None,
) -> bool | None:
    """Decode at most `most_mixed` rows and write their `disagreement` to `out`, like `mix` of the C extension.

    With q the decoded rows times `gain`, this is the disagreement of u + q, followed by u ← u + eta q. If `u` is None,
    it is the disagreement of q.
    """
    (n, d), m, real = out.shape, len(head), out.dtype.type
    rows = len(payload)
    check_array("out", out, "fd", n, d)
    if u is not None:
        check_array("u", u, out.dtype.char, rows, d)
    check_array("ptr", ptr, INTEGERS, n + 1)
    check_array("head", head, INTEGERS, m)
    if weights is not None:
        check_array("weights", weights, out.dtype.char, m)
    require(n <= rows <= most_mixed(out.dtype), f"the payload has {rows} rows, too few or too many to mix")
    row_bytes = _row_bytes(payload, rows, d, top, width, block)
    marks, group = error_flags(bad, rows), LANES
    while group > 1 and (
        group * rows > most_mixed(out.dtype) or (group * rows > 2 * WARPS and ceil_div(d, LANES * group) < ENOUGH)
    ):
        group //= 2
    sizes = (np.int64(x) for x in (rows, n, d, block, row_bytes))
    name, grid = f"quantize_mix<{REALS[out.dtype.char]}, {width}>", (np.int32(group), np.int32(top), real(gain))
    gpu.launch(name, ceil_div(d, LANES * group), payload, u, real(eta), ptr, head, weights, out, *sizes, *grid, marks)
    return flagged_rows(marks) is None if bad is None else None


def most_mixed(dtype: Any) -> int:
    """Return the largest number of rows for `quantize_mix`, which holds them in a thread block's shared memory."""
    return ROOM // (LANES * np.dtype(dtype).itemsize)


def absolute_encode(
    seed: int,
    round: int,
    tag: int,
    ids: Array,
    v: Array,
    payload: Array,
    top: int,
    width: int,
    step: float,
    dithered: bool,
    bad: Array | None = None,
) -> list[int] | None:
    """Encode `v` (rows, d) into `payload`; see `Absolute`. There is no C version."""
    rows, d = rows_of(v)
    check_array("ids", ids, INTEGERS, rows)
    row_bytes, real = _code_bytes(payload, rows, d, top, width), v.dtype.type
    marks, sizes = error_flags(bad, rows), (np.int64(n) for n in (rows, d, row_bytes))
    steps, choices = (real(step), real((top + 2) * step)), (np.int32(top), np.int32(width), np.int32(bool(dithered)))
    name = f"absolute_encode<{REALS[v.dtype.char]}>"
    blocks = ceil_div(rows * ceil_div(row_bytes, 4), THREADS)
    gpu.launch(name, blocks, *key_arguments(seed, round, tag), ids, v, payload, *steps, *sizes, *choices, marks)
    return flagged_rows(marks) if bad is None else None


def absolute_decode(
    payload: Array, out: Array, top: int, width: int, step: float, bad: Array | None = None
) -> bool | None:
    """Decode the payload of `absolute_encode` into `out` (rows, d). There is no C version."""
    rows, d = rows_of(out)
    row_bytes = _code_bytes(payload, rows, d, top, width)
    marks, sizes = error_flags(bad, rows), (np.int64(n) for n in (rows, d, row_bytes))
    name, grid = f"absolute_decode<{REALS[out.dtype.char]}>", (np.int32(top), np.int32(width))
    gpu.launch(name, ceil_div(rows * d, THREADS), payload, out, out.dtype.type(step), *sizes, *grid, marks)
    return flagged_rows(marks) is None if bad is None else None


def _code_bytes(payload: Array, rows: int, d: int, top: int, width: int) -> int:
    """Return the bytes per row of a payload without scales. Raise ValueError if its shape does not match."""
    require(1 <= width <= 16 and 1 <= top < 1 << width and 1 <= d < 1 << 35, "top, width or d is out of range")
    check_array("payload", payload, "B", rows, ceil_div(d * width, 8))
    return ceil_div(d * width, 8)


def sign_encode(
    v: Array, minus: Array | None, payload: Array, mean: bool, bad: Array | None = None
) -> list[int] | None:
    """Encode the signs of `v` (rows, d), or of `v - minus`, into `payload` (rows, 4 + ceil(d/8)).

    The scale is the mean magnitude if `mean` is set, and otherwise half the largest.
    """
    rows, d = rows_of(v, minus)
    check_array("payload", payload, "B", rows, 4 + ceil_div(d, 8))
    marks, parts, norm = error_flags(bad, rows), ceil_div(d, WARPS * TILE), MEAN if mean else HALF_LARGEST
    largest = gpu.cupy().empty((rows, 1, parts), np.float64)
    sums = gpu.cupy().empty_like(largest) if mean else None
    sizes = (np.int64(n) for n in (d, parts, payload.shape[1]))
    gpu.launch(
        f"sign_encode<{REALS[v.dtype.char]}>", rows * parts, v, minus, payload, largest, sums, *sizes, np.int32(norm)
    )
    _finish_scales(largest, sums, payload, norm, d, d, marks)
    return flagged_rows(marks) if bad is None else None


def sign_decode(payload: Array, out: Array, bad: Array | None = None) -> bool | None:
    """Decode the payload of `sign_encode` into `out` (rows, d)."""
    rows, d = out.shape
    check_array("out", out, "fd", rows, d)
    check_array("payload", payload, "B", rows, 4 + ceil_div(d, 8))
    marks, sizes = error_flags(bad, rows), (np.int64(n) for n in (rows, d, payload.shape[1]))
    gpu.launch(
        f"sign_decode<{REALS[out.dtype.char]}>", ceil_div(rows * ceil_div(d, TILE), WARPS), payload, out, *sizes, marks
    )
    return flagged_rows(marks) is None if bad is None else None
