"""Sums over a neighborhood, and linear combinations of rows."""

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import REALS, THREADS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, require


def total(z: Array, ptr: Array, out: Array) -> None:
    """Set out[i] to the sum of the rows `ptr[i] : ptr[i + 1]` of z, added in order."""
    n, d = out.shape
    check_array("out", out, "fd", n, d)
    check_array("z", z, out.dtype.char, len(z), d)
    check_array("ptr", ptr, INTEGERS, n + 1)
    gpu.launch(f"total<{REALS[z.dtype.char]}>", ceil_div(n * d, THREADS), z, ptr, out, np.int64(n), np.int64(d))


def disagreement(x: Array, ptr: Array, head: Array, weights: Array | None, out: Array) -> None:
    """Set out[i] = Σ_a weights[a] (x[i] − x[head[a]]) over the arcs of agent i, in order. Weights of None mean 1."""
    n, d = out.shape
    check_array("out", out, "fd", n, d)
    check_array("x", x, out.dtype.char, len(x), d)
    check_array("ptr", ptr, INTEGERS, n + 1)
    check_array("head", head, INTEGERS, len(head))
    if weights is not None:
        check_array("weights", weights, out.dtype.char, len(head))
    sizes = np.int64(n), np.int64(d)
    gpu.launch(f"disagreement<{REALS[x.dtype.char]}>", ceil_div(n * d, THREADS), x, ptr, head, weights, out, *sizes)


def can_blend(y: Array, w: Array, c: Array, x: Array | None, at: Array | None, out: Array | None) -> bool:
    """Whether the kernel takes these arrays. It takes ranges of columns, but neither broadcasts nor converts."""
    if y.ndim != 2 or y.dtype.char not in REALS:
        return False
    rows, d = y.shape
    if not np.isscalar(c) and not (c.shape == (rows, 1) and c.dtype == y.dtype and c.flags.c_contiguous):
        return False
    x_rows = rows
    if x is not None and at is not None:
        if at.shape != (rows,) or at.dtype.char not in INTEGERS or not at.flags.c_contiguous:
            return False
        x_rows = len(x)
    for array, count in (y, rows), (w, rows), (x, x_rows), (out, rows):
        if array is None:
            continue
        if array.shape != (count, d) or array.dtype != y.dtype or array.strides[1] != y.dtype.itemsize:
            return False
    return True


def blend(a: float, y: Array, b: float, w: Array, c: Array, x: Array | None, at: Array | None, out: Array) -> None:
    """Set out = (a y + b w) + c x[at]; see `state.blend`."""
    require(can_blend(y, w, c, x, at, out), "the arrays must have matching shapes, one type and contiguous rows")
    real = y.dtype.type
    factors = None
    if not np.isscalar(c):
        factors = c
        c = 0.0
    terms = real(a), y, real(b), w, real(c), factors, x, at
    sizes = map(np.int64, (*y.shape, _stride(y), _stride(w), _stride(x), _stride(out)))
    gpu.launch(f"blend<{REALS[y.dtype.char]}>", ceil_div(y.size, THREADS), *terms, out, *sizes)


def _stride(rows: Array | None) -> int:
    if rows is None:
        return 0
    return int(rows.strides[0] // rows.dtype.itemsize)
