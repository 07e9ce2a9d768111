"""Top-k within each block of a row, with the kept values quantized to a few bits: the compressor of SparseLoCo.

A row is split into blocks of consecutive entries. Each keeps its k largest magnitudes. A shorter last block keeps the
same fraction, and at least one entry. The kept values v of the whole row are then coded one bit plane at a time: each
plane is the scaled sign of the residual of the earlier ones (`low_bit` with one bit, so there is a float32 scale per
512 values). Two bits give the levels

    ±(m − s), ±(m + s)          m = mean |v|,  s = mean ||v| − m|

which suit values that are all far from zero. A uniform grid would spend half of its levels where top-k leaves none.

The payload of a row is the bit planes with their scales, then the indices of each block, coded by `places`. With the
defaults a kept entry takes 9.1 bits, 7 of them for its index, which makes 0.29 bits per entry of the row.

The contraction constant δ is the smallest kept fraction of any block times the δ of the first bit plane, since later
planes do not increase the error. Typical vectors lose far less than this bound allows.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.compressors.base import Compressor, bits_for, contiguous, expect, refuse_non_finite, whole
from decentral.compressors.low_bit import LowBit
from decentral.compressors.places import Places, places_of
from decentral.compressors.sparse import scatter, write_largest
from decentral.random import Key
from decentral.state import Array

SIGN = LowBit(1)


@dataclass(frozen=True)
class BlockTopK(Compressor):
    """The k largest magnitudes of each block, quantized to `bits` bits. Biased, contractive.

    Ties go to the lowest index.

    Sarfi, Thérien, Lidin, Belilovsky. Communication efficient LLM pre-training with SparseLoCo. 2025. arXiv 2508.15706.

    Args:
        k: The number of entries to keep in each block, from 1 to `block`.
        block: The number of entries in a block.
        bits: The bits per kept value, from 1 to 4.
    """

    k: int = 128
    block: int = 4096
    bits: int = 2
    name: ClassVar[str] = "block-top-k"

    def __post_init__(self) -> None:
        whole("block", self.block, 1, 1 << 30)
        whole("k", self.k, 1, self.block, ", the block size")
        whole("bits", self.bits, 1, 4, ", or use top-k-quantize")

    def parts(self, d: int) -> list[tuple[int, Places]]:
        """Return (number of blocks, index code) for the full blocks, and then for a shorter last block."""
        count, rest = divmod(d, self.block)
        parts = [(count, places_of(self.block, self.k))] if count else []
        if rest:
            parts.append((1, places_of(rest, max(1, round(self.k * rest / self.block)))))
        return parts

    def kept(self, d: int) -> int:
        """Return the number of entries that are kept of a row of length d."""
        return sum(count * places.k for count, places in self.parts(d))

    def encode(self, v: Array, key: Key) -> Array:
        refuse_non_finite(v)  # Checked here so that the error lists rows, not blocks.
        rows, d = v.shape
        _, empty = kernels.of(v)
        values, streams, start = [], [], 0
        for count, places in self.parts(d):
            end = start + count * places.d
            blocks = v[:, start:end].reshape(rows * count, places.d)
            start = end
            stream = empty((rows * count, places.nbytes), np.uint8)
            kept = empty((rows * count, places.k), v.dtype)
            write_largest(blocks, None, places, stream, kept)
            values.append(kept.reshape(rows, count * places.k))
            streams.append(stream.reshape(rows, count * places.nbytes))
        residual, planes = np.concatenate(values, axis=1), []
        for _ in range(self.bits):
            planes.append(SIGN.encode(residual, key))
            residual -= SIGN.decode(planes[-1], residual.shape[1], v.dtype)
        return np.concatenate((*planes, *streams), axis=1)

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        expect(payload, self.nbytes(d, dtype))
        rows, kept = len(payload), self.kept(d)
        plane = SIGN.nbytes(kept, dtype)
        values = SIGN.decode(payload[:, :plane], kept, dtype)
        for bit in range(1, self.bits):
            values += SIGN.decode(payload[:, bit * plane : (bit + 1) * plane], kept, dtype)
        decoded = []
        streams = payload[:, self.bits * plane :]
        for count, places in self.parts(d):
            n_bytes, n_values = count * places.nbytes, count * places.k
            stream = streams[:, :n_bytes].reshape(rows * count, places.nbytes)
            block_values = values[:, :n_values].copy().reshape(rows * count, places.k)
            streams, values = streams[:, n_bytes:], values[:, n_values:]
            if device := kernels.device_of(payload):
                blocks = device.namespace.zeros((rows * count, places.d), dtype)
                device.sparse_decode(contiguous(stream), 0, places.k, places.low, block_values, None, blocks, 0.0)
            else:
                blocks = scatter(places.unpack(stream), block_values, np.empty((rows * count, places.d), dtype))
            decoded.append(blocks.reshape(rows, count * places.d))
        return np.concatenate(decoded, axis=1)

    def nbytes(self, d: int, dtype: Any) -> int:
        indices = sum(count * places.nbytes for count, places in self.parts(d))
        return self.bits * SIGN.nbytes(self.kept(d), dtype) + indices

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Count `bits` per value, 32 per scale and ceil(log2 block) per index. The payload may be smaller."""
        indices = sum(count * places.k * bits_for(places.d) for count, places in self.parts(d))
        return self.bits * SIGN.ideal_bits(self.kept(d), dtype) + indices

    def omega(self, d: int) -> None:
        return None

    def delta(self, d: int) -> float:
        return min(places.k / places.d for _, places in self.parts(d)) * SIGN.delta(self.kept(d))
