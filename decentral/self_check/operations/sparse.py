"""Signs, top-k and rand-k."""

from itertools import product
from typing import Any

import numpy as np
from numpy.random import Generator

from decentral.compressors.places import places_of
from decentral.compressors.sign import NormSign, ScaledSign
from decentral.compressors.sparse import RandK, TopK, as_values, plain_scatter, plain_write_largest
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


def _sparse_case(like: Array, k: int, low: int) -> Parameters:
    """Return the type, d and k of a sample with the same kernel and the same kind of index code."""
    d = like.shape[1]
    length = SHORT if d <= TILE else LONG if d <= PART else PART + LONG
    is_short_code = places.place_bytes(d, k, low) <= rand_k.SEED_BYTES
    return like.dtype.char, length, 2 if is_short_code else length // 2 if low < 0 else length // 50


def _sparse_cases(widths: tuple[int, ...]) -> list[Parameters]:
    sizes = (SHORT, 2), (LONG, LONG // 2), (PART + LONG, (PART + LONG) // 50)
    return [(real, d, k) for real in REALS for d, k in sizes]


@flagging
def _top_k(v: Array, minus: Array | None, payload: Array, start: int, k: int, low: int, values: Array | None) -> None:
    v = v if minus is None else v - minus
    finite = np.isfinite(v)
    plain_write_largest(np.where(finite, v, v.dtype.type(0)), places_of(v.shape[1], k), payload, values)
    if rows := np.flatnonzero(~finite.all(axis=1)).tolist():
        raise NonFiniteError(rows)


def _top_k_calls(rng: Generator, real: str, d: int, k: int) -> Calls:
    code = places_of(d, k)
    for minus, values in (None, None), (scaled_rows(rng, real, code.d), unwritten((ROWS, code.k), real)):
        start = code.k * np.dtype(real).itemsize if values is None else 0
        payload = unwritten((ROWS, start + code.nbytes), np.uint8)
        yield scaled_rows(rng, real, code.d), minus, payload, start, code.k, code.low, values, no_flags()


def _apply(at: Array, q: Array, u: Array | None, out: Array | None, step: float) -> None:
    if out is not None:
        np.put_along_axis(out, at, q if u is None else np.take_along_axis(u, at, axis=1) + q, axis=1)
    if u is not None:
        plain_scatter(at, q, u, step)


@flagging
def _sparse_decode(payload: Array, start: int, k: int, low: int, values: Array | None, *targets: Any) -> None:
    like = _target(*targets)
    code = places_of(like.shape[1], k)
    if values is None:
        values = as_values(payload[:, :start] if start else payload[:, code.nbytes :], like.dtype)
    _apply(code.plain_unpack(payload[:, start : start + code.nbytes]), values, *targets)


def _target(u: Array | None, out: Array | None, *rest: Any) -> Array:
    return out if u is None else u


def _sparse_decode_calls(rng: Generator, real: str, d: int, k: int) -> Calls:
    payload, code = TopK(k).encode(scaled_rows(rng, real, d), KEY), places_of(d, k)
    start = payload.shape[1] - code.nbytes
    for values, u in (None, None), (scaled_rows(rng, real, k), scaled_rows(rng, real, d)):
        yield payload, start, k, code.low, values, u, unwritten((ROWS, d), real), 0.3, no_flags()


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


def _rand_k_encode_calls(rng: Generator, real: str, d: int, k: int) -> Calls:
    for minus, contracted in (None, False), (scaled_rows(rng, real, d), True):
        v, payload = scaled_rows(rng, real, d), unwritten((ROWS, RandK(k).nbytes(d, real)), np.uint8)
        yield *key_arguments(), v, minus, payload, k, places_of(d, k).low, contracted, no_flags()


@flagging
def _rand_k_decode(payload: Array, k: int, *targets: Any) -> None:
    like = _target(*targets)
    _apply(*RandK(k)._read(payload, like.shape[1], like.dtype), *targets)


def _rand_k_decode_calls(rng: Generator, real: str, is_long: bool) -> Calls:
    d = PART + LONG if is_long else SHORT
    payload = RandK(d // 4).encode(scaled_rows(rng, real, d), KEY)
    for u in None, scaled_rows(rng, real, d):
        yield payload, d // 4, u, unwritten((ROWS, d), real), 0.3, no_flags()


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
        parameters=lambda v, minus, payload, start, k, low, *_: _sparse_case(v, k, low),
        cases=_sparse_cases,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_sparse_decode,
        cuda=places.sparse_decode,
        sample=_sparse_decode_calls,
        parameters=lambda payload, start, k, low, values, *targets: _sparse_case(_target(*targets), k, low),
        cases=_sparse_cases,
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_rand_k_encode,
        cuda=rand_k.rand_k_encode,
        sample=_rand_k_encode_calls,
        parameters=lambda seed, round, tag, ids, v, minus, payload, k, low, *_: _sparse_case(v, k, low),
        cases=_sparse_cases,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_rand_k_decode,
        cuda=rand_k.rand_k_decode,
        sample=_rand_k_decode_calls,
        parameters=lambda payload, k, *targets: (_target(*targets).dtype.char, _target(*targets).shape[1] > PART),
        cases=lambda widths: product(REALS, BOTH),
        flags=Flags.RECEIVED,
    ),
)
