"""Random numbers."""

import numpy as np
from numpy.random import Generator

from decentral.kernels.gpu import Array, draws
from decentral.self_check.operations.operation import Calls, Operation, key_of, no_parameters
from decentral.self_check.operations.samples import ROWS, SHORT, key_arguments, unwritten


def _words(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    out[...] = key_of(seed, round, tag, ids).plain_words(out.shape[1])


def _words_calls(rng: Generator) -> Calls:
    yield *key_arguments(), unwritten((ROWS, SHORT), np.uint32)


def _halves(seed: int, round: int, tag: int, ids: Array, out: Array) -> None:
    out[...] = key_of(seed, round, tag, ids).plain_halves(out.shape[1])


def _halves_calls(rng: Generator) -> Calls:
    yield *key_arguments(), unwritten((ROWS, SHORT), np.uint16)


OPERATIONS = (
    Operation(
        numpy=_words, c="c", cuda=draws.words, sample=_words_calls, parameters=no_parameters, cases=lambda widths: [()]
    ),
    Operation(
        numpy=_halves,
        c="c",
        cuda=draws.halves,
        sample=_halves_calls,
        parameters=no_parameters,
        cases=lambda widths: [()],
    ),
)
