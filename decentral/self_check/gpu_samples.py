"""Small inputs on which a function of `kernels.gpu` is compared with the CPU.

`case_of` reduces the arguments of a call to what selects its kernels and their branches. `arguments` makes a sample that launches the
same instantiations. Samples have a generator of their own, so they change no draw of a run. They hold no subnormal numbers, which
CuPy's own float32 operations treat as zero.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from decentral import random
from decentral.compressors import rotated
from decentral.compressors.base import stream_bytes
from decentral.compressors.grid import grid_of, pack_tiles
from decentral.compressors.places import Places, places_of
from decentral.compressors.sign import NormSign
from decentral.kernels import pairs
from decentral.kernels.entry_gains import WHOLE_BLOCK, WITHDRAWN, WORDS
from decentral.kernels.gpu import SAMPLES, TILE
from decentral.kernels.gpu_minibatch import CHUNK
from decentral.kernels.primal_dual import BLOCK, Numbers
from decentral.problems.linear_samples import Loss
from decentral.random import Key, Purpose
from decentral.self_check import gpu_minibatch
from decentral.state import Array

Case = tuple[Any, ...]
"""The name of a function, then the parameters of its sample."""

ROWS = 3
SHORT, LONG = 301, TILE + 77
"""Row lengths below and above one tile."""
KEY = Key(0x0123456789ABCDEF, Purpose.TEST, 7, np.array([5, 0, 4_000_000_000]), 3)
PTR, HEAD = np.array([0, 2, 3, 4]), np.array([1, 2, 0, 0])
"""A star of three agents."""
APART = np.array([1e-4, 1e-2, 10.0, 1.0, 1e-4])
"""How far two partners differ in each block. They need 4, 12 and 32 bits; the fourth block is left out, and the last is short."""
CHOSEN = np.array([4, 1, 2, 3])


def _real(a: Any) -> str:
    return str(a.dtype.char)


def _grid(a: Any, top: int, width: int, block: int) -> tuple[Any, ...]:
    """Return the dtype, top and width, and a small d and block that select the same kernels as the rows of `a`."""
    d = SHORT if a.shape[1] <= TILE else LONG
    return _real(a), top, width, d, d if block >= min(a.shape[1], d) else block


_PARAMETERS: dict[str, Callable[..., tuple[Any, ...]]] = {
    "words": lambda *_: (),
    "halves": lambda *_: (),
    "quantize_encode": lambda s, r, t, ids, v, minus, payload, top, width, block, two_norm, dithered, reach, bad: (
        *_grid(v, top, width, block), minus is not None, two_norm, dithered, reach,
    ),
    "quantize_decode": lambda payload, out, top, width, block, *_: _grid(out, top, width, block),
    "quantize_advance": lambda payload, u, out, top, width, block, *_: _grid(u, top, width, block),
    "quantize_mix": lambda payload, u, ptr, head, weights, out, top, width, block, *_: _grid(out, top, width, block),
    "absolute_encode": lambda s, r, t, ids, v, payload, top, width, step, dithered, bad: (_real(v), top, width, dithered),
    "absolute_decode": lambda payload, out, top, width, *_: (_real(out), top, width),
    "eden_encode": lambda seeds, v, minus, payload, bits, bad: (_real(v), bits),
    "eden_decode": lambda payload, u, out, bits, *_: (_real(out if u is None else u), bits),
    "sign_encode": lambda v, minus, payload, mean, bad: (_real(v), mean),
    "sign_decode": lambda payload, out, bad: (_real(out),),
    "top_k": lambda v, minus, payload, start, k, low, *_: (_real(v), low < 0, v.shape[1] > SAMPLES),
    "top_k_read": lambda payload, d, low, places, values, bad: (_real(values), low < 0),
    "pack_places": lambda places, d, low, out: (low < 0,),
    "unpack_places": lambda stream, d, low, *_: (low < 0,),
    "correct_all": lambda numbers, g, *_: (_real(g),),
    "sample_places": lambda *_: (),
    "scatter": lambda places, values, out, step: (_real(out), step is not None),
    **dict.fromkeys(("total", "disagreement", "correct", "gain"), lambda first, *_: (_real(first),)),
    **dict.fromkeys(("inner_step", "inner_gains", "inner_pull", "blend_runs"), lambda first, *_: (_real(first),)),
    **dict.fromkeys(("pairs_propose", "pairs_encode", "pairs_integers"), lambda x, *_: (_real(x),)),
    **dict.fromkeys(("pairs_verify", "pairs_widen"), lambda *_: ()),
    "pairs_apply": lambda codes, other, rows, repaired, unit, gain, x, reach, dual, *_: (_real(dual if x is None else x),),
    "blend": lambda a, y, *_: (_real(y),),
    "minibatch_estimate": lambda X, targets, counts, loss, l2, samples, *_: (_real(X), loss, samples.shape[1] > CHUNK),
}  # fmt: skip
FUNCTIONS = tuple(_PARAMETERS)


def case_of(function: str, call: tuple[Any, ...]) -> Case:
    """The case of a call with these arguments. Calls of one case launch the same kernels."""
    return function, *_PARAMETERS[function](*call)


def all_cases(widths: tuple[int, ...]) -> Iterator[Case]:
    """Cases that launch every kernel in both types, and the quantizers' for codes of these widths."""
    yield from (("words",), ("halves",), ("sample_places",), ("pairs_verify",), ("pairs_widen",))
    yield from product(("pack_places", "unpack_places"), (False, True))
    for real in "fd":
        yield from product(("total", "disagreement", "correct", "correct_all", "gain", "sign_decode"), real)
        yield from product(("inner_step", "inner_gains", "inner_pull", "blend_runs"), real)
        yield from product(("pairs_propose", "pairs_encode", "pairs_integers", "pairs_apply"), real)
        yield "blend", real
        yield from product(("minibatch_estimate",), real, Loss, (False, True))
        yield from product(("scatter", "sign_encode", "top_k_read"), real, (False, True))
        yield from (("top_k", real, True, False), ("top_k", real, False, True))
        yield from (("absolute_encode", real, 30, 5, True), ("absolute_decode", real, 30, 5))
        yield from product(("eden_encode", "eden_decode"), real, [bits for bits in widths if bits in rotated.LEVELS])
        for width in widths:
            grid = real, max(1, 2**width - 2), width, LONG
            for minus, (block, two_norm) in product((False, True), ((512, False), (512, True), (LONG, True))):
                yield "quantize_encode", *grid, block, minus, two_norm, True, 0.0
            yield from ((f"quantize_{name}", *grid, 512) for name in ("decode", "advance", "mix"))


