"""The two passes that the primal-dual method makes over a piece of a parameter, around the step of a stock optimizer.

The numbers of the equations are those of `algorithms/primal_dual.py`. All arrays are contiguous and, unless stated, have the
shape (n,) and one type, float32 or float64. A block is `BLOCK` consecutive entries; the last one may be shorter.
The NumPy code defines the results, which the fused kernels give to rounding. Each function selects the C kernel, the CUDA
kernel or the NumPy code from its arguments. On a GPU all arrays must be on the device, and the call does not synchronize.
On x86-64 the C kernels treat subnormal numbers as zero.
"""

from typing import Any, NamedTuple

import numpy as np

from decentral import kernels

Array = Any  # of NumPy or CuPy
BLOCK = 256


def plain_correct(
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
    """Before an Adam step, replace the gradient g by H of (2), and shift the first moment so that it becomes m + λ.

    Args:
        moment: Adam's first moment. It is None before the first step, and if `beta1` is 0.
        raw: The running mean of the squared gradient, shape (blocks,). It is updated in place.
        unbias: The bias correction 1 − beta1^t of the coming step t.
        shrink: 1/√N for N agents.
        sign, decay: Adam will use sign · g + decay · x as its gradient. `x` is not read if `decay` is 0.
    """
    own = sign * g + decay * x if decay else sign * g
    raw[...] = beta2 * raw + (1 - beta2) * _block_means(own * own)
    own += dual
    h = own
    if moment is not None:
        m = (beta1 * moment + (1 - beta1) * own) / unbias
        h = m + shrink * (own - m)
        moment += (own - h) * ((1 - beta1) / beta1)
    g[...] = sign * (h - decay * x) if decay else sign * h


class Numbers(NamedTuple):
    """The last arguments of `correct`."""

    beta1: float
    beta2: float
    unbias: float
    shrink: float
    sign: float
    decay: float


def correct_all(numbers: Numbers, *arrays: Array) -> None:
    """Apply `correct` to many aligned tensors, on a GPU in one launch. `arrays` has the five arrays of each in turn."""
    if device := kernels.device_of(arrays[0]):
        device.correct_all(numbers, *arrays)
    elif kernels.training is None:
        plain_correct_all(numbers, *arrays)
    else:
        for of_tensor in by_tensor(arrays):
            kernels.training.correct(*of_tensor, *numbers)


def by_tensor(arrays: tuple[Array, ...]) -> list[tuple[Array, ...]]:
    """Divide the arrays of `correct_all`."""
    return [arrays[first : first + 5] for first in range(0, len(arrays), 5)]


def plain_correct_all(numbers: Numbers, *arrays: Array) -> None:
    for g, x, dual, moment, raw in by_tensor(arrays):
        plain_correct(g, x, dual, moment, raw, *numbers)


def plain_gain(second: Array, raw: Array, out: Array, sizes: Array | None, a: float, b: float) -> None:
    """Compute (4) for each block: out = min(a · mean of √second, b · √raw), as float32 of shape (blocks,).

    `sizes` has the number of entries of each block as int32, if blocks are padded with zeros.
    """
    out[...] = np.minimum(a * _block_means(np.sqrt(second), sizes), b * np.sqrt(raw))


correct = kernels.fused(kernels.training_of, "correct", plain_correct)
gain = kernels.fused(kernels.training_of, "gain", plain_gain)


def _block_means(v: Array, sizes: Array | None = None) -> Array:
    xp = kernels.namespace(v)
    starts = xp.arange(0, len(v), BLOCK)
    if sizes is None:
        sizes = np.minimum(BLOCK, len(v) - starts)
    if xp is not np:
        return _warp_sums(v, len(starts)) / sizes.astype(v.dtype)
    bounds = np.column_stack([starts, starts + sizes]).reshape(-1)
    return np.add.reduceat(v, bounds[bounds < len(v)])[::2] / sizes.astype(v.dtype)


def _warp_sums(v: Array, blocks: int) -> Array:
    """Sum each block in the order of the CUDA kernels, so that the fallback on a GPU gives the same bits."""
    padded = kernels.namespace(v).zeros(blocks * BLOCK, v.dtype)
    padded[: len(v)] = v
    rows = padded.reshape(blocks, BLOCK // 32, 32)
    lanes = sum((rows[:, row] for row in range(1, BLOCK // 32)), rows[:, 0]).astype(np.float64)
    while (half := lanes.shape[1] // 2) > 0:
        lanes = lanes[:, :half] + lanes[:, half:]
    return lanes[:, 0].astype(v.dtype)
