"""The wire format of k indices ("places") below d: an Elias-Fano code or a bitmap, whichever is shorter.

For indices p_0 < ... < p_{k-1} < d, the Elias-Fano code holds the lowest `low` bits of each, then a stream in which
exactly the bits (p_i >> low) + i are 1. Since there are k ones, the last of its k + ((d - 1) >> low) bits is implied and
not sent. `low` minimizes the total length, and is about log2(d/k). The bitmap has d bits, with a 1 at each index. Both
are stored lowest bit first and padded to whole bytes:

    Elias-Fano bits = k low + k + ((d - 1) >> low) - 1

The length depends only on k and d, so all rows of a message are equally long and no length is sent. The bitmap is
shorter for k above about d/4.

Plain indices of ceil(log2 d) bits are never shorter. Gaps in 16-bit units take at least 16 bits per index, whereas
Elias-Fano takes at most 16 for k above d/16384. For smaller k, gaps are shorter only if the indices are clustered, and
their length depends on the data. The lower bound for any code of fixed length is log2 of binomial(d, k):

    k/d                                 0.1 %    1 %      10 %     25 %     50 %
    lower bound, bits per index         11.40    8.08     4.69     3.24     2.00
    sent                                11.95    8.56     5.25     4.00     2.00
    sent/bound, with a float32 value    1.013    1.012    1.015    1.021    1.000

Elias. Efficient storage and retrieval by content and address of static files. JACM 1974; Fano 1971.
"""

from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import numpy as np

from decentral import kernels
from decentral.compressors.base import bits_for, contiguous, pack_bits, unpack, unpack_bits
from decentral.errors import damaged
from decentral.state import Array

BITMAP = -1
"""`Places.low` of a bitmap."""


@dataclass(frozen=True)
class Places:
    """The code for k increasing indices below d, where 1 ≤ k ≤ d."""

    d: int
    k: int

    @cached_property
    def low(self) -> int:
        """The number of low bits per index in the Elias-Fano code, or BITMAP."""
        low = min(range(bits_for(self.d) + 1), key=self._elias_fano_bits)
        return BITMAP if -(-self.d // 8) <= -(-self._elias_fano_bits(low) // 8) else low

    @cached_property
    def nbytes(self) -> int:
        """The number of bytes per row."""
        return -(-self._bits // 8)

    def pack(self, places: Array) -> Array:
        """Encode increasing indices (rows, k) as uint8 of shape (rows, nbytes)."""
        if self._has_c(places):
            out: Array = np.empty((len(places), self.nbytes), np.uint8)
            kernels.sparse.pack_places(contiguous(places), self.d, self.low, out)
            return out
        return self.plain_pack(places)

    def plain_pack(self, places: Array) -> Array:
        """Implement `pack` with array operations of NumPy or CuPy."""
        low, xp = max(self.low, 0), kernels.namespace(places)
        bits = xp.zeros((len(places), self._bits + 1), np.uint8)  # The extra bit is not sent.
        if low:
            bits[:, : self.k * low] = (places[:, :, None] >> xp.arange(low) & 1).reshape(len(places), self.k * low)
        np.put_along_axis(bits, self.k * low + (places >> low) + self._offsets(xp), 1, axis=1)
        return pack_bits(bits[:, : self._bits])

    def unpack(self, stream: Array) -> Array:
        """Invert `pack`. Raise TransportError unless each row decodes to k increasing indices below d."""
        if self._has_c(stream):
            places: Array = np.empty((len(stream), self.k), np.int64)
            if not kernels.sparse.unpack_places(contiguous(stream), self.d, self.low, places):
                raise damaged(NO_PLACES)
            return places
        return self.plain_unpack(stream)

    def plain_unpack(self, stream: Array) -> Array:
        """Implement `unpack` with array operations of NumPy or CuPy."""
        low, xp = max(self.low, 0), kernels.namespace(stream)
        high = unpack_bits(stream, self._bits)[:, self.k * low :]
        if self.low != BITMAP:
            unsent = high.sum(axis=1, keepdims=True) == self.k - 1
            high = np.concatenate((high, unsent.astype(np.uint8)), axis=1)
        if (high.sum(axis=1) != self.k).any():
            raise damaged(NO_PLACES)
        highs = np.nonzero(high)[1].reshape(len(stream), self.k) - self._offsets(xp)
        places = highs << low | unpack(stream, self.k, low)
        if (places >= self.d).any() or (places[:, 1:] <= places[:, :-1]).any():
            raise damaged(NO_PLACES)
        return places

    def _has_c(self, a: Array) -> bool:
        """A GPU has no such kernels, because it codes indices where it selects or applies them."""
        return kernels.sparse is not None and isinstance(a, np.ndarray) and self.d < 2**32

    def _elias_fano_bits(self, low: int) -> int:
        return self.k * low + self.k + ((self.d - 1) >> low) - 1

    @property
    def _bits(self) -> int:
        return self.d if self.low == BITMAP else self._elias_fano_bits(self.low)

    def _offsets(self, xp: Any) -> Array:
        """Return the offset of each index's bit: i in the Elias-Fano code, and 0 in a bitmap."""
        offsets: Array = xp.zeros(self.k, np.int64) if self.low == BITMAP else xp.arange(self.k)
        return offsets


NO_PLACES = "indices are out of range or out of order"

places_of = lru_cache(maxsize=256)(Places)
"""The cached constructor of `Places`."""
