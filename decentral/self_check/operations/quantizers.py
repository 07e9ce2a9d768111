"""The quantizers on a grid.

An output is zeroed first, so that it is harmless until `Device.fetch` raises the flagged error.
"""

from collections.abc import Iterator
from itertools import product
from typing import Any

import numpy as np
from numpy.random import Generator

from decentral.compressors.absolute import Absolute
from decentral.compressors.base import stream_bytes
from decentral.compressors.grid import grid_of, pack_tiles
from decentral.kernels.devices import Flags
from decentral.kernels.gpu import TILE, Array, quantizers
from decentral.self_check.operations.operation import BOTH, REALS, Calls, Operation, flagging, key_of
from decentral.self_check.operations.samples import (
    HEAD,
    KEY,
    LONG,
    PTR,
    ROWS,
    SHORT,
    key_arguments,
    no_flags,
    scaled_rows,
    unwritten,
)
from decentral.self_check.operations.sums import plain_disagreement


@flagging
def _quantize_encode(
    seed: int, round: int, tag: int, ids: Array, v: Array, minus: Array | None, payload: Array, *grid: Any
) -> None:
    top, width, block, two_norm, dithered, reach = grid
    payload[...] = 0
    codec = grid_of(top, width, two_norm, dithered, v.shape[1], block, reach)
    payload[...] = codec.plain_encode(v, key_of(seed, round, tag, ids), minus)


def _quantize_encode_calls(
    rng: Generator, real: str, top: int, width: int, d: int, block: int, minus: bool, *how: Any
) -> Calls:
    payload = unwritten((ROWS, grid_of(top, width, False, True, d, block).nbytes), np.uint8)
    u = scaled_rows(rng, real, d) if minus else None
    yield *key_arguments(), scaled_rows(rng, real, d), u, payload, top, width, block, *how, no_flags()


def _decoded(payload: Array, like: Array, top: int, width: int, block: int, gain: float) -> Array:
    return grid_of(top, width, False, False, like.shape[1], block).plain_decode(payload, like.dtype, gain)


def _quantized(rng: Generator, real: str, top: int, width: int, d: int, block: int) -> Array:
    return grid_of(top, width, False, True, d, block).plain_encode(scaled_rows(rng, real, d), KEY, None)


@flagging
def _quantize_decode(payload: Array, out: Array, *grid: Any) -> None:
    out[...] = 0
    out[...] = _decoded(payload, out, *grid)


def _quantize_decode_calls(rng: Generator, real: str, top: int, width: int, d: int, block: int) -> Calls:
    payload = _quantized(rng, real, top, width, d, block)
    yield payload, unwritten((ROWS, d), real), top, width, block, 0.7, no_flags()


@flagging
def _quantize_advance(payload: Array, u: Array, out: Array | None, *numbers: Any) -> None:
    *grid, eta = numbers
    if out is not None:
        out[...] = u
    q = _decoded(payload, u, *grid)
    if out is not None:
        out += q
    u += u.dtype.type(eta) * q


def _quantize_advance_calls(rng: Generator, real: str, top: int, width: int, d: int, block: int) -> Calls:
    for out in None, unwritten((ROWS, d), real):
        payload = _quantized(rng, real, top, width, d, block)
        yield payload, scaled_rows(rng, real, d), out, top, width, block, 0.7, 0.3, no_flags()


@flagging
def _quantize_mix(
    payload: Array, u: Array | None, ptr: Array, head: Array, weights: Array | None, out: Array, *numbers: Any
) -> None:
    *grid, eta = numbers
    out[...] = 0
    q = _decoded(payload, out, *grid)
    plain_disagreement(q if u is None else u + q, ptr, head, weights, out)
    if u is not None:
        u += u.dtype.type(eta) * q


def _quantize_mix_calls(rng: Generator, real: str, top: int, width: int, d: int, block: int) -> Calls:
    for u, weights in (None, None), (scaled_rows(rng, real, d), rng.random(len(HEAD)).astype(real)):
        payload, out = _quantized(rng, real, top, width, d, block), unwritten((ROWS, d), real)
        yield payload, u, PTR.copy(), HEAD.copy(), weights, out, top, width, block, 0.7, 0.3, no_flags()


