"""`Eden` on many ranges of each row. cuda/eden_ranges.cu describes the table of the ranges."""

from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import REALS, WARPS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, key_arguments, require, rows_of
from decentral.kernels.primal_dual import BLOCK


def eden_encode_ranges(
    seed: int, round: int, tag: int, ids: Array, v: Array, u: Array, payload: Array, table: Array, bits: int, bad: Array
) -> None:
    """Encode the ranges of `v - u` into their bytes of `payload`."""
    rows, _ = rows_of(v, u)
    check_array("ids", ids, INTEGERS, rows)
    _launch("eden_encode_ranges", payload, u, table, bits, bad, *key_arguments(seed, round, tag), ids, v)


def eden_advance_ranges(payload: Array, u: Array, table: Array, bits: int, step: float, bad: Array) -> None:
    """Add `step` times the decoded ranges to `u`."""
    _launch("eden_advance_ranges", payload, u, table, bits, bad, u.dtype.type(step))


def _launch(name: str, payload: Array, u: Array, table: Array, bits: int, bad: Array, *others: Any) -> None:
    rows, d = rows_of(u)
    require(1 <= bits <= 4 and len(table), "give 1 to 4 bits, and at least one range")
    check_array("payload", payload, "B", rows, payload.shape[-1])
    check_array("table", table, INTEGERS, len(table), 5)
    check_array("bad", bad, "i", rows)
    sizes = (np.int64(n) for n in (rows, d, payload.shape[1], len(table)))
    blocks = ceil_div(rows * ceil_div(d, BLOCK), WARPS)
    gpu.launch(f"{name}<{REALS[u.dtype.char]}, {bits}>", blocks, payload, u, table, *sizes, bad, *others)
