"""The functions of the C extensions for CuPy arrays, implemented by the CUDA kernels in cuda/.

They have the signatures of the C functions and give the same bits, unless stated. Each call processes all rows at once,
on CuPy's current stream.

Only functions that report invalid rows wait for the device. Encoders return the list of rows that must not be sent, or
None. Decoders return whether all rows are valid. To avoid the wait, pass ``bad``, an int32 array of zeros of shape
(rows,) on the device. The function then flags the invalid rows there and returns None.

Arrays must be C-contiguous. Wrong shapes and dtypes raise ValueError, but the contents of index arrays are not checked.
Each kernel is compiled at its first call for one dtype and code width, which takes seconds. CuPy caches the result in
CUPY_CACHE_DIR, by default ~/.cupy/kernel_cache.
"""

from __future__ import annotations

import atexit
import math
import os
import shutil
import sys
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import numpy as np

from decentral import logs
from decentral.kernels.cuda_source import program, symbol
from decentral.kernels.cuda_source import source as source
from decentral.kernels.entry_gains import LOWEST_LIMIT, RELAY, WHOLE_BLOCK, WORDS
from decentral.kernels.primal_dual import BLOCK, Numbers, by_tensor

LANES, TILE, WARPS, THREADS = 32, 1024, 8, 256
LARGEST, TWO_NORM, HALF_LARGEST, MEAN, GIVEN = range(5)
DIGIT, BINS, SAMPLES, SCANNERS = 11, 2048, 32 * 256, 1024
ROOM = 1 << 15  # bytes of shared memory in `quantize_mix`
ENOUGH = 1024  # thread blocks that keep a device busy
SEARCH = 6  # size of the struct `Search` in 64-bit words
OPTIONS = ("-std=c++17", "--fmad=false")  # CuPy appends -ftz=true: see tile.cuh
REALS = {"f": "float", "d": "double"}
INTEGERS = "lq"  # int64
NULL = np.uint64(0)
CACHE_ADVICE = "set CUPY_CACHE_DIR to a folder that you can write"

Array = Any
log = logs.Logger(__name__, stderr=True)
_records: list[list[str]] = []


@cache
def cupy() -> Any:
    """Import and return CuPy."""
    if "cupy" in sys.modules or find_spec("cupy"):
        _provide_cache()
    return import_module("cupy")


def external_stream(pointer: int, device: int) -> Any:
    """Return CuPy's view of another library's CUDA stream."""
    with warnings.catch_warnings():  # CuPy 14 prefers `Stream.from_external`, which 13.6 lacks
        warnings.simplefilter("ignore", DeprecationWarning)
        return cupy().cuda.ExternalStream(pointer, device)


