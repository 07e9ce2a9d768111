"""The exchange between two partners."""

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import REALS, WARPS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, check_vectors, require
from decentral.kernels.primal_dual import BLOCK


def pairs_propose(x: Array, reach: Array, unit: Array) -> None:
    """See `pairs.plain_propose`."""
    n, blocks = check_vectors(x=x)
    check_array("reach", reach, "f", blocks)
    check_array("unit", unit, "H", blocks)
    gpu.launch(f"pairs_propose<{REALS[x.dtype.char]}>", ceil_div(blocks, WARPS), x, reach, unit, np.int64(n))


def pairs_encode(x: Array, unit: Array, dither: Array, codes: Array, sums: Array) -> None:
    """See `pairs.plain_encode`."""
    n, blocks = check_vectors(x=x)
    check_array("unit", unit, "H", blocks)
    check_array("dither", dither, "f", BLOCK)
    _check_message(codes, sums, blocks)
    gpu.launch(
        f"pairs_encode<{REALS[x.dtype.char]}>", ceil_div(blocks, WARPS), x, unit, dither, codes, sums, np.int64(n)
    )


def pairs_verify(codes: Array, sums: Array, other_codes: Array, other_sums: Array, failed: Array) -> None:
    """See `pairs.plain_verify`."""
    blocks = len(codes)
    _check_message(codes, sums, blocks)
    _check_message(other_codes, other_sums, blocks)
    check_array("failed", failed, "B", blocks)
    gpu.launch("pairs_verify", ceil_div(blocks, WARPS), codes, sums, other_codes, other_sums, failed, np.int64(blocks))


def pairs_integers(x: Array, chosen: Array, unit: Array, dither: Array, out: Array) -> None:
    """See `pairs.plain_integers`."""
    n, blocks = check_vectors(x=x)
    count = len(chosen)
    check_array("chosen", chosen, INTEGERS, count)
    check_array("unit", unit, "H", blocks)
    check_array("dither", dither, "f", BLOCK)
    check_array("out", out, "i", count, BLOCK)
    sizes = np.int64(n), np.int64(count)
    gpu.launch(f"pairs_integers<{REALS[x.dtype.char]}>", ceil_div(count, WARPS), x, chosen, unit, dither, out, *sizes)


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
    check_array("chosen", chosen, INTEGERS, count)
    check_array("high", high, "B", count, BLOCK)
    check_array("other_high", other_high, "B", count, BLOCK)
    _check_message(codes, sums, blocks)
    _check_message(other_codes, other_sums, blocks)
    check_array("steps", steps, "i", count, BLOCK)
    check_array("failed", failed, "B", count)
    arrays = chosen, high, codes, sums, other_high, other_codes, other_sums, steps, failed
    gpu.launch("pairs_widen", ceil_div(count, WARPS), *arrays, np.int64(count))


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
    require(like is not None, "x or dual must be given")
    n, blocks = check_vectors(x=like, dual=dual, moment=moment)
    check_array("codes", codes, "B", blocks, BLOCK // 2)
    check_array("other_codes", other_codes, "B", blocks, BLOCK // 2)
    check_array("rows", rows, "i", blocks)
    check_array("repaired", repaired, "i", len(repaired), BLOCK)
    check_array("unit", unit, "H", blocks)
    check_array("gain", gain, "f", blocks)
    if reach is not None:
        check_array("reach", reach, "f", blocks)
    repairs = (rows, repaired) if len(repaired) else (None, None)
    arrays = codes, other_codes, *repairs, unit, gain, x, reach, dual, moment
    numbers = np.int64(n), like.dtype.type(weight), like.dtype.type(carry)
    gpu.launch(f"pairs_apply<{REALS[like.dtype.char]}>", ceil_div(blocks, WARPS), *arrays, *numbers)


def _check_message(codes: Array, sums: Array, blocks: int) -> None:
    check_array("codes", codes, "B", blocks, BLOCK // 2)
    check_array("sums", sums, "I", blocks)
