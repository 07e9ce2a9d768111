"""The selection of the k largest magnitudes, and the decoding of its payload."""

import math

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, SCANNERS, TILE, WARPS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, error_flags, flagged_rows, require, rows_of
from decentral.kernels.gpu.places import high_bits, pack_places_at, place_bytes

DIGIT, BINS, SAMPLES = 11, 2048, 32 * 256
SEARCH = 6  # size of the struct `Search` in 64-bit words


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
    rows, d = rows_of(v, minus)
    require(1 <= k <= d < 1 << 35, f"k = {k} or d = {d} is out of range")
    check_array("payload", payload, "B", rows, start + place_bytes(d, k, low))
    if values is None:
        require(start == k * v.dtype.itemsize, "start must be the number of bytes of k values")
        kept = gpu.cupy().empty((rows, k), v.dtype)
    else:
        check_array("values", values, v.dtype.char, rows, k)
        kept = values
    places, marks = gpu.cupy().empty((rows, k), np.int64), error_flags(bad, rows)
    if d <= SAMPLES:
        gpu.launch(f"top_k_short<{REALS[v.dtype.char]}>", rows, v, minus, kept, places, np.int64(d), np.int64(k), marks)
    else:
        if search is None:
            search = gpu.cupy().zeros((rows, SEARCH), np.int64)
        check_array("search", search, INTEGERS, rows, SEARCH)
        _select(v, minus, kept, places, search, marks)
    if values is None:
        payload[:, :start] = kept.view(np.uint8)
    pack_places_at(places, d, low, payload, start)
    return flagged_rows(marks) if bad is None else None


def _select(v: Array, u: Array | None, values: Array, places: Array, search: Array, bad: Array) -> None:
    """Write the values and indices (rows, k) of `top_k` for long rows, without coding them."""
    (rows, d), k = v.shape, places.shape[1]
    cp, real = gpu.cupy(), REALS[v.dtype.char]
    tiles = ceil_div(d, TILE)
    rank, capacity = _sample_plan(d, k)
    above, ties = cp.empty((2, rows, tiles), np.uint32)
    before = cp.empty((2, rows, tiles), np.int64)
    slots = cp.empty((rows, tiles, capacity), v.dtype), cp.empty((rows, tiles, capacity), np.uint16)
    n, width, room = np.int64(rows), np.int64(d), np.int32(capacity)
    warps = ceil_div(rows * tiles, WARPS)

    gpu.launch(f"top_k_sample<{real}>", rows, v, u, search, width, np.int64(rank))
    gpu.launch(f"top_k_filter<{real}>", warps, v, u, search, *slots, above, ties, n, width, room, bad)
    scan = np.int64(tiles), np.int64(k), np.int64(3 * tiles * capacity // 4)
    gpu.launch("top_k_scan", rows, search, above, ties, *before, *scan, np.int32(1), threads=SCANNERS)
    bins, kept = cp.zeros((rows, BINS), np.uint32), cp.empty((2, rows, tiles), np.uint32)
    blocks, bits = min(ceil_div(tiles, WARPS), 512), 31 if real == "float" else 63
    while bits:
        shift = max(0, bits - DIGIT)
        digits = (np.int64(blocks), room, np.int32(bits), np.int32(shift))
        gpu.launch(f"top_k_digits<{real}>", rows * blocks, v, u, *slots, search, above, ties, bins, width, *digits)
        gpu.launch("top_k_pick", rows, search, bins, np.int32(shift))
        bits = shift
    gpu.launch(f"top_k_count<{real}>", warps, v, u, *slots, search, above, ties, *kept, n, width, room)
    gpu.launch("top_k_scan", rows, search, *kept, *before, *scan, np.int32(0), threads=SCANNERS)
    sizes = n, width, np.int64(k), room
    gpu.launch(f"top_k_write<{real}>", warps, v, u, *slots, search, above, ties, *before, values, places, *sizes)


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


def top_k_read(payload: Array, d: int, low: int, places: Array, values: Array, bad: Array) -> None:
    """Decode the payload of `top_k` into `places` and `values` (rows, k), and flag the invalid rows in `bad`."""
    rows, k = rows_of(values)
    row_bytes = k * values.dtype.itemsize + place_bytes(d, k, low)
    check_array("payload", payload, "B", rows, row_bytes)
    check_array("places", places, INTEGERS, rows, k)
    check_array("bad", bad, "i", rows)
    sizes = map(np.int64, (d, k, high_bits(d, k, low), row_bytes))
    gpu.launch(f"top_k_read<{REALS[values.dtype.char]}>", rows, payload, places, values, *sizes, np.int32(low), bad)
