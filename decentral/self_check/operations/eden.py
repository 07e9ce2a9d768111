"""The rotated quantizer."""

from itertools import product

import numpy as np
from numpy.random import Generator

from decentral.compressors import rotated
from decentral.errors import NonFiniteError, damaged
from decentral.kernels.devices import Flags
from decentral.kernels.gpu import Array, eden
from decentral.self_check.operations.operation import REALS, Calls, Operation, flagging
from decentral.self_check.operations.samples import ROWS, no_flags, scaled_rows, unwritten


@flagging
def _eden_encode(seeds: Array, v: Array, minus: Array | None, payload: Array, bits: int) -> None:
    payload[...] = 0
    if refused := rotated.eden_encode(seeds, v, minus, payload, bits):
        raise NonFiniteError(refused)


def _eden_encode_calls(rng: Generator, real: str, bits: int) -> Calls:
    for d, minus in (77, None), (589, scaled_rows(rng, real, 589)):  # the smallest block and two of the largest
        seeds = rng.integers(0, 2**32, ROWS, np.uint32)
        payload = unwritten((ROWS, rotated.row_bytes(d, bits)), np.uint8)
        yield seeds, scaled_rows(rng, real, d), minus, payload, bits, no_flags()


@flagging
def _eden_decode(payload: Array, u: Array | None, out: Array | None, bits: int, step: float) -> None:
    if out is not None:
        out[...] = 0
    if not rotated.eden_decode(payload, u, out, bits, step):
        raise damaged("a scale is out of range")


def _eden_decode_calls(rng: Generator, real: str, bits: int) -> Calls:
    for seeds, v, u, payload, *_ in _eden_encode_calls(rng, real, bits):
        rotated.eden_encode(seeds, v, None, payload, bits)
        yield payload, u, unwritten(v.shape, real), bits, 0.3, no_flags()
        yield payload, v, None, bits, 1.0, no_flags()


def cases_of_eden(widths: tuple[int, ...]) -> list[tuple[str, int]]:
    """Return both types with each of the widths that the rotated quantizer has."""
    return [(real, bits) for real, bits in product(REALS, widths) if bits in rotated.LEVELS]


OPERATIONS = (
    Operation(
        numpy=_eden_encode,
        c="eden",
        cuda=eden.eden_encode,
        sample=_eden_encode_calls,
        parameters=lambda seeds, v, minus, payload, bits, bad: (v.dtype.char, bits),
        cases=cases_of_eden,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_eden_decode,
        c="eden",
        cuda=eden.eden_decode,
        sample=_eden_decode_calls,
        parameters=lambda payload, u, out, bits, *_: ((out if u is None else u).dtype.char, bits),
        cases=cases_of_eden,
        flags=Flags.RECEIVED,
    ),
)
