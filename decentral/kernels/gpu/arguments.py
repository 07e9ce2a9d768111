"""The checks and conversions that the arguments of all CUDA kernels share."""

from typing import Any

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import Array
from decentral.kernels.primal_dual import BLOCK

INTEGERS = "lq"  # int64


def ceil_div(a: int, b: int) -> int:
    return -(-a // b)


def require(condition: Any, message: str) -> None:
    if not condition:
        raise ValueError(message)


def check_array(name: str, a: Array, types: str, *shape: int) -> None:
    """Raise ValueError unless the array is contiguous, has this shape, and has one of the dtype characters `types`."""
    if a.shape != shape or a.dtype.char not in types or not a.flags.c_contiguous:
        allowed = " or ".join(dict.fromkeys(np.dtype(char).name for char in types))
        raise ValueError(
            f"{name} must be a contiguous array of shape {shape} and type {allowed}, got shape {a.shape} and type {a.dtype}"
        )


def rows_of(v: Array, *others: Array | None) -> tuple[int, int]:
    """Return the shape (rows, d) of v. Raise ValueError unless the others are None or have its shape and dtype."""
    check_array("v", v, "fd", len(v), v.shape[-1])
    for other in others:
        if other is not None:
            check_array("an array that accompanies v", other, v.dtype.char, *v.shape)
    rows, d = v.shape
    return rows, d


def check_vectors(**arrays: Array) -> tuple[int, int]:
    """Return the numbers of entries and of blocks. Raises ValueError unless the arrays are None or vectors of one length and type."""
    first, types = next(iter(arrays.values())), "fd"
    for name, a in arrays.items():
        if a is not None:
            check_array(name, a, types, first.size)
            types = a.dtype.char
    return first.size, ceil_div(first.size, BLOCK)


def key_arguments(seed: int, round: int, tag: int) -> tuple[Any, ...]:
    return np.uint64(seed), np.uint32(round), np.uint32(tag)


def error_flags(bad: Array | None, rows: int) -> Array:
    if bad is None:
        return gpu.cupy().zeros(rows, np.int32)
    check_array("bad", bad, "i", rows)
    return bad


def flagged_rows(bad: Array) -> list[int] | None:
    return np.flatnonzero(gpu.cupy().asnumpy(bad)).tolist() or None
