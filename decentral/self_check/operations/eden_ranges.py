"""`Eden` on many ranges of each row, as `join` sends the tensors of a bucket."""

import numpy as np
from numpy.random import Generator

from decentral.compressors import rotated
from decentral.compressors.eden import EXTRA_BITS, Eden
from decentral.compressors.quantize import Quantize
from decentral.errors import NonFiniteError, damaged
from decentral.kernels.devices import Flags
from decentral.kernels.gpu import Array, eden_ranges
from decentral.self_check.operations.eden import cases_of_eden
from decentral.self_check.operations.operation import Calls, Operation, flagging, key_of
from decentral.self_check.operations.samples import ROWS, key_arguments, no_flags, scaled_rows, unwritten

COLUMNS = (0, 45), (256, 333), (512, 1101)
"""A range that is too short to rotate, one of the smallest block, and one of two blocks. Both of these have a tail."""


@flagging
def _encode(
    seed: int, round: int, tag: int, ids: Array, v: Array, u: Array, payload: Array, table: Array, bits: int
) -> None:
    for number, begin, end, first_byte, end_byte in table.tolist():
        key = key_of(seed, round, tag, ids)
        key.step = number
        entries, minus, own = v[:, begin:end], u[:, begin:end], payload[:, first_byte:end_byte]
        if end - begin < rotated.SHORTEST:
            own[...] = Quantize(bits + EXTRA_BITS).grid(end - begin).plain_encode(entries, key, minus)
        elif refused := rotated.eden_encode(key.words(1)[:, 0], entries, minus, own, bits):
            raise NonFiniteError(refused)


def _encode_calls(rng: Generator, real: str, bits: int) -> Calls:
    table = np.array(
        [(7 + begin, begin, end, begin, begin + Eden(bits).nbytes(end - begin, real)) for begin, end in COLUMNS]
    )
    v, u = scaled_rows(rng, real), scaled_rows(rng, real)
    yield *key_arguments(), v, u, unwritten((ROWS, table[-1, -1]), np.uint8), table, bits, no_flags()


@flagging
def _advance(payload: Array, u: Array, table: Array, bits: int, step: float) -> None:
    for _, begin, end, first_byte, end_byte in table.tolist():
        entries, own = u[:, begin:end], payload[:, first_byte:end_byte]
        if end - begin < rotated.SHORTEST:
            entries += step * Quantize(bits + EXTRA_BITS).grid(end - begin).plain_decode(own, u.dtype, 1.0)
        elif not rotated.eden_decode(own, entries, None, bits, step):
            raise damaged("a scale is out of range")


def _advance_calls(rng: Generator, real: str, bits: int) -> Calls:
    for call in _encode_calls(rng, real, bits):
        _encode(*call)
        u, payload, table = call[5:8]
        yield payload, u, table, bits, 0.3, no_flags()


OPERATIONS = (
    Operation(
        numpy=_encode,
        c="eden",
        cuda=eden_ranges.eden_encode_ranges,
        sample=_encode_calls,
        parameters=lambda seed, round, tag, ids, v, u, payload, table, bits, bad: (u.dtype.char, bits),
        cases=cases_of_eden,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_advance,
        c="eden",
        cuda=eden_ranges.eden_advance_ranges,
        sample=_advance_calls,
        parameters=lambda payload, u, table, bits, *_: (u.dtype.char, bits),
        cases=cases_of_eden,
        flags=Flags.RECEIVED,
    ),
)
