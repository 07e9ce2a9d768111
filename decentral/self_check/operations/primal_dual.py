"""The passes of the primal-dual methods."""

import numpy as np
from numpy.random import Generator

from decentral.kernels import entry_gains, inner_dual
from decentral.kernels.entry_gains import WHOLE_BLOCK, WITHDRAWN, WORDS
from decentral.kernels.gpu import Array, primal_dual
from decentral.kernels.primal_dual import BLOCK, Numbers, plain_correct, plain_correct_all, plain_gain
from decentral.self_check.operations.operation import Calls, Operation
from decentral.self_check.operations.samples import HEAD, PTR, ROWS, SHORT, matrices


def _piece(rng: Generator, real: str, count: int) -> list[Array]:
    return [rng.standard_normal(SHORT).astype(real) for _ in range(count)]


def _per_block(rng: Generator, real: str, *rows: int) -> Array:
    return rng.random((*rows, -(-SHORT // BLOCK))).astype(real)


def _correct_calls(rng: Generator, real: str) -> Calls:
    yield *_piece(rng, real, 3), None, _per_block(rng, real), 0.0, 0.99, 1.0, 0.5, -1.0, 0.0
    yield *_piece(rng, real, 4), _per_block(rng, real), 0.9, 0.99, 0.19, 0.5, 1.0, 0.01


def _correct_all_calls(rng: Generator, real: str) -> Calls:
    without_moment = *_piece(rng, real, 3), None, _per_block(rng, real)
    short = *(a[:5] for a in _piece(rng, real, 4)), _per_block(rng, real)[:1]
    last = *_piece(rng, real, 4), _per_block(rng, real)
    yield Numbers(0.9, 0.99, 0.19, 0.5, 1.0, 0.01), *without_moment, *short, *last


def _gain_calls(rng: Generator, real: str) -> Calls:
    for a in 0.1, 10.0:  # each side of the minimum
        yield _piece(rng, real, 1)[0] ** 2, _per_block(rng, real), _per_block(rng, "f"), None, a, 1.1
    padded = _piece(rng, real, 1)[0] ** 2
    padded[5:BLOCK] = 0
    yield padded, _per_block(rng, real), _per_block(rng, "f"), np.array([5, SHORT - BLOCK], np.int32), 0.1, 1.1


def _inner_step_calls(rng: Generator, real: str) -> Calls:
    runs = np.array([[7, 1, 0.1], [40, 3, 0], [SHORT + 260, 0.5, 0.2], [ROWS * SHORT, 1, 0]], np.float64)
    numbers = 0.01, 0.9, 0.95, 5.3, 10.2, 1e-8, 0.6
    g, dual, penalty, x, m, v = matrices(rng, real, 6)
    yield g, dual, penalty, x, m, v**2, _per_block(rng, real, ROWS), _per_block(rng, real, ROWS), runs, *numbers
    g, dual, x, m, v = matrices(rng, real, 5)
    yield g, dual, None, x, m, v**2, _per_block(rng, real, ROWS), None, runs, *numbers
    yield *matrices(rng, real, 5), None, None, None, runs, *numbers


def _inner_gains_calls(rng: Generator, real: str) -> Calls:
    for first, word in (0, WHOLE_BLOCK), (0, 0), (1, SHORT % BLOCK * WORDS // BLOCK):  # The last one ends the row.
        v = np.exp2(rng.uniform(-30, 12, (ROWS, SHORT))).astype(real)
        v[:, ::5] = 0
        known_gains = 8 * _per_block(rng, real, ROWS) - 4
        roots = _per_block(rng, real, ROWS)
        gains = _per_block(rng, real, ROWS)[:, first:].copy()
        gains[1, 0] = WITHDRAWN
        words = np.zeros(gains.shape, np.uint32)
        arcs = PTR.copy(), HEAD.copy(), rng.random(len(HEAD)).astype(real)
        yield known_gains, *arcs, v, roots, gains, words, first, word, 1.7


def _inner_pull_calls(rng: Generator, real: str) -> Calls:
    for mu, admm, masses in (0.5, False, None), (0.0, True, None), (0.7, True, np.array([[2], [0.3], [1]], real)):
        known, dual, b, x = matrices(rng, real, 4)
        gains = _per_block(rng, real, ROWS)
        gains[1, 0] = 0
        arcs = PTR.copy(), HEAD.copy(), rng.random(len(HEAD)).astype(real)
        yield known, gains, *arcs, masses, dual, b, x, mu, admm, None, 0, SHORT
    for columns in (0, BLOCK), (BLOCK, SHORT):
        known, dual, b, x = matrices(rng, real, 4)
        exponents = rng.integers(2**32, size=(ROWS, gains.shape[1] * WORDS), dtype=np.uint32)
        signed = gains - 0.25
        signed[2, 1] = WITHDRAWN
        yield known, signed, *arcs, masses, dual, b, x, 0.7, True, exponents, *columns


def _blend_runs_calls(rng: Generator, real: str) -> Calls:
    yield *matrices(rng, real, 2), np.array([[7, 1, 0.1], [40, 0.3, 0], [SHORT, 0.5, -2]], np.float64)


OPERATIONS = (
    Operation(numpy=plain_correct, c="training", cuda=primal_dual.correct, sample=_correct_calls, is_exact=False),
    Operation(
        numpy=plain_correct_all,
        cuda=primal_dual.correct_all,
        sample=_correct_all_calls,
        parameters=lambda numbers, g, *_: (g.dtype.char,),
        is_exact=False,
    ),
    Operation(numpy=plain_gain, c="training", cuda=primal_dual.gain, sample=_gain_calls, is_exact=False),
    Operation(numpy=inner_dual.plain_step, c="training", cuda=primal_dual.inner_step, sample=_inner_step_calls),
    Operation(numpy=entry_gains.plain_prepare, c="training", cuda=primal_dual.inner_gains, sample=_inner_gains_calls),
    Operation(numpy=inner_dual.plain_pull, c="training", cuda=primal_dual.inner_pull, sample=_inner_pull_calls),
    Operation(numpy=inner_dual.plain_blend, cuda=primal_dual.blend_runs, sample=_blend_runs_calls),
)
