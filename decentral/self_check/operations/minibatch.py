"""The minibatch estimate of a linear model."""

from itertools import product

import numpy as np
from numpy.random import Generator

from decentral import kernels
from decentral.kernels.gpu import TILE, Array, minibatch
from decentral.kernels.gpu.minibatch import CHUNK
from decentral.problems.base import softmax
from decentral.problems.linear_models import sigmoid_of_minus
from decentral.problems.linear_samples import Loss
from decentral.self_check.operations.operation import BOTH, REALS, Calls, Operation

SIZES = np.array([3, 8])
"""The samples of each agent. Every batch repeats some of the first agent's."""
CLASSES = 3


def plain_estimate(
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
    """Implement `minibatch_estimate` with array operations of NumPy or CuPy."""
    n, batch = samples.shape
    drawn = X[samples]
    products = np.matmul(drawn, x.reshape(n, -1, X.shape[1]).transpose(0, 2, 1))
    fresh = _coefficients(loss, products, targets[samples][:, :, None])
    change = fresh.copy()
    if table is not None:
        change -= table[samples]

    def combine(coefficients: Array) -> Array:
        return np.matmul(coefficients.transpose(0, 2, 1), drawn).reshape(x.shape)

    weighted = change
    if weights is not None:
        weighted = change * weights[:, :, None]
    out[...] = combine(weighted) / batch
    if mean is not None:
        out += mean
    ridge = l2 * x
    if free_intercept:
        ridge[:, X.shape[1] - 1 :: X.shape[1]] = 0
    out += ridge
    if renew:
        assert table is not None and mean is not None
        is_distinct = samples[:, 1:] > samples[:, :-1]
        change[:, 1:] *= is_distinct[:, :, None]
        mean += combine(change) / counts
        table[samples] = fresh


def _coefficients(loss: int, products: Array, targets: Array) -> Array:
    if loss == Loss.SQUARES:
        return products - targets
    if loss == Loss.LOGISTIC:
        return -targets * sigmoid_of_minus(targets * products)
    classes = kernels.namespace(products).arange(products.shape[-1])
    return softmax(products) - (targets == classes)


def _minibatch_estimate_calls(rng: Generator, real: str, loss: Loss, is_chunked: bool) -> Calls:
    """Yield arguments whose results are within the check's tolerance in any order of the sums.

    Features and models are small multiples of powers of two, so their products add up exactly. A sum over a batch has
    few terms. They are positive if there is a table, and otherwise small against the regularizer, so nothing cancels.
    """
    n = len(SIZES)
    total = SIZES.sum()
    outputs = 1
    targets = np.resize([-1, 1], total)
    if loss == Loss.SOFTMAX:
        outputs = CLASSES
        targets = np.arange(total) % CLASSES
    batch, features = 5, TILE + 7
    if is_chunked:
        batch, features = CHUNK + 3, 37

    X = (rng.integers(0, 9, (total, features)) / 8).astype(real)
    x = (rng.integers(4, 9, (n, outputs * features)) / 8192).astype(real)
    ends = np.cumsum(SIZES)[:, None]
    samples = np.sort(rng.integers(ends - SIZES[:, None], ends, (n, batch)), axis=1)
    model = X, targets.astype(real), SIZES[:, None].astype(real), loss
    yield *model, 16384.0, samples, None, x, None, None, False, np.zeros_like(x)
    factors = rng.uniform(0.5, 2, samples.shape).astype(real)
    for weights, renew, free_intercept in (None, False, False), (factors, True, False), (None, True, True):
        table = rng.uniform(-3, -2, (total, outputs)).astype(real)
        mean = rng.uniform(1, 2, x.shape).astype(real)
        yield *model, 100.0, samples, weights, x, table, mean, renew, np.zeros_like(x), free_intercept


OPERATIONS = (
    Operation(
        numpy=plain_estimate,
        cuda=minibatch.minibatch_estimate,
        sample=_minibatch_estimate_calls,
        parameters=lambda X, targets, counts, loss, l2, samples, *_: (X.dtype.char, loss, samples.shape[1] > CHUNK),
        cases=lambda widths: product(REALS, Loss, BOTH),
        is_exact=False,
    ),
)
