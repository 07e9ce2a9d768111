"""The minibatch estimate of a linear model in two or three launches."""

import math

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, THREADS, TILE, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, require, rows_of

CHUNK = 32
"""One thread adds up a batch of at most this size. A larger one is divided into chunks, which takes a third launch."""
MOST_WARPS = 32
"""The warps of the largest thread block."""


def minibatch_estimate(
    X: Array,
    targets: Array,
    counts: Array,
    loss: int,
    l2: float,
    samples: Array,
    weights: Array | None,
    x: Array,
    table: Array | None,
    mean: Array | None,
    renew: bool,
    out: Array,
    free_intercept: bool = False,
) -> None:
    """Write `Problem.estimate` to `out`. It agrees with the CPU up to rounding.

    Args:
        X: The features, shape (S, features).
        targets: The targets or classes in the type of X, shape (S,).
        counts: The number of samples of each agent in the type of X, shape (n, 1).
        loss: A member of `linear_samples.Loss`.
        samples: Each agent's batch as sorted rows of X, shape (n, B). A repeated sample renews `mean` only once.
        weights: The factor on each drawn gradient, shape (n, B), or None for ones.
        x: The models, shape (n, outputs · features).
        table: The stored coefficients, shape (S, outputs), or None.
        free_intercept: Whether `l2` leaves out the weights of the last feature.
    """
    n, d = rows_of(x, mean, out)
    char = x.dtype.char
    batch = samples.shape[1]
    features = X.shape[1]
    outputs = d // features
    require(batch > 0 and d == outputs * features, "the batch is empty, or the models do not match the features")
    require(not renew or (table is not None and mean is not None), "renew needs a table and a mean")
    check_array("X", X, char, len(X), features)
    check_array("targets", targets, char, len(X))
    check_array("counts", counts, char, n, 1)
    check_array("samples", samples, INTEGERS, n, batch)
    if weights is not None:
        check_array("weights", weights, char, n, batch)
    if table is not None:
        check_array("table", table, char, len(X), outputs)

    empty = gpu.cupy().empty
    real = REALS[char]
    sizes = np.int64(batch), np.int64(features), np.int64(outputs)
    tiles = ceil_div(features, TILE)
    products = empty((n, batch, tiles, outputs), np.float64)
    fresh = empty((n, batch, outputs), x.dtype)
    change = empty((n, batch, outputs), x.dtype)
    arrays = X, targets, samples, x, table, products, fresh, change
    threads = LANES * min(tiles * outputs, MOST_WARPS)
    gpu.launch(f"minibatch_coefficients<{real}>", n * batch, *arrays, *sizes, np.int32(loss), threads=threads)

    chunk = max(CHUNK, math.isqrt(batch))  # The loops within and over the chunks are then equally long.
    chunks = ceil_div(batch, chunk)
    partial = None
    if chunks > 1:
        partial = empty((n, chunks, d, 2), x.dtype)
    draws = X, samples, weights, change, partial, np.int64(n), *sizes, np.int64(chunks)
    if partial is not None:
        gpu.launch(f"minibatch_chunks<{real}>", ceil_div(n * chunks * d, THREADS), *draws, np.int64(chunk))

    blocks = ceil_div(max(out.size, fresh.size), THREADS)
    penalty = x.dtype.type(l2), np.int32(free_intercept)
    memory = table, mean, np.int32(renew)
    gpu.launch(f"minibatch_finish<{real}>", blocks, *draws, fresh, counts, x, *penalty, *memory, out)
