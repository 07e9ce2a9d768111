"""A compressor for a row that holds ranges of several tensors. It compresses each range separately."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import kernels
from decentral.compressors.base import contiguous, expect
from decentral.compressors.eden import DampedEden, Eden
from decentral.compressors.rotated import BLOCK
from decentral.compressors.row_by_row import RowByRow
from decentral.errors import NonFiniteError, damaged
from decentral.random import Key
from decentral.state import Array

ALIGNMENT = 8
"""The payload of each range begins at a multiple of this many bytes."""


@dataclass(frozen=True, kw_only=True)
class ByTensor(RowByRow):
    """No scale is shared by two tensors, and the padding between them is not sent.

    With `eden`, one kernel serves all ranges. It gives the bytes of the loops below, which the other compressors use.

    Attributes:
        ranges: The columns of each range, by the number that selects its random numbers. They are in ascending order,
            and each begins at a multiple of 256 columns.
    """

    ranges: dict[int, slice] = field(compare=False, repr=False)
    _known_places: dict[Any, list[slice]] = field(default_factory=dict, compare=False, repr=False)
    _known_bits: dict[Any, float] = field(default_factory=dict, compare=False, repr=False)
    _tables: dict[Any, Array] = field(default_factory=dict, compare=False, repr=False)

    def _places(self, dtype: Any) -> list[slice]:
        """Return the bytes of each range in a payload."""
        if dtype in self._known_places:
            return self._known_places[dtype]
        places = self._known_places[dtype] = []
        begin = 0
        for columns in self.ranges.values():
            end = begin + self.compressor.nbytes(columns.stop - columns.start, dtype)
            places.append(slice(begin, end))
            begin = end + -end % ALIGNMENT
        return places

    def _kernels(self, u: Array) -> Any:
        """Return the provider of the kernels that serve all ranges of the references u, or None if there is none."""
        is_eden = type(self.compressor) in (Eden, DampedEden)  # A subclass may have another format.
        if is_eden and self.ranges and u.flags.c_contiguous and not kernels.disabled:
            return kernels.eden_of(u)
        return None

    def _table(self, u: Array) -> Array:
        """Return the number, the columns and the bytes of each range, on the device of u."""
        device = kernels.device_of(u)
        if device not in self._tables:
            if any(columns.start % BLOCK for columns in self.ranges.values()):  # A GPU would miss their entries.
                raise ValueError(f"each range must begin at a multiple of {BLOCK} columns")
            rows = [
                (number, columns.start, columns.stop, place.start, place.stop)
                for (number, columns), place in zip(self.ranges.items(), self._places(u.dtype), strict=True)
            ]
            self._tables[device] = kernels.namespace(u).asarray(np.array(rows, np.int64))
        return self._tables[device]

    def nbytes(self, d: int, dtype: Any) -> int:
        end = self._places(dtype)[-1].stop if self.ranges else 0
        return end + -end % ALIGNMENT

    def ideal_bits(self, d: int, dtype: Any) -> float:
        if dtype not in self._known_bits:
            sizes = (columns.stop - columns.start for columns in self.ranges.values())
            self._known_bits[dtype] = sum(self.compressor.ideal_bits(size, dtype) for size in sizes)
        return self._known_bits[dtype]

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        """Encode the one row of this rank."""
        payload: Array = kernels.namespace(x).zeros((1, self.nbytes(x.shape[1], x.dtype)), np.uint8)
        if backend := self._kernels(u):
            refused = backend.eden_encode_ranges(
                *key.constants, key.ids, contiguous(x), u, payload, self._table(u), self.bits
            )
            if refused is not None:
                raise NonFiniteError(refused)
            return payload
        for (number, columns), place in zip(self.ranges.items(), self._places(x.dtype), strict=True):
            own_key = replace(key, step=number)
            payload[:, place] = self.compressor.encode_difference(x[:, columns], u[:, columns], own_key)
        return payload

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        if backend := self._kernels(u):
            expect(payload, self.nbytes(u.shape[1], u.dtype))
            if isinstance(self.compressor, DampedEden):
                step = self.compressor.damped(step)
            if not backend.eden_advance_ranges(contiguous(payload), u, self._table(u), self.bits, step):
                raise damaged("a scale is out of range")
            return u
        for columns, place in zip(self.ranges.values(), self._places(u.dtype), strict=True):
            super().advance(payload[:, place], u[:, columns], step)
        return u
