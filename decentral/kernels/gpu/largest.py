"""The selection of the k largest magnitudes."""

from functools import lru_cache
from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, TILE, WARPS, Array
from decentral.kernels.gpu.arguments import ceil_div, check_array, error_flags, flagged_rows, require, rows_of
from decentral.kernels.gpu.places import PART, TICKET_WORDS, high_bits, parts_of, place_bytes, threads_of

DIGIT, BINS = 11, 2048


def top_k(
    v: Array,
    minus: Array | None,
    payload: Array,
    start: int,
    k: int,
    low: int,
    values: Array | None,
    bad: Array | None = None,
) -> list[int] | None:
    """Encode the k largest magnitudes of each row of `v`, or of `v - minus`. Ties go to the lowest index.

    The indices go to `payload[:, start:]`, coded as `Places` with this `low`. The values go to `values` (rows, k), or
    to `payload[:, :start]` if it is None.
    """
    rows, d = rows_of(v, minus)
    real, row_bytes = v.dtype, start + place_bytes(d, k, low)
    check_array("payload", payload, "B", rows, row_bytes)
    if values is None:
        require(start == k * real.itemsize, "start must be the number of bytes of k values")
        values, values_bytes = payload, row_bytes
    else:
        check_array("values", values, real.char, rows, k)
        values_bytes = k * real.itemsize
    marks = error_flags(bad, rows)
    arguments = v, minus, values, payload, marks, *_sizes(values_bytes, row_bytes, start, d, k, low)
    if d <= PART:
        name = "top_k_short" if d <= TILE else "top_k_middle"
        gpu.launch(f"{name}<{REALS[real.char]}>", rows, *arguments, threads=threads_of(d))
    else:
        blocks, words, sizes = _long_layout(rows, parts_of(rows, d), d, k, real.itemsize)
        gpu.launch(f"top_k_long<{REALS[real.char]}>", blocks, *arguments, *sizes, gpu.cupy().zeros(words, np.uint32))
    return flagged_rows(marks) if bad is None else None


@lru_cache(256)
def _sizes(values_bytes: int, row_bytes: int, start: int, d: int, k: int, low: int) -> tuple[Any, ...]:
    require(d < 1 << 32, f"d = {d} is out of range")
    strides = map(np.int64, (values_bytes, row_bytes, start))
    return *strides, np.uint32(d), np.uint32(k), np.int64(high_bits(d, k, low)), np.int32(low)


@lru_cache(256)
def _long_layout(rows: int, parts: int, d: int, k: int, itemsize: int) -> tuple[int, int, tuple[Any, ...]]:
    """Return the thread blocks of `top_k_long`, the words of its work space, and the arguments that describe both."""
    digits, warps = ceil_div(8 * itemsize - 1, DIGIT), parts * WARPS
    capacity = min(4 * k, d // 4) // warps + LANES  # Of normal entries, up to 2.5 k are candidates.
    pair = 2 * itemsize // 4  # the words of a slot or a threshold
    row_words = 4 * ceil_div(pair * (warps * capacity + digits) + digits * BINS + 3 * warps + k, 4)
    sizes = np.uint32(rows), np.uint32(parts), np.uint32(capacity), np.int64(row_words)
    return (digits + 3) * rows * parts, TICKET_WORDS + rows * row_words, sizes
