"""The functions of `kernels.gpu` without CUDA kernels: the NumPy code of the compressors, on arrays of CuPy or of NumPy.

On CuPy arrays they replace a kernel that failed its check, with the same bytes except for the rounding of gradients.
On NumPy arrays they are the reference of that check.
They take the arguments that a `Device` passes, and like the kernels they mark rows in `bad` and do not raise. Unlike the kernels they
wait for the device, and their temporaries are many times as large as their input.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import numpy as np

from decentral import kernels
from decentral.compressors import rotated
from decentral.compressors.absolute import Absolute
from decentral.compressors.grid import grid_of
from decentral.compressors.places import places_of
from decentral.compressors.sign import NormSign, ScaledSign
from decentral.compressors.sparse import plain_scatter, plain_write_largest
from decentral.errors import NonFiniteError, TransportError, damaged
from decentral.kernels import entry_gains, inner_dual, pairs
from decentral.kernels.primal_dual import plain_correct, plain_correct_all, plain_gain
from decentral.random import Key, sample_batches
from decentral.self_check import gpu_minibatch
from decentral.state import plain_blend

Array = Any  # of NumPy or CuPy

scatter, correct, correct_all, gain = plain_scatter, plain_correct, plain_correct_all, plain_gain
inner_step, inner_pull, blend_runs = inner_dual.plain_step, inner_dual.plain_pull, inner_dual.plain_blend
blend, minibatch_estimate = plain_blend, gpu_minibatch.plain_estimate
inner_gains = entry_gains.plain_prepare
pairs_propose, pairs_encode, pairs_verify = pairs.plain_propose, pairs.plain_encode, pairs.plain_verify
pairs_integers, pairs_widen, pairs_apply = pairs.plain_integers, pairs.plain_widen, pairs.plain_apply


def _marking(function: Callable[..., None]) -> Callable[..., None]:
    """Add a last argument `bad` (rows,), in which the errors of the function are marked."""

    @wraps(function)
    def marking(*arguments: Any) -> None:
        *rest, bad = arguments
        try:
            if len(bad):
                with np.errstate(all="ignore"):
                    function(*rest)
        except NonFiniteError as error:
            for row in error.rows:
                bad[row] = 1
        except TransportError:
            bad[...] = 1

    return marking


def _key(seed: int, round: int, tag: int, ids: Array) -> Key:
    """The inverse of `Key.constants`."""
    return Key(seed, tag >> 24, round, ids, tag & 0xFFFFFF)


def words(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    out[...] = _key(seed, round, tag, ids).plain_words(out.shape[1])


def halves(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    out[...] = _key(seed, round, tag, ids).plain_halves(out.shape[1])


# --- quantizers and signs. An output is zeroed first, so that it is harmless until `Device.fetch` raises the marked error ---


@_marking
def quantize_encode(
    seed: int, round: int, tag: int, ids: Array, v: Array, minus: Array | None, payload: Array, *grid: Any
) -> None:
    top, width, block, two_norm, dithered, reach = grid
    payload[...] = 0
    codec = grid_of(top, width, two_norm, dithered, v.shape[1], block, reach)
    payload[...] = codec.plain_encode(v, _key(seed, round, tag, ids), minus)


def _decoded(payload: Array, like: Array, top: int, width: int, block: int, gain: float) -> Array:
    return grid_of(top, width, False, False, like.shape[1], block).plain_decode(payload, like.dtype, gain)


@_marking
def quantize_decode(payload: Array, out: Array, *grid: Any) -> None:
    out[...] = 0
    out[...] = _decoded(payload, out, *grid)


@_marking
def quantize_advance(payload: Array, u: Array, out: Array | None, *numbers: Any) -> None:
    *grid, eta = numbers
    if out is not None:
        out[...] = u
    q = _decoded(payload, u, *grid)
    if out is not None:
        out += q
    u += u.dtype.type(eta) * q


@_marking
def quantize_mix(
    payload: Array, u: Array | None, ptr: Array, head: Array, weights: Array | None, out: Array, *numbers: Any
) -> None:
    *grid, eta = numbers
    out[...] = 0
    q = _decoded(payload, out, *grid)
    disagreement(q if u is None else u + q, ptr, head, weights, out)
    if u is not None:
        u += u.dtype.type(eta) * q


@_marking
def absolute_encode(seed: int, round: int, tag: int, ids: Array, v: Array, payload: Array, *grid: Any) -> None:
    _, width, step, dithered = grid
    codec = Absolute(width, step, "dithered" if dithered else "nearest")
    payload[...] = codec.plain_encode(v, _key(seed, round, tag, ids))


@_marking
def absolute_decode(payload: Array, out: Array, top: int, width: int, step: float) -> None:
    out[...] = 0
    out[...] = Absolute(width, step).plain_decode(payload, out.shape[1], out.dtype)


@_marking
def eden_encode(seeds: Array, v: Array, minus: Array | None, payload: Array, bits: int) -> None:
    payload[...] = 0
    if refused := rotated.eden_encode(seeds, v, minus, payload, bits):
        raise NonFiniteError(refused)


@_marking
def eden_decode(payload: Array, u: Array | None, out: Array | None, bits: int, step: float) -> None:
    if out is not None:
        out[...] = 0
    if not rotated.eden_decode(payload, u, out, bits, step):
        raise damaged("a scale is out of range")


@_marking
def sign_encode(v: Array, minus: Array | None, payload: Array, mean: bool) -> None:
    payload[...] = 0
    payload[...] = (ScaledSign() if mean else NormSign()).plain_encode(v, minus)


@_marking
def sign_decode(payload: Array, out: Array) -> None:
    out[...] = 0
    out[...] = NormSign().plain_decode(payload, out.shape[1], out.dtype)


# --- top-k and indices ---


@_marking
def top_k(
    v: Array, minus: Array | None, payload: Array, start: int, k: int, low: int, values: Array | None, search: Any
) -> None:
    v = v if minus is None else v - minus
    finite = np.isfinite(v)
    plain_write_largest(np.where(finite, v, v.dtype.type(0)), places_of(v.shape[1], k), payload, values)
    if rows := np.flatnonzero(~finite.all(axis=1)).tolist():
        raise NonFiniteError(rows)


@_marking
def top_k_read(payload: Array, d: int, low: int, places: Array, values: Array) -> None:
    k = places.shape[1]
    cut = k * values.dtype.itemsize
    values[...] = payload[:, :cut].copy().view(values.dtype)
    places[...] = 0
    places[...] = places_of(d, k).plain_unpack(payload[:, cut:].copy())
    if not np.isfinite(values).all():
        raise damaged("NaN or infinite entries")


def pack_places(places: Array, d: int, low: int, out: Array) -> None:
    out[...] = places_of(d, places.shape[1]).plain_pack(places)


@_marking
def unpack_places(stream: Array, d: int, low: int, places: Array) -> None:
    places[...] = 0
    places[...] = places_of(d, places.shape[1]).plain_unpack(stream)


def sample_places(seed: int, round: int, tag: int, ids: Array, d: int, places: Array) -> None:
    """The CPU draws them, because Floyd's algorithm would take several array operations for each index."""
    xp = kernels.namespace(ids)
    key = _key(seed, round, tag, ids if xp is np else xp.asnumpy(ids))
    drawn = sample_batches(key, np.full(len(ids), d, np.int64), places.shape[1])
    places[...] = xp.asarray(np.sort(drawn, axis=1))


# --- sums over neighbors. The CPU's NumPy code uses a sparse matrix of SciPy, which has no fixed order on a device ---


def total(z: Array, ptr: Array, out: Array) -> None:
    _sum_arcs(lambda arcs: np.take(z, arcs, axis=0), ptr, len(z), out, from_zero=False)


def disagreement(x: Array, ptr: Array, head: Array, weights: Array | None, out: Array) -> None:
    def terms(arcs: Array) -> Array:
        difference = x[: len(out)] - np.take(x, head[arcs], axis=0)
        return difference if weights is None else weights[arcs][:, None] * difference

    _sum_arcs(terms, ptr, len(head), out, from_zero=True)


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
