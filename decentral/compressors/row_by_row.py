"""Apply a compressor in place to some columns of several rows, which are not contiguous in memory."""

from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.compressors.base import Compressor
from decentral.errors import NonFiniteError
from decentral.random import Key
from decentral.state import Array


@dataclass(frozen=True)
class RowByRow:
    """A compressor whose kernels get one row at a time. They would otherwise work on a copy, with the same result.

    Attributes:
        message: A number that distinguishes the messages that are in flight at the same time.
    """

    compressor: Compressor
    message: int = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.compressor, name)

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        payloads = []
        for i in range(len(x)):
            row = slice(i, i + 1)
            try:
                payloads.append(self.compressor.encode_difference(x[row], u[row], replace(key, ids=key.ids[row])))
            except NonFiniteError:
                raise NonFiniteError([i]) from None
        return np.concatenate(payloads)

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        """Update the reference u and return it. That is the estimate of `Compressor.advance` if `step` is 1."""
        for i in range(len(u)):
            row = slice(i, i + 1)
            self.compressor.advance(payload[row], u[row], step)
        return u