def _provide_cache() -> None:
    """Keep compiled kernels in memory if CuPy cannot write them to its folder, which it creates during its import."""
    folder = os.environ.get("CUPY_CACHE_DIR", os.path.expanduser("~/.cupy/kernel_cache"))
    try:
        os.makedirs(folder, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(bytes(4096))  # This fails on a full disk.
    except OSError as error:
        empty = tempfile.mkdtemp(prefix="cupy-")
        atexit.register(shutil.rmtree, empty, ignore_errors=True)
        os.environ.update(CUPY_CACHE_DIR=empty, CUPY_CACHE_IN_MEMORY="1")
        log.warning(f"CuPy's cache cannot be written ({error.strerror}), so each run compiles anew: {CACHE_ADVICE}")


@cache
def kernel(name: str, device: int) -> Any:
    """Compile and return a kernel, given its C++ name with template arguments."""
    return cupy().RawModule(code=program([name]), options=OPTIONS).get_function(symbol(name))


@contextmanager
def recording() -> Iterator[list[str]]:
    """Collect the C++ names of the kernels that are launched. A name is added before its kernel is compiled."""
    _records.append([])
    try:
        yield _records[-1]
    finally:
        _records.pop()


def _launch(name: str, blocks: int, *args: Any, threads: int = THREADS) -> None:
    if blocks:
        if _records:
            _records[-1].append(name)
        kernel(name, cupy().cuda.Device().id)((blocks,), (threads,), tuple(NULL if a is None else a for a in args))


def _ceil(a: int, b: int) -> int:
    return -(-a // b)


def _require(condition: Any, message: str) -> None:
    if not condition:
        raise ValueError(message)


def _check(name: str, a: Array, types: str, *shape: int) -> None:
    """Raise ValueError unless the array is contiguous, has this shape, and has one of the dtype characters `types`."""
    if a.shape != shape or a.dtype.char not in types or not a.flags.c_contiguous:
        allowed = " or ".join(dict.fromkeys(np.dtype(char).name for char in types))
        raise ValueError(
            f"{name} must be a contiguous array of shape {shape} and type {allowed}, got shape {a.shape} and type {a.dtype}"
        )


def _rows_of(v: Array, *others: Array | None) -> tuple[int, int]:
    """Return the shape (rows, d) of v. Raise ValueError unless the others are None or have its shape and dtype."""
    _check("v", v, "fd", len(v), v.shape[-1])
    for other in others:
        if other is not None:
            _check("an array that accompanies v", other, v.dtype.char, *v.shape)
    rows, d = v.shape
    return rows, d


def _error_flags(bad: Array | None, rows: int) -> Array:
    if bad is None:
        return cupy().zeros(rows, np.int32)
    _check("bad", bad, "i", rows)
    return bad


def _flagged_rows(bad: Array) -> list[int] | None:
    return np.flatnonzero(cupy().asnumpy(bad)).tolist() or None


# --- draws ---------------------------------------------------------------------------------------------------------------


def words(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    """Fill `out` (rows, count) with random uint32; see `Key.words`."""
    _draw("words", 4, seed, round, tag, ids, out, "I")


def halves(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    """Fill `out` (rows, count) with random uint16; see `Key.halves`."""
    _draw("halves", 8 * LANES, seed, round, tag, ids, out, "H")


def _draw(name: str, each: int, seed: int, round: int, tag: int, ids: Array, out: Array, char: str) -> None:
    _check("ids", ids, INTEGERS, len(ids))
    _check("out", out, char, len(ids), out.shape[-1])
    rows, count = out.shape
    threads = rows * _ceil(count, each) * (1 if each == 4 else LANES)
    _launch(name, _ceil(threads, THREADS), *_key(seed, round, tag), ids, out, np.int64(rows), np.int64(count))


def _key(seed: int, round: int, tag: int) -> tuple[Any, ...]:
    return np.uint64(seed), np.uint32(round), np.uint32(tag)


# --- the quantizer -------------------------------------------------------------------------------------------------------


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
    rows, d = _rows_of(v, minus)
    _check("ids", ids, INTEGERS, rows)
    row_bytes = _row_bytes(payload, rows, d, top, width, block)
    marks, norm = _error_flags(bad, rows), TWO_NORM if two_norm else LARGEST
    if reach or (d > TILE and TILE % block):
        _block_scales(v, minus, payload, block, MEAN if reach else norm, marks, reach)
        norm = GIVEN
    sizes = (np.int64(n) for n in (rows, d, block, row_bytes))
    choices = np.uint32(_block_ends(block)), np.int32(top), np.int32(bool(dithered))
    name = f"quantize_encode<{REALS[v.dtype.char]}, {width}, {str(minus is not None).lower()}, {norm}>"
    blocks = _ceil(rows * _ceil(d, TILE), WARPS)
    _launch(name, blocks, *_key(seed, round, tag), ids, v, minus, payload, *sizes, *choices, marks)
    return _flagged_rows(marks) if bad is None else None


@cache
def _block_ends(block: int) -> int:
    """Return a mask whose bit r is set if a block ends with row r of a tile. The first block starts with the tile."""
    each = _ceil(block, LANES)
    return sum(1 << r for r in range(LANES) if (r + 1) % each == 0)


def _block_scales(v: Array, u: Array | None, payload: Array, block: int, norm: int, bad: Array, reach: float) -> None:
    rows, d = v.shape
    scales, parts = _ceil(d, block), _ceil(min(block, d), WARPS * TILE)
    largest = cupy().empty((rows, scales, parts), np.float64)
    sums = cupy().empty_like(largest) if norm != LARGEST else None
    sizes = (np.int64(n) for n in (d, block, parts))
    name = f"part_norms<{REALS[v.dtype.char]}>"
    _launch(name, rows * scales * parts, v, u, largest, sums, *sizes, np.int32(norm))
    _finish_scales(largest, sums, payload, norm, d, block, bad, reach)


def _finish_scales(
    largest: Array, sums: Array | None, payload: Array, norm: int, d: int, block: int, bad: Array, reach: float = 1.0
) -> None:
    rows, scales, parts = largest.shape
    sizes = (np.int64(n) for n in (scales, parts, payload.shape[1], d, block))
    _launch("finish_scales", rows * scales, largest, sums, payload, *sizes, np.int32(norm), np.float64(reach), bad)


def _row_bytes(payload: Array, rows: int, d: int, top: int, width: int, block: int) -> int:
    """Return the bytes per row of the payload. Raise ValueError if its shape does not match the grid."""
    _require(1 <= width <= 17 and 1 <= top < 1 << width, f"top = {top} or width = {width} is out of range")
    _require(
        1 <= d < 1 << 35 and block >= 1 and (block % LANES == 0 or block >= d), f"d = {d} or block = {block} is invalid"
    )
    row_bytes = 4 * _ceil(d, block) + _ceil(d * width, 8)
    _check("payload", payload, "B", rows, row_bytes)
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
    rows, d = _rows_of(like, out)
    row_bytes = _row_bytes(payload, rows, d, top, width, block)
    marks, real = _error_flags(bad, rows), like.dtype.type
    name = f"quantize_decode<{REALS[like.dtype.char]}, {width}, {str(u is not None).lower()}>"
    sizes = (np.int64(n) for n in (rows, d, block, row_bytes))
    blocks = _ceil(rows * _ceil(d, TILE), WARPS)
    _launch(name, blocks, payload, u, out, real(eta), *sizes, np.int32(top), real(gain), marks)
    return _flagged_rows(marks) is None if bad is None else None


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
    _check("out", out, "fd", n, d)
    if u is not None:
        _check("u", u, out.dtype.char, rows, d)
    _check("ptr", ptr, INTEGERS, n + 1)
    _check("head", head, INTEGERS, m)
    if weights is not None:
        _check("weights", weights, out.dtype.char, m)
    _require(n <= rows <= most_mixed(out.dtype), f"the payload has {rows} rows, too few or too many to mix")
    row_bytes = _row_bytes(payload, rows, d, top, width, block)
    marks, group = _error_flags(bad, rows), LANES
    while group > 1 and (
        group * rows > most_mixed(out.dtype) or (group * rows > 2 * WARPS and _ceil(d, LANES * group) < ENOUGH)
    ):
        group //= 2
    sizes = (np.int64(x) for x in (rows, n, d, block, row_bytes))
    name, grid = f"quantize_mix<{REALS[out.dtype.char]}, {width}>", (np.int32(group), np.int32(top), real(gain))
    _launch(name, _ceil(d, LANES * group), payload, u, real(eta), ptr, head, weights, out, *sizes, *grid, marks)
    return _flagged_rows(marks) is None if bad is None else None


def most_mixed(dtype: Any) -> int:
    """Return the largest number of rows for `quantize_mix`, which holds them in a thread block's shared memory."""
    return ROOM // (LANES * np.dtype(dtype).itemsize)


# --- the absolute quantizer ----------------------------------------------------------------------------------------------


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
    rows, d = _rows_of(v)
    _check("ids", ids, INTEGERS, rows)
    row_bytes, real = _code_bytes(payload, rows, d, top, width), v.dtype.type
    marks, sizes = _error_flags(bad, rows), (np.int64(n) for n in (rows, d, row_bytes))
    steps, choices = (real(step), real((top + 2) * step)), (np.int32(top), np.int32(width), np.int32(bool(dithered)))
    name = f"absolute_encode<{REALS[v.dtype.char]}>"
    blocks = _ceil(rows * _ceil(row_bytes, 4), THREADS)
    _launch(name, blocks, *_key(seed, round, tag), ids, v, payload, *steps, *sizes, *choices, marks)
    return _flagged_rows(marks) if bad is None else None


def absolute_decode(
    payload: Array, out: Array, top: int, width: int, step: float, bad: Array | None = None
) -> bool | None:
    """Decode the payload of `absolute_encode` into `out` (rows, d). There is no C version."""
    rows, d = _rows_of(out)
    row_bytes = _code_bytes(payload, rows, d, top, width)
    marks, sizes = _error_flags(bad, rows), (np.int64(n) for n in (rows, d, row_bytes))
    name, grid = f"absolute_decode<{REALS[out.dtype.char]}>", (np.int32(top), np.int32(width))
    _launch(name, _ceil(rows * d, THREADS), payload, out, out.dtype.type(step), *sizes, *grid, marks)
    return _flagged_rows(marks) is None if bad is None else None


def _code_bytes(payload: Array, rows: int, d: int, top: int, width: int) -> int:
    """Return the bytes per row of a payload without scales. Raise ValueError if its shape does not match."""
    _require(1 <= width <= 16 and 1 <= top < 1 << width and 1 <= d < 1 << 35, "top, width or d is out of range")
    _check("payload", payload, "B", rows, _ceil(d * width, 8))
    return _ceil(d * width, 8)


# --- the rotated quantizer --------------------------------------------------------------------------------------------


def eden_encode(
    seeds: Array, v: Array, minus: Array | None, payload: Array, bits: int, bad: Array | None = None
) -> list[int] | None:
    """Encode `v` (rows, d), or `v - minus`, into `payload`; see `compressors.rotated`."""
    rows, d = _rows_of(v, minus)
    _check("seeds", seeds, "I", rows)
    blocks, sizes = _eden_layout(payload, rows, d, bits)
    marks = _error_flags(bad, rows)
    _launch(f"eden_encode<{REALS[v.dtype.char]}, {bits}>", blocks, seeds, v, minus, payload, *sizes, marks)
    return _flagged_rows(marks) if bad is None else None


def eden_decode(
    payload: Array, u: Array | None, out: Array | None, bits: int, step: float, bad: Array | None = None
) -> bool | None:
    """Decode `payload` into `out`, or advance `u` by it; see `compressors.rotated`."""
    like: Array = out if u is None else u
    rows, d = _rows_of(like, out)
    blocks, sizes = _eden_layout(payload, rows, d, bits)
    marks = _error_flags(bad, rows)
    name = f"eden_decode<{REALS[like.dtype.char]}, {bits}>"
    _launch(name, blocks, payload, u, out, like.dtype.type(step), *sizes, marks)
    return _flagged_rows(marks) is None if bad is None else None


def _eden_layout(payload: Array, rows: int, d: int, bits: int) -> tuple[int, tuple[Any, ...]]:
    """Return the number of thread blocks and the kernels' size arguments. Raise ValueError if `payload` does not fit."""
    _require(1 <= bits <= 4 and d >= 64, "give 1 to 4 bits, and rows of at least 64 entries")
    size = min(256, 1 << (d.bit_length() - 1))
    row_bytes = 4 + 4 * _ceil(d, size) + _ceil(d * bits, 8)
    _check("payload", payload, "B", rows, row_bytes)
    return _ceil(rows * (d // size), WARPS), (np.int64(rows), np.int64(d), np.int64(row_bytes), np.int32(size))


# --- signs ---------------------------------------------------------------------------------------------------------------


def sign_encode(
    v: Array, minus: Array | None, payload: Array, mean: bool, bad: Array | None = None
) -> list[int] | None:
    """Encode the signs of `v` (rows, d), or of `v - minus`, into `payload` (rows, 4 + ceil(d/8)).

    The scale is the mean magnitude if `mean` is set, and otherwise half the largest.
    """
    rows, d = _rows_of(v, minus)
    _check("payload", payload, "B", rows, 4 + _ceil(d, 8))
    marks, parts, norm = _error_flags(bad, rows), _ceil(d, WARPS * TILE), MEAN if mean else HALF_LARGEST
    largest = cupy().empty((rows, 1, parts), np.float64)
    sums = cupy().empty_like(largest) if mean else None
    sizes = (np.int64(n) for n in (d, parts, payload.shape[1]))
    _launch(
        f"sign_encode<{REALS[v.dtype.char]}>", rows * parts, v, minus, payload, largest, sums, *sizes, np.int32(norm)
    )
    _finish_scales(largest, sums, payload, norm, d, d, marks)
    return _flagged_rows(marks) if bad is None else None


def sign_decode(payload: Array, out: Array, bad: Array | None = None) -> bool | None:
    """Decode the payload of `sign_encode` into `out` (rows, d)."""
    rows, d = out.shape
    _check("out", out, "fd", rows, d)
    _check("payload", payload, "B", rows, 4 + _ceil(d, 8))
    marks, sizes = _error_flags(bad, rows), (np.int64(n) for n in (rows, d, payload.shape[1]))
    _launch(f"sign_decode<{REALS[out.dtype.char]}>", _ceil(rows * _ceil(d, TILE), WARPS), payload, out, *sizes, marks)
    return _flagged_rows(marks) is None if bad is None else None


# --- top-k ---------------------------------------------------------------------------------------------------------------


def top_k(
    v: Array,
    minus: Array | None,
    payload: Array,
    start: int,
    k: int,
    low: int,
    values: Array | None,
    search: Array | None = None,
    bad: Array | None = None,
) -> list[int] | None:
    """Encode the k largest magnitudes of each row of `v`, or of `v - minus`. Ties go to the lowest index.

    The indices go to `payload[:, start:]`, coded as `Places` with this `low`. The values go to `values` (rows, k), or
    to `payload[:, :start]` if it is None.

    `search` is an int64 array of shape (rows, SEARCH), initially zero, that carries thresholds from one call to the
    next. It speeds up the search and does not change the result. The C version does not have it.
    """
    rows, d = _rows_of(v, minus)
    _require(1 <= k <= d < 1 << 35, f"k = {k} or d = {d} is out of range")
    _check("payload", payload, "B", rows, start + _place_bytes(d, k, low))
    if values is None:
        _require(start == k * v.dtype.itemsize, "start must be the number of bytes of k values")
        kept = cupy().empty((rows, k), v.dtype)
    else:
        _check("values", values, v.dtype.char, rows, k)
        kept = values
    places, marks = cupy().empty((rows, k), np.int64), _error_flags(bad, rows)
    if d <= SAMPLES:
        _launch(f"top_k_short<{REALS[v.dtype.char]}>", rows, v, minus, kept, places, np.int64(d), np.int64(k), marks)
    else:
        if search is None:
            search = cupy().zeros((rows, SEARCH), np.int64)
        _check("search", search, INTEGERS, rows, SEARCH)
        _select(v, minus, kept, places, search, marks)
    if values is None:
        payload[:, :start] = kept.view(np.uint8)
    _pack_places(places, d, low, payload, start)
    return _flagged_rows(marks) if bad is None else None


def _select(v: Array, u: Array | None, values: Array, places: Array, search: Array, bad: Array) -> None:
    """Write the values and indices (rows, k) of `top_k` for long rows, without coding them."""
    (rows, d), k = v.shape, places.shape[1]
    cp, real = cupy(), REALS[v.dtype.char]
    tiles = _ceil(d, TILE)
    rank, capacity = _sample_plan(d, k)
    above, ties = cp.empty((2, rows, tiles), np.uint32)
    before = cp.empty((2, rows, tiles), np.int64)
    slots = cp.empty((rows, tiles, capacity), v.dtype), cp.empty((rows, tiles, capacity), np.uint16)
    n, width, room = np.int64(rows), np.int64(d), np.int32(capacity)
    warps = _ceil(rows * tiles, WARPS)

    _launch(f"top_k_sample<{real}>", rows, v, u, search, width, np.int64(rank))
    _launch(f"top_k_filter<{real}>", warps, v, u, search, *slots, above, ties, n, width, room, bad)
    scan = np.int64(tiles), np.int64(k), np.int64(3 * tiles * capacity // 4)
    _launch("top_k_scan", rows, search, above, ties, *before, *scan, np.int32(1), threads=SCANNERS)
    bins, kept = cp.zeros((rows, BINS), np.uint32), cp.empty((2, rows, tiles), np.uint32)
    blocks, bits = min(_ceil(tiles, WARPS), 512), 31 if real == "float" else 63
    while bits:
        shift = max(0, bits - DIGIT)
        digits = (np.int64(blocks), room, np.int32(bits), np.int32(shift))
        _launch(f"top_k_digits<{real}>", rows * blocks, v, u, *slots, search, above, ties, bins, width, *digits)
        _launch("top_k_pick", rows, search, bins, np.int32(shift))
        bits = shift
    _launch(f"top_k_count<{real}>", warps, v, u, *slots, search, above, ties, *kept, n, width, room)
    _launch("top_k_scan", rows, search, *kept, *before, *scan, np.int32(0), threads=SCANNERS)
    sizes = n, width, np.int64(k), room
    _launch(f"top_k_write<{real}>", warps, v, u, *slots, search, above, ties, *before, values, places, *sizes)


def _sample_plan(d: int, k: int) -> tuple[int, int]:
    """Return the rank of the trial threshold in the sample, and the slots per tile for the entries that pass it.

    The threshold lies four standard deviations below the k-th largest magnitude. Both numbers affect only the speed.
    """
    expected = k * SAMPLES / d
    rank = math.ceil(expected + 4 * math.sqrt(expected) + 8)
    if rank > SAMPLES:
        return 0, TILE
    passing = TILE * rank / SAMPLES
    return rank, min(TILE, LANES * math.ceil((passing + 6 * math.sqrt(passing) + 16) / LANES))


# --- places --------------------------------------------------------------------------------------------------------------


def _high_bits(d: int, k: int, low: int) -> int:
    return d if low < 0 else k + ((d - 1) >> low) - 1


def _place_bytes(d: int, k: int, low: int) -> int:
    _require(1 <= k <= d < 1 << 35 and -1 <= low <= 35, f"k = {k}, d = {d} or low = {low} is out of range")
    return _ceil(k * max(low, 0) + _high_bits(d, k, low), 8)


def pack_places(places: Array, d: int, low: int, out: Array) -> None:
    """Encode increasing indices (rows, k) below d into `out`; see `Places.pack`."""
    rows, k = places.shape
    _check("places", places, INTEGERS, rows, k)
    _check("out", out, "B", rows, _place_bytes(d, k, low))
    _pack_places(places, d, low, out, 0)


def _pack_places(places: Array, d: int, low: int, payload: Array, start: int) -> None:
    rows, k = places.shape
    words = _ceil(payload.shape[1] - start, 4)
    sizes = (np.int64(n) for n in (rows, k, _high_bits(d, k, low), payload.shape[1], start))
    _launch("pack_places", _ceil(rows * words, THREADS), places, payload, *sizes, np.int32(low))


def unpack_places(stream: Array, d: int, low: int, places: Array, bad: Array | None = None) -> bool | None:
    """Decode `stream` into `places` (rows, k). A row is valid if it holds k increasing indices below d."""
    rows, k = places.shape
    _check("places", places, INTEGERS, rows, k)
    _check("stream", stream, "B", rows, _place_bytes(d, k, low))
    marks = _error_flags(bad, rows)
    _unpack_places(stream, d, low, places, marks)
    sizes = (np.int64(n) for n in (rows, k, d))
    _launch("check_places", _ceil(rows * k, THREADS), places, *sizes, marks)
    return _flagged_rows(marks) is None if bad is None else None


def _unpack_places(stream: Array, d: int, low: int, places: Array, bad: Array) -> None:
    """Decode like `unpack_places`, but allow rows that are longer than their code."""
    rows, k = places.shape
    tiles = _ceil(stream.shape[1], TILE // 8)
    counts, before = cupy().empty((rows, tiles), np.uint32), cupy().empty((rows, tiles), np.int64)
    n, warps = np.int64(rows), _ceil(rows * tiles, WARPS)
    code = *(np.int64(x) for x in (k, _high_bits(d, k, low), stream.shape[1], 0)), np.int32(low)
    _launch("count_places", warps, stream, counts, n, *code)
    _launch("scan_places", rows, stream, counts, before, places, *code, bad, threads=SCANNERS)
    _launch("unpack_places", warps, stream, before, places, n, *code)


def sample_places(seed: int, round: int, tag: int, ids: Array, d: int, places: Array) -> None:
    """Fill `places` (rows, k) with the sorted indices that `sample_batches` draws. There is no C version.

    All steps of Floyd's algorithm run in parallel, with a temporary table of 4 d bytes per row.
    """
    rows, k = places.shape
    _require(1 <= k <= d < 1 << 32, f"k = {k} or d = {d} is out of range")
    _check("places", places, INTEGERS, rows, k)
    drawn, first = cupy().empty((rows, k), np.uint32), cupy().zeros((rows, d), np.uint32)
    bits = cupy().zeros((rows, _ceil(d, LANES)), np.uint32)
    words(seed, round, tag, ids, drawn)
    sizes = tuple(np.int64(n) for n in (rows, k, d))
    _launch("sample_first", _ceil(rows * k, THREADS), drawn, first, *sizes)
    _launch("sample_places", _ceil(rows * k, THREADS), drawn, first, bits, *sizes)
    _unpack_places(bits.view(np.uint8), d, -1, places, _error_flags(None, rows))


def scatter(places: Array, values: Array, out: Array, step: float | None) -> None:
    """See `compressors.sparse.scatter`."""
    rows, d = out.shape
    k = places.shape[1]
    _check("out", out, "fd", rows, d)
    _check("places", places, INTEGERS, rows, k)
    _check("values", values, out.dtype.char, rows, k)
    if step is None:
        out[...] = 0
    sizes = (np.int64(n) for n in (rows, k, d))
    name = f"scatter<{REALS[out.dtype.char]}, {str(step is not None).lower()}>"
    _launch(name, _ceil(rows * k, THREADS), places, values, out, *sizes, out.dtype.type(step or 0))


# --- sums over a neighborhood --------------------------------------------------------------------------------------------


def total(z: Array, ptr: Array, out: Array) -> None:
    """Set out[i] to the sum of the rows `ptr[i] : ptr[i + 1]` of z, added in order."""
    n, d = out.shape
    _check("out", out, "fd", n, d)
    _check("z", z, out.dtype.char, len(z), d)
    _check("ptr", ptr, INTEGERS, n + 1)
    _launch(f"total<{REALS[z.dtype.char]}>", _ceil(n * d, THREADS), z, ptr, out, np.int64(n), np.int64(d))


def disagreement(x: Array, ptr: Array, head: Array, weights: Array | None, out: Array) -> None:
    """Set out[i] = Σ_a weights[a] (x[i] − x[head[a]]) over the arcs of agent i, in order. Weights of None mean 1."""
    n, d = out.shape
    _check("out", out, "fd", n, d)
    _check("x", x, out.dtype.char, len(x), d)
    _check("ptr", ptr, INTEGERS, n + 1)
    _check("head", head, INTEGERS, len(head))
    if weights is not None:
        _check("weights", weights, out.dtype.char, len(head))
    sizes = np.int64(n), np.int64(d)
    _launch(f"disagreement<{REALS[x.dtype.char]}>", _ceil(n * d, THREADS), x, ptr, head, weights, out, *sizes)


def all_finite(v: Array) -> bool:
    """Return whether v is free of NaN and infinity."""
    return bool(cupy().isfinite(v).all())


# --- the primal-dual method: equal to the NumPy code to rounding -----------------------------------------------------------


def correct(
    g: Array,
    x: Array,
    dual: Array,
    moment: Array | None,
    raw: Array,
    beta1: float,
    beta2: float,
    unbias: float,
    shrink: float,
    sign: float,
    decay: float,
) -> None:
    """See `primal_dual.correct`."""
    n, blocks = _check_vectors(g=g, x=x, dual=dual, moment=moment)
    _check("raw", raw, g.dtype.char, blocks)
    _require(moment is None or beta1, "moment must be None if beta1 is 0")
    constants = _constants_of_correct(Numbers(beta1, beta2, unbias, shrink, sign, decay), g.dtype)
    name = f"primal_dual_correct<{REALS[g.dtype.char]}>"
    _launch(name, _ceil(blocks, WARPS), g, x, dual, moment, raw, np.int64(n), *constants)


def correct_all(numbers: Numbers, *arrays: Array) -> None:
    """See `primal_dual.correct_all`. The kernel finds the arrays in a table with a struct `Corrected` for each tensor."""
    dtype = arrays[0].dtype
    rows = []
    end = 0
    for g, x, dual, moment, raw in by_tensor(arrays):
        n, blocks = _check_vectors(g=g, x=x, dual=dual, moment=moment)
        _check("raw", raw, dtype.char, blocks)
        _require(g.dtype == dtype, "all tensors must have one type")
        end += blocks
        rows.append([0 if a is None else a.data.ptr for a in (g, x, dual, moment, raw)] + [n, end])
    table = cupy().asarray(np.array(rows, np.uint64))
    name = f"primal_dual_correct_all<{REALS[dtype.char]}>"
    _launch(name, _ceil(end, WARPS), table, np.int64(len(rows)), *_constants_of_correct(numbers, dtype))


def _constants_of_correct(numbers: Numbers, dtype: Any) -> list[Any]:
    beta1, beta2, *rest = numbers
    shift = 0.0
    if beta1:
        shift = (1 - beta1) / beta1
    return list(map(dtype.type, (beta1, 1 - beta1, beta2, 1 - beta2, shift, *rest)))


def gain(second: Array, raw: Array, out: Array, a: float, b: float) -> None:
    """See `primal_dual.gain`."""
    n, blocks = _check_vectors(second=second)
    _check("raw", raw, second.dtype.char, blocks)
    _check("out", out, "f", blocks)
    numbers = map(second.dtype.type, (a, b))
    _launch(
        f"primal_dual_gain<{REALS[second.dtype.char]}>", _ceil(blocks, WARPS), second, raw, out, np.int64(n), *numbers
    )


def inner_step(
    g: Array,
    dual: Array,
    penalty: Array,
    x: Array,
    m: Array,
    v: Array,
    raw: Array,
    roots: Array,
    runs: Array,
    *numbers: float,
) -> None:
    """See `inner_dual.step`."""
    rows, d = _rows_of(x, g, dual, penalty, m, v)
    blocks = _ceil(d, BLOCK)
    _require((v is None) == (raw is None), "raw must be None if and only if v is")
    for means in raw, roots:
        if means is not None:
            _check("raw and roots", means, x.dtype.char, rows, blocks)
    _check("runs", runs, "d", len(runs), 3)
    eta, beta1, beta2, *others = numbers
    sizes = map(np.int64, (len(runs), rows, d))
    constants = np.float64(eta), np.float64(beta1), *map(x.dtype.type, (1 - beta2, *others))
    name = f"primal_dual_inner_step<{REALS[x.dtype.char]}>"
    _launch(name, _ceil(rows * blocks, WARPS), g, dual, penalty, x, m, v, raw, roots, runs, *sizes, *constants)


def inner_gains(
    known_gains: Array,
    ptr: Array,
    head: Array,
    weights: Array,
    v: Array,
    roots: Array,
    gains: Array,
    words: Array,
    *numbers: Any,
) -> None:
    """See `entry_gains.prepare`."""
    first, word, unbias = numbers
    rows, d = _rows_of(v)
    char = v.dtype.char
    blocks = _ceil(d, BLOCK)
    count = gains.shape[1]
    _check("known_gains", known_gains, char, len(known_gains), blocks)
    _check("ptr", ptr, INTEGERS, rows + 1)
    _check("head", head, INTEGERS, len(head))
    _check("weights", weights, char, len(head))
    _check("roots", roots, char, rows, blocks)
    _check("gains", gains, char, rows, count)
    _check("words", words, "I", rows, count)
    _require(0 <= first <= blocks - count, "gains must cover blocks of v")
    _require(WHOLE_BLOCK <= word < WORDS, "word must be one of a block")
    sizes = map(np.int64, (rows, d, first, count, word))
    constants = map(v.dtype.type, (unbias, RELAY, LOWEST_LIMIT))
    name = f"primal_dual_inner_gains<{REALS[char]}>"
    _launch(
        name, _ceil(rows * count, THREADS), known_gains, ptr, head, weights, v, roots, gains, words, *sizes, *constants
    )


def inner_pull(
    known: Array,
    gains: Array,
    ptr: Array,
    head: Array,
    weights: Array,
    masses: Array,
    dual: Array,
    b: Array,
    x: Array,
    *rest: Any,
) -> None:
    """See `inner_dual.pull`."""
    mu, admm, exponents, begin, end = rest
    rows, d = _rows_of(x, dual, b)
    char = x.dtype.char
    _check("known", known, char, max(len(known), rows), d)
    _check("gains", gains, char, len(known), _ceil(d, BLOCK))
    _check("ptr", ptr, INTEGERS, rows + 1)
    _check("head", head, INTEGERS, len(head))
    _check("weights", weights, char, len(head))
    if masses is not None:
        _check("masses", masses, char, rows, 1)
    if exponents is not None:
        _check("exponents", exponents, "I", len(known), _ceil(d, BLOCK) * WORDS)
    _require(0 <= begin <= end <= d, "the columns must be within a row")
    width = end - begin
    numbers = *map(np.int64, (rows, d, begin, width)), x.dtype.type(RELAY), x.dtype.type(mu), np.int32(bool(admm))
    name = f"primal_dual_inner_pull<{REALS[char]}>"
    _launch(
        name, _ceil(rows * width, THREADS), known, gains, ptr, head, weights, masses, dual, b, x, exponents, *numbers
    )


def blend_runs(y: Array, z: Array, runs: Array) -> None:
    """See `inner_dual.blend`."""
    rows, d = _rows_of(y, z)
    _check("runs", runs, "d", len(runs), 3)
    sizes = map(np.int64, (len(runs), rows, d))
    _launch(f"primal_dual_blend_runs<{REALS[y.dtype.char]}>", _ceil(rows * d, THREADS), y, z, runs, *sizes)


# --- the exchange between two partners -----------------------------------------------------------------------------------


def pairs_propose(x: Array, reach: Array, unit: Array) -> None:
    """See `pairs.plain_propose`."""
    n, blocks = _check_vectors(x=x)
    _check("reach", reach, "f", blocks)
    _check("unit", unit, "H", blocks)
    _launch(f"pairs_propose<{REALS[x.dtype.char]}>", _ceil(blocks, WARPS), x, reach, unit, np.int64(n))


def pairs_encode(x: Array, unit: Array, dither: Array, codes: Array, sums: Array) -> None:
    """See `pairs.plain_encode`."""
    n, blocks = _check_vectors(x=x)
    _check("unit", unit, "H", blocks)
    _check("dither", dither, "f", BLOCK)
    _check_message(codes, sums, blocks)
    _launch(f"pairs_encode<{REALS[x.dtype.char]}>", _ceil(blocks, WARPS), x, unit, dither, codes, sums, np.int64(n))


def pairs_verify(codes: Array, sums: Array, other_codes: Array, other_sums: Array, failed: Array) -> None:
    """See `pairs.plain_verify`."""
    blocks = len(codes)
    _check_message(codes, sums, blocks)
    _check_message(other_codes, other_sums, blocks)
    _check("failed", failed, "B", blocks)
    _launch("pairs_verify", _ceil(blocks, WARPS), codes, sums, other_codes, other_sums, failed, np.int64(blocks))


def pairs_integers(x: Array, chosen: Array, unit: Array, dither: Array, out: Array) -> None:
    """See `pairs.plain_integers`."""
    n, blocks = _check_vectors(x=x)
    count = len(chosen)
    _check("chosen", chosen, INTEGERS, count)
    _check("unit", unit, "H", blocks)
    _check("dither", dither, "f", BLOCK)
    _check("out", out, "i", count, BLOCK)
    sizes = np.int64(n), np.int64(count)
    _launch(f"pairs_integers<{REALS[x.dtype.char]}>", _ceil(count, WARPS), x, chosen, unit, dither, out, *sizes)


def pairs_widen(
    chosen: Array,
    high: Array,
    codes: Array,
    sums: Array,
    other_high: Array,
    other_codes: Array,
    other_sums: Array,
    steps: Array,
    failed: Array,
) -> None:
    """See `pairs.plain_widen`."""
    count, blocks = len(chosen), len(codes)
    _check("chosen", chosen, INTEGERS, count)
    _check("high", high, "B", count, BLOCK)
    _check("other_high", other_high, "B", count, BLOCK)
    _check_message(codes, sums, blocks)
    _check_message(other_codes, other_sums, blocks)
    _check("steps", steps, "i", count, BLOCK)
    _check("failed", failed, "B", count)
    arrays = chosen, high, codes, sums, other_high, other_codes, other_sums, steps, failed
    _launch("pairs_widen", _ceil(count, WARPS), *arrays, np.int64(count))


def pairs_apply(
    codes: Array,
    other_codes: Array,
    rows: Array,
    repaired: Array,
    unit: Array,
    gain: Array,
    x: Array | None,
    reach: Array | None,
    dual: Array | None,
    moment: Array | None,
    weight: float,
    carry: float,
) -> None:
    """See `pairs.plain_apply`."""
    like: Array = dual if x is None else x
    _require(like is not None, "x or dual must be given")
    n, blocks = _check_vectors(x=like, dual=dual, moment=moment)
    _check("codes", codes, "B", blocks, BLOCK // 2)
    _check("other_codes", other_codes, "B", blocks, BLOCK // 2)
    _check("rows", rows, "i", blocks)
    _check("repaired", repaired, "i", len(repaired), BLOCK)
    _check("unit", unit, "H", blocks)
    _check("gain", gain, "f", blocks)
    if reach is not None:
        _check("reach", reach, "f", blocks)
    repairs = (rows, repaired) if len(repaired) else (None, None)
    arrays = codes, other_codes, *repairs, unit, gain, x, reach, dual, moment
    numbers = np.int64(n), like.dtype.type(weight), like.dtype.type(carry)
    _launch(f"pairs_apply<{REALS[like.dtype.char]}>", _ceil(blocks, WARPS), *arrays, *numbers)


def _check_message(codes: Array, sums: Array, blocks: int) -> None:
    _check("codes", codes, "B", blocks, BLOCK // 2)
    _check("sums", sums, "I", blocks)


def _check_vectors(**arrays: Array) -> tuple[int, int]:
    """Return the numbers of entries and of blocks. Raises ValueError unless the arrays are None or vectors of one length and type."""
    first, types = next(iter(arrays.values())), "fd"
    for name, a in arrays.items():
        if a is not None:
            _check(name, a, types, first.size)
            types = a.dtype.char
    return first.size, _ceil(first.size, BLOCK)
