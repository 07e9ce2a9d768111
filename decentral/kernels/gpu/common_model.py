"""The passes of `algorithms.common_model` with `eden`. The arrays of the state may be ranges of columns."""

from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.entry_gains import WHOLE_BLOCK, WORDS
from decentral.kernels.gpu import REALS, WARPS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, key_arguments, require
from decentral.kernels.primal_dual import BLOCK


def common_send(
    seed: int, round: int, tag: int, ids: Array, x: Array, common: Array, payloads: Array, bits: int, bad: Array
) -> None:
    """Encode `x - common` (rows, size) into `payloads` (rows, ranges, bytes); see `Ranges.encode`."""
    (rows, size), ranges, real = x.shape, payloads.shape[1], x.dtype.char
    blocks = ceil_div(size, BLOCK * ranges)
    check_array("ids", ids, INTEGERS, rows)
    check_array("payloads", payloads, "B", rows, ranges, _payload_bytes(blocks, bits))
    check_array("bad", bad, "i", rows)
    arguments = ids, *_with_steps(real, x.shape, x, common), payloads, *map(np.int64, (rows, size, ranges, blocks)), bad
    name = f"common_send<{REALS[real]}, {bits}>"
    gpu.launch(name, ceil_div(rows * ranges * blocks, WARPS), *key_arguments(seed, round, tag), *arguments)


def common_average(
    seed: int,
    round: int,
    tag: int,
    ids: Array,
    payloads: Array,
    gains: Array,
    words: Array | None,
    exponents: Array | None,
    residual: Array,
    replies: Array,
    mean_gains: Array,
    mean_words: Array | None,
    word: int,
    bits: int,
    share: float,
    bad: Array,
) -> None:
    """Write the means of `payloads`, `gains` and `words`, each (agents, ranges, ...); see `Averager.reply`."""
    (agents, ranges, blocks), real = gains.shape, residual.dtype.char
    fields = [(payloads, replies, "B", _payload_bytes(blocks, bits)), (gains, mean_gains, "f", blocks)]
    if exponents is not None:
        fields.append((words, mean_words, "I", blocks))
        check_array("exponents", exponents, "iI", ranges, WORDS * blocks)
    for field, mean, char, width in fields:
        check_array("a field", field, char, agents, ranges, width)
        check_array("a mean", mean, char, ranges, width)
    check_array("ids", ids, INTEGERS, ranges)
    check_array("bad", bad, "i", ranges)
    require(WHOLE_BLOCK <= word < WORDS, "word must be one of a block")
    inputs = ids, payloads, gains, words, exponents, *_with_steps(real, (ranges, BLOCK * blocks), residual)
    numbers = *map(np.int64, (agents, ranges, blocks)), np.int32(word), residual.dtype.type(share)
    arguments = *key_arguments(seed, round, tag), *inputs, replies, mean_gains, mean_words, *numbers, bad
    gpu.launch(f"common_average<{REALS[real]}, {bits}>", ceil_div(ranges * blocks, WARPS), *arguments)


def common_pull(
    sent: Array,
    received: Array,
    gains: Array,
    exponents: Array | None,
    mask: Array | None,
    x: Array | None,
    common: Array,
    momentum: Array | None,
    dual: Array,
    bits: int,
    share: float,
    outer_momentum: float,
    bad: Array,
) -> None:
    """Apply the payloads `received` (ranges, bytes) to all rows; see `Pull.apply`."""
    (rows, size), ranges, real = dual.shape, len(received), dual.dtype.char
    blocks, all_blocks = ceil_div(size, BLOCK * ranges), ceil_div(size, BLOCK)
    check_array("received", received, "B", ranges, _payload_bytes(blocks, bits))
    check_array("gains", gains, real, 1, all_blocks)
    if exponents is not None:
        check_array("exponents", exponents, "iI", 1, WORDS * all_blocks)
    if mask is not None:
        check_array("mask", mask, real, 1, size)
    check_array("bad", bad, "i", rows)
    inputs = received, *_with_steps("B", (rows, received.size), sent), gains, exponents, mask
    numbers = *map(np.int64, (rows, size, blocks)), *map(dual.dtype.type, (share, outer_momentum))
    arguments = *inputs, *_with_steps(real, dual.shape, x, common, momentum, dual), *numbers, bad
    gpu.launch(f"common_pull<{REALS[real]}, {bits}>", ceil_div(rows * all_blocks, WARPS), *arguments)


def _payload_bytes(blocks: int, bits: int) -> int:
    return 4 + blocks * (4 + BLOCK // 8 * bits)


def _with_steps(char: str, shape: tuple[int, int], *matrices: Array | None) -> list[Any]:
    """Return each matrix, followed by the number of entries from one of its rows to the next."""
    arguments = []
    for a in matrices:
        step = 0
        if a is not None:
            has_layout = a.shape == shape and a.dtype.char == char and a.strides[1] == a.dtype.itemsize
            require(has_layout, f"give contiguous rows of the shape {shape} and the type {np.dtype(char)}")
            step = a.strides[0] // a.dtype.itemsize
        arguments += [a, np.int64(step)]
    return arguments
