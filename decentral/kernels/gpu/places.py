"""The indices of a sparse message: their code, their draw, and the scattering of values to them."""

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, SCANNERS, THREADS, TILE, WARPS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, error_flags, flagged_rows, require
from decentral.kernels.gpu.draws import words


def high_bits(d: int, k: int, low: int) -> int:
    return d if low < 0 else k + ((d - 1) >> low) - 1


def place_bytes(d: int, k: int, low: int) -> int:
    require(1 <= k <= d < 1 << 35 and -1 <= low <= 35, f"k = {k}, d = {d} or low = {low} is out of range")
    return ceil_div(k * max(low, 0) + high_bits(d, k, low), 8)


def pack_places(places: Array, d: int, low: int, out: Array) -> None:
    """Encode increasing indices (rows, k) below d into `out`; see `Places.pack`."""
    rows, k = places.shape
    check_array("places", places, INTEGERS, rows, k)
    check_array("out", out, "B", rows, place_bytes(d, k, low))
    pack_places_at(places, d, low, out, 0)


def pack_places_at(places: Array, d: int, low: int, payload: Array, start: int) -> None:
    rows, k = places.shape
    words = ceil_div(payload.shape[1] - start, 4)
    sizes = (np.int64(n) for n in (rows, k, high_bits(d, k, low), payload.shape[1], start))
    gpu.launch("pack_places", ceil_div(rows * words, THREADS), places, payload, *sizes, np.int32(low))


def unpack_places(stream: Array, d: int, low: int, places: Array, bad: Array | None = None) -> bool | None:
    """Decode `stream` into `places` (rows, k). A row is valid if it holds k increasing indices below d."""
    rows, k = places.shape
    check_array("places", places, INTEGERS, rows, k)
    check_array("stream", stream, "B", rows, place_bytes(d, k, low))
    marks = error_flags(bad, rows)
    _unpack_places(stream, d, low, places, marks)
    sizes = (np.int64(n) for n in (rows, k, d))
    gpu.launch("check_places", ceil_div(rows * k, THREADS), places, *sizes, marks)
    return flagged_rows(marks) is None if bad is None else None


def _unpack_places(stream: Array, d: int, low: int, places: Array, bad: Array) -> None:
    """Decode like `unpack_places`, but allow rows that are longer than their code."""
    rows, k = places.shape
    tiles = ceil_div(stream.shape[1], TILE // 8)
    counts, before = gpu.cupy().empty((rows, tiles), np.uint32), gpu.cupy().empty((rows, tiles), np.int64)
    n, warps = np.int64(rows), ceil_div(rows * tiles, WARPS)
    code = *(np.int64(x) for x in (k, high_bits(d, k, low), stream.shape[1], 0)), np.int32(low)
    gpu.launch("count_places", warps, stream, counts, n, *code)
    gpu.launch("scan_places", rows, stream, counts, before, places, *code, bad, threads=SCANNERS)
    gpu.launch("unpack_places", warps, stream, before, places, n, *code)


def sample_places(seed: int, round: int, tag: int, ids: Array, d: int, places: Array) -> None:
    """Fill `places` (rows, k) with the sorted indices that `sample_batches` draws. There is no C version.

    All steps of Floyd's algorithm run in parallel, with a temporary table of 4 d bytes per row.
    """
    rows, k = places.shape
    require(1 <= k <= d < 1 << 32, f"k = {k} or d = {d} is out of range")
    check_array("places", places, INTEGERS, rows, k)
    drawn, first = gpu.cupy().empty((rows, k), np.uint32), gpu.cupy().zeros((rows, d), np.uint32)
    bits = gpu.cupy().zeros((rows, ceil_div(d, LANES)), np.uint32)
    words(seed, round, tag, ids, drawn)
    sizes = tuple(np.int64(n) for n in (rows, k, d))
    gpu.launch("sample_first", ceil_div(rows * k, THREADS), drawn, first, *sizes)
    gpu.launch("sample_places", ceil_div(rows * k, THREADS), drawn, first, bits, *sizes)
    _unpack_places(bits.view(np.uint8), d, -1, places, error_flags(None, rows))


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
