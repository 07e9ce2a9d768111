"""Signs, top-k, rand-k, and the indices of sparse messages."""

from functools import partial
from itertools import product

import numpy as np
from numpy.random import Generator

from decentral.compressors.places import Places, places_of
from decentral.compressors.sign import NormSign, ScaledSign
from decentral.compressors.sparse import RandK, Sparse, TopK, plain_scatter, plain_write_largest
from decentral.errors import NonFiniteError
from decentral.kernels.devices import Flags
from decentral.kernels.gpu import TILE, Array, largest, places, quantizers, rand_k
from decentral.kernels.gpu.places import PART
from decentral.self_check.operations.operation import BOTH, REALS, Calls, Operation, Parameters, flagging, key_of
from decentral.self_check.operations.samples import (
    KEY,
    LONG,
    ROWS,
    SHORT,
    key_arguments,
    no_flags,
    scaled_rows,
    unwritten,
)


@flagging
def _sign_encode(v: Array, minus: Array | None, payload: Array, mean: bool) -> None:
    payload[...] = 0
    payload[...] = (ScaledSign() if mean else NormSign()).plain_encode(v, minus)


def _sign_encode_calls(rng: Generator, real: str, mean: bool) -> Calls:
    for minus in None, scaled_rows(rng, real):
        yield (
            scaled_rows(rng, real),
            minus,
            unwritten((ROWS, NormSign().nbytes(LONG, real)), np.uint8),
            mean,
            no_flags(),
        )


@flagging
def _sign_decode(payload: Array, out: Array) -> None:
    out[...] = 0
    out[...] = NormSign().plain_decode(payload, out.shape[1], out.dtype)


def _sign_decode_calls(rng: Generator, real: str) -> Calls:
    yield NormSign().plain_encode(scaled_rows(rng, real), None), unwritten((ROWS, LONG), real), no_flags()


def _sample_length(d: int) -> int:
    """Return the length of a sample whose rows have a warp, a thread block or several of these, as those of length d do."""
    return SHORT if d <= TILE else LONG if d <= PART else PART + LONG


