"""Signs, top-k, and the indices of sparse messages."""

from itertools import product
from typing import Any

import numpy as np
from numpy.random import Generator

from decentral import kernels
from decentral.compressors.places import Places, places_of
from decentral.compressors.sign import NormSign, ScaledSign
from decentral.compressors.sparse import plain_scatter, plain_write_largest
from decentral.errors import NonFiniteError, damaged
from decentral.kernels.devices import Flags
from decentral.kernels.gpu import Array, largest, places, quantizers
from decentral.kernels.gpu.largest import SAMPLES
from decentral.random import sample_batches
from decentral.self_check.operations.operation import BOTH, REALS, Calls, Operation, flagging, key_of, no_parameters
from decentral.self_check.operations.samples import LONG, ROWS, SHORT, key_arguments, no_flags, scaled_rows, unwritten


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


def _code(bitmap: bool, d: int = LONG) -> Places:
    return places_of(d, d // 2 if bitmap else d // 50)


def _places(rng: Generator, code: Places) -> Array:
    return np.sort([rng.choice(code.d, code.k, replace=False) for _ in range(ROWS)], axis=1)


@flagging
def _top_k(
    v: Array, minus: Array | None, payload: Array, start: int, k: int, low: int, values: Array | None, search: Any
) -> None:
    v = v if minus is None else v - minus
    finite = np.isfinite(v)
    plain_write_largest(np.where(finite, v, v.dtype.type(0)), places_of(v.shape[1], k), payload, values)
    if rows := np.flatnonzero(~finite.all(axis=1)).tolist():
        raise NonFiniteError(rows)


def _top_k_calls(rng: Generator, real: str, bitmap: bool, sampled: bool) -> Calls:
    code = _code(bitmap, SAMPLES + LONG if sampled else LONG)
    for minus, values in (None, None), (scaled_rows(rng, real, code.d), unwritten((ROWS, code.k), real)):
        start = code.k * np.dtype(real).itemsize if values is None else 0
        payload = unwritten((ROWS, start + code.nbytes), np.uint8)
        yield scaled_rows(rng, real, code.d), minus, payload, start, code.k, code.low, values, None, no_flags()


@flagging
def _top_k_read(payload: Array, d: int, low: int, places: Array, values: Array) -> None:
    k = places.shape[1]
    cut = k * values.dtype.itemsize
    values[...] = payload[:, :cut].copy().view(values.dtype)
    places[...] = 0
    places[...] = places_of(d, k).plain_unpack(payload[:, cut:].copy())
    if not np.isfinite(values).all():
        raise damaged("NaN or infinite entries")


def _top_k_read_calls(rng: Generator, real: str, bitmap: bool) -> Calls:
    code = _code(bitmap)
    values = scaled_rows(rng, real, code.k)
    payload = np.concatenate((values.view(np.uint8), code.plain_pack(_places(rng, code))), axis=1)
    yield payload, code.d, code.low, unwritten(values.shape, np.int64), unwritten(values.shape, real), no_flags()


def _pack_places(places: Array, d: int, low: int, out: Array) -> None:
    out[...] = places_of(d, places.shape[1]).plain_pack(places)


def _pack_places_calls(rng: Generator, bitmap: bool) -> Calls:
    code = _code(bitmap)
    yield _places(rng, code), code.d, code.low, unwritten((ROWS, code.nbytes), np.uint8)


@flagging
def _unpack_places(stream: Array, d: int, low: int, places: Array) -> None:
    places[...] = 0
    places[...] = places_of(d, places.shape[1]).plain_unpack(stream)


def _unpack_places_calls(rng: Generator, bitmap: bool) -> Calls:
    code = _code(bitmap)
    yield code.plain_pack(_places(rng, code)), code.d, code.low, unwritten((ROWS, code.k), np.int64), no_flags()


def _sample_places(seed: int, round: int, tag: int, ids: Array, d: int, places: Array) -> None:
    """The CPU draws them, because Floyd's algorithm would take several array operations for each index."""
    xp = kernels.namespace(ids)
    key = key_of(seed, round, tag, ids if xp is np else xp.asnumpy(ids))
    drawn = sample_batches(key, np.full(len(ids), d, np.int64), places.shape[1])
    places[...] = xp.asarray(np.sort(drawn, axis=1))


def _sample_places_calls(rng: Generator) -> Calls:
    yield *key_arguments(), SHORT, unwritten((ROWS, SHORT // 2), np.int64)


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
        parameters=lambda v, minus, payload, start, k, low, *_: (v.dtype.char, low < 0, v.shape[1] > SAMPLES),
        cases=lambda widths: [(real, bitmap, not bitmap) for real, bitmap in product(REALS, BOTH)],
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_top_k_read,
        cuda=largest.top_k_read,
        sample=_top_k_read_calls,
        parameters=lambda payload, d, low, places, values, bad: (values.dtype.char, low < 0),
        cases=lambda widths: product(REALS, BOTH),
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_pack_places,
        c="sparse",
        cuda=places.pack_places,
        sample=_pack_places_calls,
        parameters=lambda places, d, low, out: (low < 0,),
        cases=lambda widths: product(BOTH),
    ),
    Operation(
        numpy=_unpack_places,
        c="sparse",
        cuda=places.unpack_places,
        sample=_unpack_places_calls,
        parameters=lambda stream, d, low, *_: (low < 0,),
        cases=lambda widths: product(BOTH),
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_sample_places,
        cuda=places.sample_places,
        sample=_sample_places_calls,
        parameters=no_parameters,
        cases=lambda widths: [()],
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
