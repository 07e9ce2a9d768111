"""The rotated quantizer. `rotated` specifies its arithmetic and its wire format."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.compressors import rotated
from decentral.compressors.base import PIECE, Blocks, Compressor, contiguous, expect, whole
from decentral.compressors.quantize import Quantize
from decentral.errors import NonFiniteError, damaged
from decentral.random import Key
from decentral.state import Array

OMEGA = {1: 0.66, 2: 0.14, 3: 0.043, 4: 0.012}
"""Measured bounds on the variance, by bits. Sparse rows come near them."""
TYPICAL_OMEGA = {1: 0.571, 2: 0.133, 3: 0.036, 4: 0.0096}
"""The variance for normal entries, which is what the rotation makes of most rows."""
EXTRA_BITS = 3
"""With these additional bits, `quantize` stays below OMEGA on the rows that are too short to rotate."""


@dataclass(frozen=True)
class Eden(Compressor):
    """Quantizer of 1 to 4 bits that rotates each block at random. Nearly unbiased, with a small variance for any input.

    Rows of fewer than 64 entries are too short to rotate. They are sent as by `quantize`, with three more bits.

    Vargaftik, Ben Basat, Portnoy, Mendelson, Ben-Itzhak, Mitzenmacher. EDEN. ICML 2022.

    Args:
        bits: The bits per entry, from 1 to 4.
    """

    bits: int = 2
    name: ClassVar[str] = "eden"

    def __post_init__(self) -> None:
        whole("bits", self.bits, 1, 4, ", or use quantize")

    @property
    def _short(self) -> Quantize:
        """The compressor of the rows that are too short to rotate."""
        return Quantize(self.bits + EXTRA_BITS)

    def encode(self, v: Array, key: Key) -> Array:
        return self._encode(v, None, key)

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        return self._encode(x, contiguous(u), key)

    def _encode(self, v: Array, minus: Array | None, key: Key) -> Array:
        rows, d = v.shape
        if d < rotated.SHORTEST:
            return self._short.grid(d).encode(v, key, minus)
        payload: Array = kernels.namespace(v).empty((rows, self.nbytes(d, v.dtype)), np.uint8)
        seeds = key.words(1).reshape(rows)
        backend = kernels.eden_of(v) or rotated
        refused = backend.eden_encode(seeds, contiguous(v), minus, payload, self.bits)
        if refused is not None:
            raise NonFiniteError(refused)
        return payload

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        if d < rotated.SHORTEST:
            return self._short.decode(payload, d, dtype)
        out: Array = kernels.namespace(payload).empty((len(payload), d), dtype)
        self._decode(payload, d, None, out, 0.0)
        return out

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        d = u.shape[1]
        if d < rotated.SHORTEST or not u.flags.c_contiguous:
            return super().advance(payload, u, step)
        estimate = None if step == 1 else np.empty_like(u)
        self._decode(payload, d, u, estimate, step)
        return u if estimate is None else estimate

    def advance_in_pieces(self, blocks: Blocks, u: Array, step: float) -> Iterator[tuple[slice, Array]]:
        """`advance` on the CPU, for one range of columns after the other. Yield each range with its part of û."""
        d = u.shape[1]
        # The temporaries have about ten times the width, which should be a fraction of the model.
        width = (PIECE if d >= 32 * PIECE else max(PIECE // 4, rotated.BLOCK)) * kernels.threads
        for first, end in pairwise([0, *range(width, d - rotated.BLOCK, width), d]):
            columns = slice(first, end)
            estimate = np.empty((len(u), end - first), u.dtype)
            payload = np.concatenate([rotated.payload_of_columns(rows, d, self.bits, columns) for _, rows in blocks])
            for i in range(len(u)):  # The kernel needs contiguous arrays.
                row = slice(i, i + 1)
                self._decode(payload[row], end - first, u[row, columns], estimate[row], step)
            yield columns, estimate

    def _decode(self, payload: Array, d: int, u: Array | None, out: Array | None, step: float) -> None:
        expect(payload, rotated.row_bytes(d, self.bits))
        backend = kernels.eden_of(payload) or rotated
        if not backend.eden_decode(contiguous(payload), u, out, self.bits, step):
            raise damaged("a scale is out of range")

    def cut_width(self, d: int) -> int:
        """Return the number of columns after which `payload_of_columns` can cut a row."""
        return rotated.BLOCK

    def payload_of_columns(self, payload: Array, d: int, columns: slice) -> Array:
        """Return the payload that decodes to these columns."""
        return rotated.payload_of_columns(payload, d, self.bits, columns)

    def nbytes(self, d: int, dtype: Any) -> int:
        return self._short.nbytes(d, dtype) if d < rotated.SHORTEST else rotated.row_bytes(d, self.bits)

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Count the codes, and 32 bits for the seed and for each scale."""
        if d < rotated.SHORTEST:
            return self._short.ideal_bits(d, dtype)
        return self.bits * d + 8 * rotated.header_bytes(d)

    def omega(self, d: int) -> float | None:
        return self._short.omega(d) if d < rotated.SHORTEST else OMEGA[self.bits]

    def typical_omega(self, d: int) -> float | None:
        if d < rotated.SHORTEST:
            return self._short.typical_omega(d)
        return TYPICAL_OMEGA[self.bits]

    def delta(self, d: int) -> float | None:
        return self._short.delta(d) if d < rotated.SHORTEST else 1 - OMEGA[self.bits]


class DampedEden(Eden):
    """The messages of `Eden`, of which `advance` adds only 1/(1 + ω). That share minimizes the error of the reference."""

    def damped(self, step: float) -> float:
        """Return the share of a decoded message that `advance` adds for this step."""
        return step / (1 + OMEGA[self.bits])

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        """Return the reference itself, which is the best estimate."""
        d = u.shape[1]
        step = self.damped(step)
        if d < rotated.SHORTEST or not u.flags.c_contiguous:
            super().advance(payload, u, step)
        else:
            self._decode(payload, d, u, None, step)
        return u