@flagging
def _absolute_encode(seed: int, round: int, tag: int, ids: Array, v: Array, payload: Array, *grid: Any) -> None:
    _, width, step, dithered = grid
    codec = Absolute(width, step, "dithered" if dithered else "nearest")
    payload[...] = codec.plain_encode(v, key_of(seed, round, tag, ids))


def _absolute_encode_calls(rng: Generator, real: str, top: int, width: int, dithered: bool) -> Calls:
    v = (rng.standard_normal((ROWS, LONG)) * 0.1 * top).astype(real)  # some entries are beyond the range
    payload = unwritten((ROWS, stream_bytes(LONG, width)), np.uint8)
    yield *key_arguments(), v, payload, top, width, 0.3, dithered, no_flags()


@flagging
def _absolute_decode(payload: Array, out: Array, top: int, width: int, step: float) -> None:
    out[...] = 0
    out[...] = Absolute(width, step).plain_decode(payload, out.shape[1], out.dtype)


def _absolute_decode_calls(rng: Generator, real: str, top: int, width: int) -> Calls:
    payload = pack_tiles(rng.integers(0, top + 1, (ROWS, LONG), np.uint32), width)
    yield payload, unwritten((ROWS, LONG), real), top, width, 0.3, no_flags()


def _grid(a: Any, top: int, width: int, block: int) -> tuple[Any, ...]:
    """Return the dtype, top and width, and a small d and block that select the same kernels as the rows of `a`."""
    d = SHORT if a.shape[1] <= TILE else LONG
    return a.dtype.char, top, width, d, d if block >= min(a.shape[1], d) else block


def _encoder_parameters(
    seed: int, round: int, tag: int, ids: Array, v: Array, minus: Array | None, payload: Array, *rest: Any
) -> tuple[Any, ...]:
    top, width, block, two_norm, dithered, reach, _ = rest
    return *_grid(v, top, width, block), minus is not None, two_norm, dithered, reach


def _grids(widths: tuple[int, ...], block: int = 512) -> list[tuple[Any, ...]]:
    return [(real, max(1, 2**width - 2), width, LONG, block) for real, width in product(REALS, widths)]


def _encoder_cases(widths: tuple[int, ...]) -> Iterator[tuple[Any, ...]]:
    for block, two_norm in (512, False), (512, True), (LONG, True):
        for grid, minus in product(_grids(widths, block), BOTH):
            yield *grid, minus, two_norm, True, 0.0


OPERATIONS = (
    Operation(
        numpy=_quantize_encode,
        c="c",
        cuda=quantizers.quantize_encode,
        sample=_quantize_encode_calls,
        parameters=_encoder_parameters,
        cases=_encoder_cases,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_quantize_decode,
        c="c",
        cuda=quantizers.quantize_decode,
        sample=_quantize_decode_calls,
        parameters=lambda payload, out, top, width, block, *_: _grid(out, top, width, block),
        cases=_grids,
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_quantize_advance,
        c="c",
        cuda=quantizers.quantize_advance,
        sample=_quantize_advance_calls,
        parameters=lambda payload, u, out, top, width, block, *_: _grid(u, top, width, block),
        cases=_grids,
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_quantize_mix,
        cuda=quantizers.quantize_mix,
        sample=_quantize_mix_calls,
        parameters=lambda payload, u, ptr, head, weights, out, top, width, block, *_: _grid(out, top, width, block),
        cases=_grids,
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_absolute_encode,
        cuda=quantizers.absolute_encode,
        sample=_absolute_encode_calls,
        parameters=lambda s, r, t, ids, v, p, top, width, step, dithered, bad: (v.dtype.char, top, width, dithered),
        cases=lambda widths: [(real, 30, 5, True) for real in REALS],
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_absolute_decode,
        cuda=quantizers.absolute_decode,
        sample=_absolute_decode_calls,
        parameters=lambda payload, out, top, width, *_: (out.dtype.char, top, width),
        cases=lambda widths: [(real, 30, 5) for real in REALS],
        flags=Flags.RECEIVED,
    ),
)
