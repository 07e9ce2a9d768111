"""The messages of `compressors.sparse.RandK`. One kernel draws the indices, sorts them, and moves their values."""

from functools import lru_cache
from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import REALS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, key_arguments, require, rows_of
from decentral.kernels.gpu.places import TICKET_WORDS, high_bits, parts_of, place_bytes, threads_of

SEED_BYTES = 4
PHASES = 4
"""The phases of a draw. If the indices are sent, another one codes them."""


def rand_k_encode(
    seed: int,
    round: int,
    tag: int,
    ids: Array,
    v: Array,
    minus: Array | None,
    payload: Array,
    k: int,
    low: int,
    contracted: bool,
    bad: Array,
) -> None:
    """Encode k random entries of each row of `v`, or of `v - minus`, and flag the rows that must not be sent in `bad`."""
    rows, d = rows_of(v, minus)
    real, code_bytes = v.dtype, place_bytes(d, k, low)
    check_array("ids", ids, INTEGERS, rows)
    check_array("payload", payload, "B", rows, min(SEED_BYTES, code_bytes) + k * real.itemsize)
    factor = real.type(1 if contracted else d / k)
    code = np.int64(high_bits(d, k, low)), np.int32(low)
    arguments = *key_arguments(seed, round, tag), ids, v, minus, factor, *code
    _launch(f"rand_k_encode<{REALS[real.char]}>", PHASES + (code_bytes <= SEED_BYTES), d, k, arguments, payload, bad)


def rand_k_decode(payload: Array, k: int, u: Array | None, out: Array | None, step: float, bad: Array) -> None:
    """Like `sparse_decode`, for a payload that has a seed in place of its indices."""
    like: Array = out if u is None else u
    rows, d = rows_of(like, out)
    real = like.dtype
    check_array("payload", payload, "B", rows, SEED_BYTES + k * real.itemsize)
    _launch(f"rand_k_decode<{REALS[real.char]}>", PHASES, d, k, (u, out, real.type(step)), payload, bad)


def _launch(name: str, phases: int, d: int, k: int, arguments: tuple[Any, ...], payload: Array, bad: Array) -> None:
    rows, row_bytes = payload.shape
    check_array("bad", bad, "i", rows)
    parts = parts_of(rows, d)
    words, sizes = _layout(rows, parts, row_bytes, d, k)
    if parts == 1:  # A thread block clears its own lists, and does all phases.
        blocks, work = rows, gpu.cupy().empty(words, np.uint32)
    else:
        blocks, work = phases * rows * parts, gpu.cupy().zeros(words, np.uint32)
    gpu.launch(name, blocks, *arguments, payload, bad, work, *sizes, threads=threads_of(d))


@lru_cache(256)
def _layout(rows: int, parts: int, row_bytes: int, d: int, k: int) -> tuple[int, tuple[Any, ...]]:
    """Return the words of the work space, and the kernels' last arguments."""
    require(1 <= k <= d < 1 << 32, f"k = {k} or d = {d} is out of range")
    shift = min(31, (d // k).bit_length())
    row_words = 2 * (2 * k + ceil_div(d, 1 << shift) + ceil_div(parts, 2))
    sizes = np.uint32(d), np.uint32(k), np.int32(shift), np.uint32(rows), np.uint32(parts)
    return TICKET_WORDS + rows * row_words, (np.int64(row_bytes), *sizes, np.int64(row_words))
