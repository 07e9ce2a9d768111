"""The exchange between two partners."""

from typing import NamedTuple

import numpy as np
from numpy.random import Generator

from decentral import random
from decentral.kernels import pairs
from decentral.kernels.gpu import Array
from decentral.kernels.gpu import pairs as cuda
from decentral.kernels.primal_dual import BLOCK
from decentral.self_check.operations.operation import Calls, Operation, no_parameters
from decentral.self_check.operations.samples import LONG, unwritten

APART = np.array([1e-4, 1e-2, 10.0, 1.0, 1e-4])
"""How far two partners differ in each block. They need 4, 12 and 32 bits; the fourth block is left out, and the last is short."""
CHOSEN = np.array([4, 1, 2, 3])


class _Partner(NamedTuple):
    """One end of an exchange. `a` has the integers of the blocks `CHOSEN`."""

    x: Array
    unit: Array
    dither: Array
    codes: Array
    sums: Array
    a: Array

    @property
    def high(self) -> Array:
        return (self.a >> 4).astype(np.uint8)


def _partner(x: Array) -> _Partner:
    blocks = len(APART)
    unit, dither = pairs.narrow(np.full(blocks, 3e-4, np.float32)), random.dither(0, 0)
    unit[3] = pairs.INVALID
    codes, sums = np.empty((blocks, BLOCK // 2), np.uint8), np.empty(blocks, np.uint32)
    a = np.empty((len(CHOSEN), BLOCK), np.int32)
    pairs.plain_encode(x, unit, dither, codes, sums)
    pairs.plain_integers(x, CHOSEN, unit, dither, a)
    return _Partner(x, unit, dither, codes, sums, a)


def _partners(rng: Generator, real: str) -> tuple[_Partner, _Partner]:
    x = rng.standard_normal(LONG)
    other = x + rng.standard_normal(LONG) * np.repeat(APART, BLOCK)[:LONG]
    return _partner(x.astype(real)), _partner(other.astype(real))


def _extreme(rng: Generator, real: str) -> _Partner:
    """A partner with entries whose integers are limited, and entries that give 0."""
    x = rng.standard_normal(LONG).astype(real)
    x[BLOCK : BLOCK + 4] = 1e30, -1e30, np.inf, 2e36
    x[2 * BLOCK] = np.nan
    return _partner(x)


def _pairs_propose_calls(rng: Generator, real: str) -> Calls:
    for reach in 0.0, 1e-20, 0.01:
        yield _extreme(rng, real).x, np.full(len(APART), reach, np.float32), unwritten(APART.shape, np.uint16)


def _pairs_encode_calls(rng: Generator, real: str) -> Calls:
    own = _extreme(rng, real)
    yield own.x, own.unit, own.dither, unwritten(own.codes.shape, np.uint8), unwritten(APART.shape, np.uint32)


def _pairs_verify_calls(rng: Generator) -> Calls:
    own, other = _partners(rng, "f")
    yield own.codes, own.sums, other.codes, other.sums, unwritten(APART.shape, np.uint8)


def _pairs_integers_calls(rng: Generator, real: str) -> Calls:
    own = _extreme(rng, real)
    yield own.x, CHOSEN.copy(), own.unit, own.dither, unwritten(own.a.shape, np.int32)


def _pairs_widen_calls(rng: Generator) -> Calls:
    own, other = _partners(rng, "f")
    outputs = unwritten(own.a.shape, np.int32), unwritten(CHOSEN.shape, np.uint8)
    yield CHOSEN.copy(), own.high, own.codes, own.sums, other.high, other.codes, other.sums, *outputs


def _pairs_apply_calls(rng: Generator, real: str) -> Calls:
    own, other = _partners(rng, real)
    gain, reach = rng.random((2, len(APART)), np.float32)
    dual, moment = rng.standard_normal((2, LONG)).astype(real)
    rows, repaired = np.array([-1, 1, 2, -1, -1], np.int32), own.a - other.a
    codes, grid = (own.codes, other.codes), (own.unit, gain)
    yield *codes, rows, repaired, *grid, own.x, reach, dual, moment, 0.55, 0.7
    yield *codes, rows, repaired, *grid, None, None, dual.copy(), None, 0.55, 0.7
    yield *codes, np.full_like(rows, -1), repaired[:0], *grid, other.x, reach.copy(), None, None, 0.55, 0.7


OPERATIONS = (
    Operation(numpy=pairs.plain_propose, c="exchange", cuda=cuda.pairs_propose, sample=_pairs_propose_calls),
    Operation(numpy=pairs.plain_encode, c="exchange", cuda=cuda.pairs_encode, sample=_pairs_encode_calls),
    Operation(
        numpy=pairs.plain_verify,
        c="exchange",
        cuda=cuda.pairs_verify,
        sample=_pairs_verify_calls,
        parameters=no_parameters,
        cases=lambda widths: [()],
    ),
    Operation(numpy=pairs.plain_integers, c="exchange", cuda=cuda.pairs_integers, sample=_pairs_integers_calls),
    Operation(
        numpy=pairs.plain_widen,
        c="exchange",
        cuda=cuda.pairs_widen,
        sample=_pairs_widen_calls,
        parameters=no_parameters,
        cases=lambda widths: [()],
    ),
    Operation(
        numpy=pairs.plain_apply,
        c="exchange",
        cuda=cuda.pairs_apply,
        sample=_pairs_apply_calls,
        parameters=lambda codes, other, rows, repaired, unit, gain, x, reach, dual, *_: (
            (dual if x is None else x).dtype.char,
        ),
    ),
)