def _code(bitmap: bool, d: int = LONG) -> Places:
    return places_of(d, d // 2 if bitmap else d // 50)


def _places(rng: Generator, code: Places) -> Array:
    return np.sort([rng.choice(code.d, code.k, replace=False) for _ in range(ROWS)], axis=1)


@flagging
def _top_k(v: Array, minus: Array | None, payload: Array, start: int, k: int, low: int, values: Array | None) -> None:
    v = v if minus is None else v - minus
    finite = np.isfinite(v)
    plain_write_largest(np.where(finite, v, v.dtype.type(0)), places_of(v.shape[1], k), payload, values)
    if rows := np.flatnonzero(~finite.all(axis=1)).tolist():
        raise NonFiniteError(rows)


def _top_k_calls(rng: Generator, real: str, bitmap: bool, d: int) -> Calls:
    code = _code(bitmap, d)
    for minus, values in (None, None), (scaled_rows(rng, real, code.d), unwritten((ROWS, code.k), real)):
        start = code.k * np.dtype(real).itemsize if values is None else 0
        payload = unwritten((ROWS, start + code.nbytes), np.uint8)
        yield scaled_rows(rng, real, code.d), minus, payload, start, code.k, code.low, values, no_flags()


@flagging
def _decode(
    kind: type[Sparse], payload: Array, u: Array | None, out: Array | None, k: int, low: int, step: float
) -> None:
    like: Array = out if u is None else u
    at, q = kind(k)._read(payload, like.shape[1], like.dtype)
    if out is not None:
        np.put_along_axis(out, at, q if u is None else np.take_along_axis(u, at, axis=1) + q, axis=1)
    if u is not None:
        plain_scatter(at, q, u, step)


def _decode_calls(kind: type[Sparse], rng: Generator, real: str, code: Places) -> Calls:
    payload = kind(code.k).encode(scaled_rows(rng, real, code.d), KEY)
    for u in None, scaled_rows(rng, real, code.d):
        yield payload, u, unwritten((ROWS, code.d), real), code.k, code.low, 0.3, no_flags()


def _top_k_decode_calls(rng: Generator, real: str, bitmap: bool, d: int) -> Calls:
    return _decode_calls(TopK, rng, real, _code(bitmap, d))


def _top_k_parameters(like: Array, low: int) -> Parameters:
    return like.dtype.char, low < 0, _sample_length(like.shape[1])


def _rand_k_code(sends_seed: bool, d: int) -> Places:
    return places_of(d, d // 4 if sends_seed else 2)


@flagging
def _rand_k_encode(
    seed: int,
    round: int,
    tag: int,
    ids: Array,
    v: Array,
    minus: Array | None,
    payload: Array,
    k: int,
    low: int,
    contracted: bool,
) -> None:
    payload[...] = 0
    v = v if minus is None else v - minus
    payload[...] = RandK(k, contracted=contracted).plain_encode(v, key_of(seed, round, tag, ids))


def _rand_k_encode_calls(rng: Generator, real: str, sends_seed: bool, d: int) -> Calls:
    code = _rand_k_code(sends_seed, d)
    for minus, contracted in (None, False), (scaled_rows(rng, real, d), True):
        payload = unwritten((ROWS, RandK(code.k).nbytes(d, real)), np.uint8)
        yield *key_arguments(), scaled_rows(rng, real, d), minus, payload, code.k, code.low, contracted, no_flags()


def _rand_k_decode_calls(rng: Generator, real: str, sends_seed: bool, d: int) -> Calls:
    return _decode_calls(RandK, rng, real, _rand_k_code(sends_seed, d))


def _rand_k_parameters(like: Array, k: int, low: int) -> Parameters:
    d = like.shape[1]
    return like.dtype.char, places.place_bytes(d, k, low) > rand_k.SEED_BYTES, _sample_length(d)


def _rand_k_cases(widths: tuple[int, ...]) -> list[Parameters]:
    return [(real, *case) for real in REALS for case in ((True, SHORT), (False, LONG), (True, PART + LONG))]


def _top_k_cases(widths: tuple[int, ...]) -> list[Parameters]:
    return [(real, *case) for real in REALS for case in ((False, SHORT), (True, LONG), (False, PART + LONG))]


@flagging
def _unpack_places(stream: Array, d: int, low: int, places: Array) -> None:
    places[...] = 0
    places[...] = places_of(d, places.shape[1]).plain_unpack(stream)


def _unpack_places_calls(rng: Generator, bitmap: bool, d: int) -> Calls:
    code = _code(bitmap, d)
    yield code.plain_pack(_places(rng, code)), code.d, code.low, unwritten((ROWS, code.k), np.int64), no_flags()


def _scatter_calls(rng: Generator, real: str, add: bool) -> Calls:
    code = _code(False)
    yield _places(rng, code), scaled_rows(rng, real)[:, -code.k :].copy(), scaled_rows(rng, real), 0.3 if add else None


OPERATIONS = (
    Operation(
        numpy=_sign_encode,
        c="sparse",
        cuda=quantizers.sign_encode,
        sample=_sign_encode_calls,
        parameters=lambda v, minus, payload, mean, bad: (v.dtype.char, mean),
        cases=lambda widths: product(REALS, BOTH),
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_sign_decode,
        c="sparse",
        cuda=quantizers.sign_decode,
        sample=_sign_decode_calls,
        parameters=lambda payload, out, bad: (out.dtype.char,),
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_top_k,
        c="sparse",
        cuda=largest.top_k,
        sample=_top_k_calls,
        parameters=lambda v, minus, payload, start, k, low, *_: _top_k_parameters(v, low),
        cases=_top_k_cases,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=partial(_decode, TopK),
        cuda=largest.top_k_decode,
        sample=_top_k_decode_calls,
        parameters=lambda payload, u, out, k, low, *_: _top_k_parameters(out if u is None else u, low),
        cases=_top_k_cases,
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_rand_k_encode,
        cuda=rand_k.rand_k_encode,
        sample=_rand_k_encode_calls,
        parameters=lambda seed, round, tag, ids, v, minus, payload, k, low, *_: _rand_k_parameters(v, k, low),
        cases=_rand_k_cases,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=partial(_decode, RandK),
        cuda=rand_k.rand_k_decode,
        sample=_rand_k_decode_calls,
        parameters=lambda payload, u, out, k, low, *_: _rand_k_parameters(out if u is None else u, k, low),
        cases=_rand_k_cases,
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_unpack_places,
        c="sparse",
        cuda=places.unpack_places,
        sample=_unpack_places_calls,
        parameters=lambda stream, d, low, *_: (low < 0, _sample_length(d)),
        cases=lambda widths: [(True, SHORT), (False, PART + LONG)],
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=plain_scatter,
        c="sparse",
        cuda=places.scatter,
        sample=_scatter_calls,
        parameters=lambda places, values, out, step: (out.dtype.char, step is not None),
        cases=lambda widths: product(REALS, BOTH),
    ),
)
