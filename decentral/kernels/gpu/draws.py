"""Random numbers, with the bits of `decentral.random`."""

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, THREADS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, key_arguments


def words(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    """Fill `out` (rows, count) with random uint32; see `Key.words`."""
    _draw("words", 4, seed, round, tag, ids, out, "I")


def halves(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    """Fill `out` (rows, count) with random uint16; see `Key.halves`."""
    _draw("halves", 8 * LANES, seed, round, tag, ids, out, "H")


def _draw(name: str, each: int, seed: int, round: int, tag: int, ids: Array, out: Array, char: str) -> None:
    check_array("ids", ids, INTEGERS, len(ids))
    check_array("out", out, char, len(ids), out.shape[-1])
    rows, count = out.shape
    threads = rows * ceil_div(count, each) * (1 if each == 4 else LANES)
    gpu.launch(
        name, ceil_div(threads, THREADS), *key_arguments(seed, round, tag), ids, out, np.int64(rows), np.int64(count)
    )
