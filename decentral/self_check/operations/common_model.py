"""The passes of exchange = "mean". Their C versions take one agent at a time, and `algorithms.common_model` calls those."""

from typing import Any

import numpy as np
from numpy.random import Generator

from decentral.algorithms.common_model import Averager, Pull, Ranges
from decentral.compressors.eden import Eden
from decentral.kernels.devices import Flags
from decentral.kernels.entry_gains import WHOLE_BLOCK, WITHDRAWN, WORDS
from decentral.kernels.gpu import Array, common_model
from decentral.kernels.primal_dual import BLOCK
from decentral.self_check.operations.eden import cases_of_eden
from decentral.self_check.operations.operation import Calls, Operation, flagging, key_of
from decentral.self_check.operations.samples import KEY, ROWS, no_flags, scaled_rows, unwritten

BLOCKS = 2 * ROWS - 1
SIZE = BLOCKS * BLOCK - 77
"""A sample has `ROWS` ranges of two blocks. The last has a partial block, and one of padding."""
IDS = np.array([5, 0, 70_000])


@flagging
def _send(seed: int, round: int, tag: int, ids: Array, x: Array, common: Array, payloads: Array, bits: int) -> None:
    payloads[...] = 0
    ranges = Ranges(Eden(bits), x.shape[1], payloads.shape[1], x.dtype)
    payloads[...] = ranges.encode(x - common, key_of(seed, round, tag, ids)).reshape(payloads.shape)


def _send_calls(rng: Generator, real: str, bits: int) -> Calls:
    payloads = unwritten((ROWS, ROWS, Eden(bits).nbytes(2 * BLOCK, real)), np.uint8)
    yield (
        *KEY.constants,
        IDS.copy(),
        scaled_rows(rng, real, SIZE),
        scaled_rows(rng, real, SIZE),
        payloads,
        bits,
        no_flags(),
    )


@flagging
def _average(seed: int, round: int, tag: int, ids: Array, payloads: Array, gains: Array, *rest: Any) -> None:
    words, exponents, residual, replies, mean_gains, mean_words, word, bits, _ = rest
    ranges = Ranges(Eden(bits), residual.shape[1], 1, residual.dtype)
    averager = Averager(ranges, key_of(seed, round, tag, ids), word, residual, exponents)
    replies[...] = 0
    mean_gains[...], *others = averager.means(gains, words)
    if others:
        mean_words[...] = others[0]
    replies[...] = averager.average(payloads, mean_gains.astype(residual.dtype))


def _messages(rng: Generator, real: str, bits: int) -> tuple[Ranges, Array]:
    ranges = Ranges(Eden(bits), SIZE, ROWS, np.dtype(real))
    return ranges, ranges.encode(rng.standard_normal((ROWS, SIZE)).astype(real), key_of(*KEY.constants, IDS))


def _words(rng: Generator, *shape: int) -> Array:
    return rng.integers(0, 2**32, shape, np.uint32)


def _average_calls(rng: Generator, real: str, bits: int) -> Calls:
    for word, has_exponents in (WHOLE_BLOCK, True), (13, True), (0, False):
        ranges, sent = _messages(rng, real, bits)
        gains = rng.random((ROWS, ROWS, 2), np.float32)
        gains[1, 1, 0] = WITHDRAWN
        fields = [sent.reshape(ROWS, ROWS, -1), gains, None]
        exponents = None
        if has_exponents:
            fields[2], exponents = _words(rng, ROWS, ROWS, 2), _words(rng, ROWS, 2 * WORDS)
        means = [None if field is None else unwritten(field.shape[1:], field.dtype) for field in fields]
        residual = scaled_rows(rng, real, ranges.width) + 0.0  # no −0, whose sign only NumPy keeps in the padding
        yield *KEY.constants, IDS.copy(), *fields, exponents, residual, *means, word, bits, ranges.share, no_flags()


@flagging
def _pull(sent: Array, received: Array, gains: Array, exponents: Array, mask: Array, *rest: Any) -> None:
    x, common, momentum, dual, bits, _, outer_momentum = rest
    Pull(
        ranges=Ranges(Eden(bits), dual.shape[1], len(received), dual.dtype),
        received=received.reshape(1, -1),
        sent=sent,
        gains=gains,
        exponents=exponents,
        mask=mask,
        x=x,
        common=common,
        momentum=momentum,
        dual=dual,
        outer_momentum=outer_momentum,
    ).apply()


def _pull_calls(rng: Generator, real: str, bits: int) -> Calls:
    ranges, sent = _messages(rng, real, bits)
    inputs = sent, _messages(rng, real, bits)[1][0].reshape(ROWS, -1), rng.random((1, BLOCKS)).astype(real)
    exponents, mask = _words(rng, 1, BLOCKS * WORDS), rng.integers(2, size=(1, SIZE)).astype(real)
    momentum = np.tile(rng.standard_normal(SIZE).astype(real), (ROWS, 1))  # It is equal for all agents.
    for options, has_x, u in (
        ((exponents, mask), True, momentum),
        ((None, None), True, None),
        ((None, None), False, None),
    ):
        x, common, dual = (scaled_rows(rng, real, SIZE) for _ in range(3))
        yield *inputs, *options, x if has_x else None, common, u, dual, bits, ranges.share, 0.7, no_flags()


OPERATIONS = (
    Operation(
        numpy=_send,
        cuda=common_model.common_send,
        sample=_send_calls,
        parameters=lambda seed, round, tag, ids, x, common, payloads, bits, bad: (x.dtype.char, bits),
        cases=cases_of_eden,
        flags=Flags.SENT,
    ),
    Operation(
        numpy=_average,
        cuda=common_model.common_average,
        sample=_average_calls,
        parameters=lambda *arguments: (arguments[8].dtype.char, arguments[13]),  # of the residual, and the bits
        cases=cases_of_eden,
        flags=Flags.RECEIVED,
    ),
    Operation(
        numpy=_pull,
        cuda=common_model.common_pull,
        sample=_pull_calls,
        parameters=lambda *arguments: (arguments[8].dtype.char, arguments[9]),  # of the dual variable, and the bits
        cases=cases_of_eden,
        flags=Flags.RECEIVED,
    ),
)