def arguments(case: Case) -> list[tuple[Any, ...]]:
    """The arguments of each call that checks a case, as new NumPy arrays."""
    function, *parameters = case
    return list(getattr(_Samples(), function)(*parameters))


def _unwritten(shape: tuple[int, ...], dtype: Any) -> Array:
    """Return an output array filled with a marker, which reveals entries that a kernel does not write."""
    return np.full(shape, 85, dtype)


def _marks() -> Array:
    return np.zeros(ROWS, np.int32)


def _code(bitmap: bool, d: int = LONG) -> Places:
    return places_of(d, d // 2 if bitmap else d // 50)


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


Calls = Iterator[tuple[Any, ...]]


class _Samples:
    """For each function of `kernels.gpu`, a method that yields the arguments of its calls."""

    def __init__(self) -> None:
        self.rng = np.random.default_rng(0)
        self.key = *KEY.constants, KEY.ids.copy()

    def _rows(self, real: str, d: int = LONG) -> Array:
        """Rows of different scales. The last has ties and zeros."""
        v = self.rng.standard_normal((ROWS, d)) * np.array([[1e-6], [3e4], [2]])
        v[-1], v[-1, :32] = np.round(v[-1]), 0
        return v.astype(real)

    def _places(self, code: Places) -> Array:
        return np.sort([self.rng.choice(code.d, code.k, replace=False) for _ in range(ROWS)], axis=1)

    def _quantized(self, real: str, top: int, width: int, d: int, block: int) -> Array:
        return grid_of(top, width, False, True, d, block).plain_encode(self._rows(real, d), KEY, None)

    def words(self) -> Calls:
        yield *self.key, _unwritten((ROWS, SHORT), np.uint32)

    def halves(self) -> Calls:
        yield *self.key, _unwritten((ROWS, SHORT), np.uint16)

    def quantize_encode(self, real: str, top: int, width: int, d: int, block: int, minus: bool, *how: Any) -> Calls:
        payload = _unwritten((ROWS, grid_of(top, width, False, True, d, block).nbytes), np.uint8)
        u = self._rows(real, d) if minus else None
        yield *self.key, self._rows(real, d), u, payload, top, width, block, *how, _marks()

    def quantize_decode(self, real: str, top: int, width: int, d: int, block: int) -> Calls:
        payload = self._quantized(real, top, width, d, block)
        yield payload, _unwritten((ROWS, d), real), top, width, block, 0.7, _marks()

    def quantize_advance(self, real: str, top: int, width: int, d: int, block: int) -> Calls:
        for out in None, _unwritten((ROWS, d), real):
            payload = self._quantized(real, top, width, d, block)
            yield payload, self._rows(real, d), out, top, width, block, 0.7, 0.3, _marks()

    def quantize_mix(self, real: str, top: int, width: int, d: int, block: int) -> Calls:
        for u, weights in (None, None), (self._rows(real, d), self.rng.random(len(HEAD)).astype(real)):
            payload, out = self._quantized(real, top, width, d, block), _unwritten((ROWS, d), real)
            yield payload, u, PTR.copy(), HEAD.copy(), weights, out, top, width, block, 0.7, 0.3, _marks()

    def absolute_encode(self, real: str, top: int, width: int, dithered: bool) -> Calls:
        v = (self.rng.standard_normal((ROWS, LONG)) * 0.1 * top).astype(real)  # some entries are beyond the range
        payload = _unwritten((ROWS, stream_bytes(LONG, width)), np.uint8)
        yield *self.key, v, payload, top, width, 0.3, dithered, _marks()

    def absolute_decode(self, real: str, top: int, width: int) -> Calls:
        payload = pack_tiles(self.rng.integers(0, top + 1, (ROWS, LONG), np.uint32), width)
        yield payload, _unwritten((ROWS, LONG), real), top, width, 0.3, _marks()

    def eden_encode(self, real: str, bits: int) -> Calls:
        for d, minus in (77, None), (589, self._rows(real, 589)):  # the smallest block and two of the largest
            seeds = self.rng.integers(0, 2**32, ROWS, np.uint32)
            payload = _unwritten((ROWS, rotated.row_bytes(d, bits)), np.uint8)
            yield seeds, self._rows(real, d), minus, payload, bits, _marks()

    def eden_decode(self, real: str, bits: int) -> Calls:
        for seeds, v, u, payload, *_ in self.eden_encode(real, bits):
            rotated.eden_encode(seeds, v, None, payload, bits)
            yield payload, u, _unwritten(v.shape, real), bits, 0.3, _marks()
            yield payload, v, None, bits, 1.0, _marks()

    def sign_encode(self, real: str, mean: bool) -> Calls:
        for minus in None, self._rows(real):
            yield self._rows(real), minus, _unwritten((ROWS, NormSign().nbytes(LONG, real)), np.uint8), mean, _marks()

    def sign_decode(self, real: str) -> Calls:
        yield NormSign().plain_encode(self._rows(real), None), _unwritten((ROWS, LONG), real), _marks()

    def top_k(self, real: str, bitmap: bool, sampled: bool) -> Calls:
        code = _code(bitmap, SAMPLES + LONG if sampled else LONG)
        for minus, values in (None, None), (self._rows(real, code.d), _unwritten((ROWS, code.k), real)):
            start = code.k * np.dtype(real).itemsize if values is None else 0
            payload = _unwritten((ROWS, start + code.nbytes), np.uint8)
            yield self._rows(real, code.d), minus, payload, start, code.k, code.low, values, None, _marks()

    def top_k_read(self, real: str, bitmap: bool) -> Calls:
        code = _code(bitmap)
        values = self._rows(real, code.k)
        payload = np.concatenate((values.view(np.uint8), code.plain_pack(self._places(code))), axis=1)
        yield payload, code.d, code.low, _unwritten(values.shape, np.int64), _unwritten(values.shape, real), _marks()

    def pack_places(self, bitmap: bool) -> Calls:
        code = _code(bitmap)
        yield self._places(code), code.d, code.low, _unwritten((ROWS, code.nbytes), np.uint8)

    def unpack_places(self, bitmap: bool) -> Calls:
        code = _code(bitmap)
        yield code.plain_pack(self._places(code)), code.d, code.low, _unwritten((ROWS, code.k), np.int64), _marks()

    def sample_places(self) -> Calls:
        yield *self.key, SHORT, _unwritten((ROWS, SHORT // 2), np.int64)

    def scatter(self, real: str, add: bool) -> Calls:
        code = _code(False)
        yield self._places(code), self._rows(real)[:, -code.k :].copy(), self._rows(real), 0.3 if add else None

    def total(self, real: str) -> Calls:
        yield self._rows(real, SHORT)[HEAD], PTR.copy(), _unwritten((ROWS, SHORT), real)

    def disagreement(self, real: str) -> Calls:
        for weights in None, self.rng.random(len(HEAD)).astype(real):
            yield self._rows(real, SHORT), PTR.copy(), HEAD.copy(), weights, _unwritten((ROWS, SHORT), real)

    def blend(self, real: str) -> Calls:
        factors = self.rng.random((ROWS, 1)).astype(real)
        y, w, x = self._matrices(real, 3)
        for last_term in (0.0, None, None), (0.7, x, None), (factors, x, np.array([2, 0, 2])):
            yield 0.3, y, -1.1, w, *last_term, _unwritten(y.shape, real)

    def minibatch_estimate(self, real: str, loss: Loss, is_chunked: bool) -> Calls:
        return gpu_minibatch.calls(self.rng, real, loss, is_chunked)

    def _piece(self, real: str, count: int) -> list[Array]:
        return [self.rng.standard_normal(SHORT).astype(real) for _ in range(count)]

    def _per_block(self, real: str, *rows: int) -> Array:
        return self.rng.random((*rows, -(-SHORT // BLOCK))).astype(real)

    def correct(self, real: str) -> Calls:
        yield *self._piece(real, 3), None, self._per_block(real), 0.0, 0.99, 1.0, 0.5, -1.0, 0.0
        yield *self._piece(real, 4), self._per_block(real), 0.9, 0.99, 0.19, 0.5, 1.0, 0.01

    def correct_all(self, real: str) -> Calls:
        without_moment = *self._piece(real, 3), None, self._per_block(real)
        short = *(a[:5] for a in self._piece(real, 4)), self._per_block(real)[:1]
        last = *self._piece(real, 4), self._per_block(real)
        yield Numbers(0.9, 0.99, 0.19, 0.5, 1.0, 0.01), *without_moment, *short, *last

    def gain(self, real: str) -> Calls:
        for a in 0.1, 10.0:  # each side of the minimum
            yield self._piece(real, 1)[0] ** 2, self._per_block(real), self._per_block("f"), a, 1.1

    def _matrices(self, real: str, count: int) -> list[Array]:
        return [self.rng.standard_normal((ROWS, SHORT)).astype(real) for _ in range(count)]

    def inner_step(self, real: str) -> Calls:
        runs = np.array([[7, 1, 0.1], [40, 3, 0], [SHORT + 260, 0.5, 0.2], [ROWS * SHORT, 1, 0]], np.float64)
        numbers = 0.01, 0.9, 0.95, 5.3, 10.2, 1e-8, 0.6
        g, dual, penalty, x, m, v = self._matrices(real, 6)
        yield g, dual, penalty, x, m, v**2, self._per_block(real, ROWS), self._per_block(real, ROWS), runs, *numbers
        g, dual, x, m, v = self._matrices(real, 5)
        yield g, dual, None, x, m, v**2, self._per_block(real, ROWS), None, runs, *numbers
        yield *self._matrices(real, 5), None, None, None, runs, *numbers

    def inner_pull(self, real: str) -> Calls:
        for mu, admm, masses in (0.5, False, None), (0.0, True, None), (0.7, True, np.array([[2], [0.3], [1]], real)):
            known, dual, b, x = self._matrices(real, 4)
            gains = self._per_block(real, ROWS)
            gains[1, 0] = 0
            arcs = PTR.copy(), HEAD.copy(), self.rng.random(len(HEAD)).astype(real)
            yield known, gains, *arcs, masses, dual, b, x, mu, admm, None, 0, SHORT
        for columns in (0, BLOCK), (BLOCK, SHORT):
            known, dual, b, x = self._matrices(real, 4)
            exponents = self.rng.integers(2**32, size=(ROWS, gains.shape[1] * WORDS), dtype=np.uint32)
            signed = gains - 0.25
            signed[2, 1] = WITHDRAWN
            yield known, signed, *arcs, masses, dual, b, x, 0.7, True, exponents, *columns

    def inner_gains(self, real: str) -> Calls:
        for first, word in (0, WHOLE_BLOCK), (0, 0), (1, SHORT % BLOCK * WORDS // BLOCK):  # The last one ends the row.
            v = np.exp2(self.rng.uniform(-30, 12, (ROWS, SHORT))).astype(real)
            v[:, ::5] = 0
            known_gains = 8 * self._per_block(real, ROWS) - 4
            roots = self._per_block(real, ROWS)
            gains = self._per_block(real, ROWS)[:, first:].copy()
            gains[1, 0] = WITHDRAWN
            words = np.zeros(gains.shape, np.uint32)
            arcs = PTR.copy(), HEAD.copy(), self.rng.random(len(HEAD)).astype(real)
            yield known_gains, *arcs, v, roots, gains, words, first, word, 1.7

    def blend_runs(self, real: str) -> Calls:
        yield *self._matrices(real, 2), np.array([[7, 1, 0.1], [40, 0.3, 0], [SHORT, 0.5, -2]], np.float64)

    def _partners(self, real: str) -> tuple[_Partner, _Partner]:
        x = self.rng.standard_normal(LONG)
        other = x + self.rng.standard_normal(LONG) * np.repeat(APART, BLOCK)[:LONG]
        return _partner(x.astype(real)), _partner(other.astype(real))

    def _extreme(self, real: str) -> _Partner:
        """A partner with entries whose integers are limited, and entries that give 0."""
        x = self.rng.standard_normal(LONG).astype(real)
        x[BLOCK : BLOCK + 4] = 1e30, -1e30, np.inf, 2e36
        x[2 * BLOCK] = np.nan
        return _partner(x)

    def pairs_propose(self, real: str) -> Calls:
        for reach in 0.0, 1e-20, 0.01:
            yield self._extreme(real).x, np.full(len(APART), reach, np.float32), _unwritten(APART.shape, np.uint16)

    def pairs_encode(self, real: str) -> Calls:
        own = self._extreme(real)
        yield own.x, own.unit, own.dither, _unwritten(own.codes.shape, np.uint8), _unwritten(APART.shape, np.uint32)

    def pairs_verify(self) -> Calls:
        own, other = self._partners("f")
        yield own.codes, own.sums, other.codes, other.sums, _unwritten(APART.shape, np.uint8)

    def pairs_integers(self, real: str) -> Calls:
        own = self._extreme(real)
        yield own.x, CHOSEN.copy(), own.unit, own.dither, _unwritten(own.a.shape, np.int32)

    def pairs_widen(self) -> Calls:
        own, other = self._partners("f")
        outputs = _unwritten(own.a.shape, np.int32), _unwritten(CHOSEN.shape, np.uint8)
        yield CHOSEN.copy(), own.high, own.codes, own.sums, other.high, other.codes, other.sums, *outputs

    def pairs_apply(self, real: str) -> Calls:
        own, other = self._partners(real)
        gain, reach = self.rng.random((2, len(APART)), np.float32)
        dual, moment = self.rng.standard_normal((2, LONG)).astype(real)
        rows, repaired = np.array([-1, 1, 2, -1, -1], np.int32), own.a - other.a
        codes, grid = (own.codes, other.codes), (own.unit, gain)
        yield *codes, rows, repaired, *grid, own.x, reach, dual, moment, 0.55, 0.7
        yield *codes, rows, repaired, *grid, None, None, dual.copy(), None, 0.55, 0.7
        yield *codes, np.full_like(rows, -1), repaired[:0], *grid, other.x, reach.copy(), None, None, 0.55, 0.7
