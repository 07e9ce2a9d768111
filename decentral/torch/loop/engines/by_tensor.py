"""A compressor for a row that holds ranges of several tensors. It compresses each range separately."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import kernels
from decentral.compressors import Compressor
from decentral.random import Key
from decentral.state import Array

ALIGNMENT = 8
"""The payload of each range begins at a multiple of this many bytes."""


@dataclass(frozen=True)
class ByTensor:
    """No scale is shared by two tensors, and the padding between them is not sent.

    Attributes:
        message: A number that distinguishes the messages that are in flight at the same time.
        ranges: The columns of each range, by the number that selects its random numbers.
    """

    compressor: Compressor
    message: int
    ranges: dict[int, slice] = field(compare=False, repr=False)
    _known_places: dict[Any, list[slice]] = field(default_factory=dict, compare=False, repr=False)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.compressor, name)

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

    def nbytes(self, d: int, dtype: Any) -> int:
        end = max((place.stop for place in self._places(dtype)), default=0)
        return end + -end % ALIGNMENT

    def ideal_bits(self, d: int, dtype: Any) -> float:
        return sum(self.compressor.ideal_bits(one.stop - one.start, dtype) for one in self.ranges.values())

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        """Encode the one row of this rank."""
        payload: Array = kernels.namespace(x).zeros((1, self.nbytes(x.shape[1], x.dtype)), np.uint8)
        for (number, columns), place in zip(self.ranges.items(), self._places(x.dtype), strict=True):
            own_key = replace(key, step=number)
            payload[:, place] = self.compressor.encode_difference(x[:, columns], u[:, columns], own_key)
        return payload

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        """Update the reference u and return it. The kernels get one row at a time, which is contiguous."""
        for columns, place in zip(self.ranges.values(), self._places(u.dtype), strict=True):
            for i in range(len(u)):
                row = slice(i, i + 1)
                self.compressor.advance(payload[row, place], u[row, columns], step)
        return u
