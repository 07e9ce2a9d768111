"""A compressor for a row that holds ranges of several tensors. It compresses each range separately."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import kernels
from decentral.compressors.row_by_row import RowByRow
from decentral.random import Key
from decentral.state import Array

ALIGNMENT = 8
"""The payload of each range begins at a multiple of this many bytes."""


@dataclass(frozen=True, kw_only=True)
class ByTensor(RowByRow):
    """No scale is shared by two tensors, and the padding between them is not sent.

    Attributes:
        ranges: The columns of each range, by the number that selects its random numbers.
    """

    ranges: dict[int, slice] = field(compare=False, repr=False)
    _known_places: dict[Any, list[slice]] = field(default_factory=dict, compare=False, repr=False)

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
        for columns, place in zip(self.ranges.values(), self._places(u.dtype), strict=True):
            super().advance(payload[:, place], u[:, columns], step)
        return u
