"""No compression."""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.compressors.base import (
    Blocks,
    Compressor,
    Sums,
    contiguous,
    copy_finite,
    expect,
    mixed,
    refuse_non_finite,
)
from decentral.errors import damaged
from decentral.random import Key
from decentral.state import Array


@dataclass(frozen=True)
class Identity(Compressor):
    """No compression: the values are sent as they are. ω = 0, δ = 1."""

    name: ClassVar[str] = "identity"

    def encode(self, v: Array, key: Key) -> Array:
        _, empty = kernels.of(v)
        row: Array = empty(v.shape, v.dtype)  # The state may change before the message is sent, so it is copied.
        if not copy_finite(v, row, to_send=True):
            refuse_non_finite(row)
        return row.view(np.uint8)

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        v = x - u
        refuse_non_finite(v)
        return contiguous(v).view(np.uint8)  # v is a new array, so it needs no copy.

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        expect(payload, self.nbytes(d, dtype))
        _, empty = kernels.of(payload)
        v: Array = empty((len(payload), d), dtype)
        if not copy_finite(payload, v):
            raise damaged("NaN or infinite entries")
        return v

    def mix(self, blocks: Blocks, d: int, dtype: Any, u: Array | None, step: float, sums: Sums) -> Array | None:
        return mixed(blocks, d, dtype, u, step, sums)

    def cut_width(self, d: int) -> int:
        """Return the number of columns after which `payload_of_columns` can cut a row."""
        return 1

    def payload_of_columns(self, payload: Array, d: int, columns: slice) -> Array:
        """Return the payload that decodes to these columns."""
        itemsize = payload.shape[1] // d
        return payload[:, itemsize * columns.start : itemsize * columns.stop]

    def nbytes(self, d: int, dtype: Any) -> int:
        return d * np.dtype(dtype).itemsize

    def ideal_bits(self, d: int, dtype: Any) -> float:
        return 8 * self.nbytes(d, dtype)

    def omega(self, d: int) -> float:
        return 0.0

    def delta(self, d: int) -> float:
        return 1.0


class Integers(Identity):
    """Integers, sent as they are. Unlike with floating-point numbers, any bits are valid."""

    def encode(self, v: Array, key: Key) -> Array:
        return v.copy().view(np.uint8)

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        expect(payload, self.nbytes(d, dtype))
        return payload.copy().view(dtype)
