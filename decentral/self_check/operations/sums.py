"""Sums over neighbors, and linear combinations of rows.

The sums of a run without kernels use a sparse matrix of SciPy, which has no fixed order on a device.
"""

from collections.abc import Callable

import numpy as np
from numpy.random import Generator

from decentral.kernels.gpu import Array, sums
from decentral.self_check.operations.operation import Calls, Operation
from decentral.self_check.operations.samples import HEAD, PTR, ROWS, SHORT, matrices, scaled_rows, unwritten
from decentral.state import plain_blend


def _total(z: Array, ptr: Array, out: Array) -> None:
    _sum_arcs(lambda arcs: np.take(z, arcs, axis=0), ptr, len(z), out, from_zero=False)


def _total_calls(rng: Generator, real: str) -> Calls:
    yield scaled_rows(rng, real, SHORT)[HEAD], PTR.copy(), unwritten((ROWS, SHORT), real)


def plain_disagreement(x: Array, ptr: Array, head: Array, weights: Array | None, out: Array) -> None:
    def terms(arcs: Array) -> Array:
        difference = x[: len(out)] - np.take(x, head[arcs], axis=0)
        return difference if weights is None else weights[arcs][:, None] * difference

    _sum_arcs(terms, ptr, len(head), out, from_zero=True)


def _disagreement_calls(rng: Generator, real: str) -> Calls:
    for weights in None, rng.random(len(HEAD)).astype(real):
        yield scaled_rows(rng, real, SHORT), PTR.copy(), HEAD.copy(), weights, unwritten((ROWS, SHORT), real)


def _sum_arcs(terms: Callable[[Array], Array], ptr: Array, count: int, out: Array, from_zero: bool) -> None:
    """Sum each agent's terms in arc order: the first arc of every agent, then the second, and so on.

    Args:
        terms: Returns the terms (n, d) for one arc index per agent.
        count: The total number of arcs.
        from_zero: Whether to add the first term to zero, which turns −0 into 0.
    """
    out[...] = 0
    degrees = ptr[1:] - ptr[:-1]
    for j in range(int(degrees.max()) if len(out) else 0):
        term = terms(np.minimum(ptr[:-1] + j, count - 1))
        out[...] = np.where((degrees > j)[:, None], out + term if j or from_zero else term, out)


def _blend_calls(rng: Generator, real: str) -> Calls:
    factors = rng.random((ROWS, 1)).astype(real)
    y, w, x = matrices(rng, real, 3)
    for last_term in (0.0, None, None), (0.7, x, None), (factors, x, np.array([2, 0, 2])):
        yield 0.3, y, -1.1, w, *last_term, unwritten(y.shape, real)


OPERATIONS = (
    Operation(numpy=_total, c="c", cuda=sums.total, sample=_total_calls),
    Operation(numpy=plain_disagreement, c="c", cuda=sums.disagreement, sample=_disagreement_calls),
    Operation(
        numpy=plain_blend, c="c", cuda=sums.blend, sample=_blend_calls, parameters=lambda a, y, *_: (y.dtype.char,)
    ),
)
