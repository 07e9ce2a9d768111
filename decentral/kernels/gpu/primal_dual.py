"""The passes of the primal-dual methods over the parameters."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.entry_gains import LOWEST_LIMIT, RELAY, WHOLE_BLOCK, WORDS
from decentral.kernels.gpu import REALS, THREADS, WARPS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, check_vectors, require, rows_of
from decentral.kernels.primal_dual import BLOCK, Numbers, by_tensor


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
    n, blocks = check_vectors(g=g, x=x, dual=dual, moment=moment)
    check_array("raw", raw, g.dtype.char, blocks)
    require(moment is None or beta1, "moment must be None if beta1 is 0")
    constants = _constants_of_correct(Numbers(beta1, beta2, unbias, shrink, sign, decay), g.dtype)
    name = f"primal_dual_correct<{REALS[g.dtype.char]}>"
    gpu.launch(name, ceil_div(blocks, WARPS), g, x, dual, moment, raw, np.int64(n), *constants)


def correct_all(numbers: Numbers, *arrays: Array) -> None:
    """See `primal_dual.correct_all`. The kernel finds the arrays in a table with a struct `Corrected` for each tensor."""
    dtype = arrays[0].dtype
    places = tuple([None if a is None else (a.data.ptr, a.shape, a.strides, a.dtype) for a in arrays])
    table, blocks = _table_of_corrected(places, gpu.cupy().asarray)
    name = f"primal_dual_correct_all<{REALS[dtype.char]}>"
    gpu.launch(name, ceil_div(blocks, WARPS), table, np.int64(len(table)), *_constants_of_correct(numbers, dtype))


@lru_cache(maxsize=32)
def _table_of_corrected(places: tuple[Any, ...], upload: Callable[[Any], Array]) -> tuple[Array, int]:
    """Return the table on the device, and the number of blocks. `places` has each array's address, shape, strides and type."""
    dtype = places[0][-1]
    rows = []
    end = 0
    for of_tensor in by_tensor(places):
        n = of_tensor[0][1][0]
        blocks = ceil_div(n, BLOCK)
        for place, size in zip(of_tensor, (n, n, n, n, blocks), strict=True):
            is_vector = place is None or place[1:] == ((size,), (dtype.itemsize,), dtype)
            require(is_vector, "give contiguous vectors of one type, and one entry of raw for each block")
        end += blocks
        rows.append([0 if place is None else place[0] for place in of_tensor] + [n, end])
    return upload(np.array(rows, np.uint64)), end


def _constants_of_correct(numbers: Numbers, dtype: Any) -> list[Any]:
    beta1, beta2, *rest = numbers
    shift = 0.0
    if beta1:
        shift = (1 - beta1) / beta1
    return list(map(dtype.type, (beta1, 1 - beta1, beta2, 1 - beta2, shift, *rest)))


def gain(second: Array, raw: Array, out: Array, sizes: Array | None, a: float, b: float) -> None:
    """See `primal_dual.gain`."""
    n, blocks = check_vectors(second=second)
    check_array("raw", raw, second.dtype.char, blocks)
    check_array("out", out, "f", blocks)
    if sizes is not None:
        check_array("sizes", sizes, "i", blocks)
    numbers = map(second.dtype.type, (a, b))
    gpu.launch(
        f"primal_dual_gain<{REALS[second.dtype.char]}>",
        ceil_div(blocks, WARPS),
        second,
        raw,
        out,
        sizes,
        np.int64(n),
        *numbers,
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
    rows, d = rows_of(x, g, dual, penalty, m, v)
    blocks = ceil_div(d, BLOCK)
    require((v is None) == (raw is None), "raw must be None if and only if v is")
    for means in raw, roots:
        if means is not None:
            check_array("raw and roots", means, x.dtype.char, rows, blocks)
    check_array("runs", runs, "d", len(runs), 3)
    eta, beta1, beta2, *others = numbers
    sizes = map(np.int64, (len(runs), rows, d))
    constants = np.float64(eta), np.float64(beta1), *map(x.dtype.type, (1 - beta2, *others))
    name = f"primal_dual_inner_step<{REALS[x.dtype.char]}>"
    gpu.launch(name, ceil_div(rows * blocks, WARPS), g, dual, penalty, x, m, v, raw, roots, runs, *sizes, *constants)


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
    rows, d = rows_of(v)
    char = v.dtype.char
    blocks = ceil_div(d, BLOCK)
    count = gains.shape[1]
    check_array("known_gains", known_gains, char, len(known_gains), blocks)
    check_array("ptr", ptr, INTEGERS, rows + 1)
    check_array("head", head, INTEGERS, len(head))
    check_array("weights", weights, char, len(head))
    check_array("roots", roots, char, rows, blocks)
    check_array("gains", gains, char, rows, count)
    check_array("words", words, "I", rows, count)
    require(0 <= first <= blocks - count, "gains must cover blocks of v")
    require(WHOLE_BLOCK <= word < WORDS, "word must be one of a block")
    sizes = map(np.int64, (rows, d, first, count, word))
    constants = map(v.dtype.type, (unbias, RELAY, LOWEST_LIMIT))
    name = f"primal_dual_inner_gains<{REALS[char]}>"
    gpu.launch(
        name,
        ceil_div(rows * count, THREADS),
        known_gains,
        ptr,
        head,
        weights,
        v,
        roots,
        gains,
        words,
        *sizes,
        *constants,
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
    rows, d = rows_of(x, dual, b)
    char = x.dtype.char
    check_array("known", known, char, max(len(known), rows), d)
    check_array("gains", gains, char, len(known), ceil_div(d, BLOCK))
    check_array("ptr", ptr, INTEGERS, rows + 1)
    check_array("head", head, INTEGERS, len(head))
    check_array("weights", weights, char, len(head))
    if masses is not None:
        check_array("masses", masses, char, rows, 1)
    if exponents is not None:
        check_array("exponents", exponents, "I", len(known), ceil_div(d, BLOCK) * WORDS)
    require(0 <= begin <= end <= d, "the columns must be within a row")
    width = end - begin
    numbers = *map(np.int64, (rows, d, begin, width)), x.dtype.type(RELAY), x.dtype.type(mu), np.int32(bool(admm))
    name = f"primal_dual_inner_pull<{REALS[char]}>"
    gpu.launch(
        name, ceil_div(rows * width, THREADS), known, gains, ptr, head, weights, masses, dual, b, x, exponents, *numbers
    )


def blend_runs(y: Array, z: Array, runs: Array) -> None:
    """See `inner_dual.blend`."""
    rows, d = rows_of(y, z)
    check_array("runs", runs, "d", len(runs), 3)
    sizes = map(np.int64, (len(runs), rows, d))
    gpu.launch(f"primal_dual_blend_runs<{REALS[y.dtype.char]}>", ceil_div(rows * d, THREADS), y, z, runs, *sizes)
