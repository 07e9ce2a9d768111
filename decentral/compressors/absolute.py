"""Quantization to a fixed grid. The grid spacing is a parameter, so no scale is sent.

With the spacing Δ, L levels on each side of zero, and u = 1/2 ("nearest") or uniform in (0, 1) ("dithered"):

    code = floor(v/Δ + u) + L, clipped to 0..2L          C(v) = (code − L) Δ,          L = 2^(b−1) − 1

With b = 1 bit there are two symbols, ±Δ/2. Then L = 1/2, code = floor(v/Δ + u + 1/2), and rounding to the nearest
gives Δ/2 where v ≥ 0 and −Δ/2 elsewhere.

The error of an entry is at most Δ/2, or below Δ with dithering. It does not shrink with the signal, so the compressor
has no ω and no δ, C(c v) differs from c C(v), and with one bit C(0) is not 0. It is meant for methods that rescale
their messages as s_k C(v/s_k), which are Dyna-COLD and DPDC-3. The range ends at (L + 1/2) Δ, or at L Δ with dithering.
Larger entries are clipped to the last level, and `saturated` counts them.

The payload of a row is its b-bit codes, in the tiles that `grid` describes. On a CPU, NumPy packs them.
"""

from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import numpy as np

from decentral import kernels
from decentral.compressors.base import Compressor, contiguous, expect, one_of, refuse_non_finite, stream_bytes, whole
from decentral.compressors.grid import pack_tiles, unpack_tiles
from decentral.errors import ConfigError, damaged
from decentral.random import Key
from decentral.state import Array

SMALLEST_STEP, LARGEST_STEP = 2.0**-100, 2.0**100


@dataclass(frozen=True)
class Absolute(Compressor):
    """b-bit uniform quantizer with an absolute step, for dyna-cold and dpdc3.

    Yi, Zhang, Yang, Chai, Johansson. IEEE TAC 2023, uniform quantizer; Zhang, You, Xie. COLD. IEEE TAC 2023, one bit.

    Args:
        bits: The bits per entry, from 1 to 16.
        step: The grid spacing Δ, from 2^-100 to 2^100, in units of the scale that the method divides by.
        rounding: "nearest", or "dithered", which is unbiased within the range.
    """

    bits: int = 8
    step: float = 1.0
    rounding: Literal["nearest", "dithered"] = "nearest"
    name: ClassVar[str] = "absolute"
    relative: ClassVar[bool] = False

    def __post_init__(self) -> None:
        whole("bits", self.bits, 1, 16)
        one_of("rounding", self.rounding, ("nearest", "dithered"))
        if not SMALLEST_STEP <= self.step <= LARGEST_STEP:
            raise ConfigError(f"algorithm.compressor.step = {self.step}: give a number from 2^-100 to 2^100")

    @property
    def top(self) -> int:
        """2L, the largest code."""
        return max(1, (1 << self.bits) - 2)

    @property
    def reach(self) -> float:
        """The largest magnitude that is not saturated."""
        return (self.top + (self.rounding == "nearest")) / 2 * self.step

    def encode(self, v: Array, key: Key) -> Array:
        device = kernels.device_of(v)
        if device is not None:
            payload: Array = device.empty((len(v), self.nbytes(v.shape[1], v.dtype)), np.uint8)
            grid = (self.top, self.bits, self.step, self.rounding == "dithered")
            device.absolute_encode(*key.constants, key.ids, contiguous(v), payload, *grid)
            return payload
        return self.plain_encode(v, key)

    def plain_encode(self, v: Array, key: Key) -> Array:
        """Implement `encode` with array operations of NumPy or CuPy."""
        refuse_non_finite(v)
        real = v.dtype.type
        u: Any = real(0.5)
        if self.rounding == "dithered":
            u = (key.halves(v.shape[1]).astype(v.dtype) + u) * real(2.0**-16)
        limit = real((self.top + 2) * self.step)  # Clipping first keeps the quotient within int64.
        y = np.clip(v, -limit, limit) / real(self.step) + (u + real(self.top % 2 / 2))
        codes = np.clip(np.floor(y).astype(np.int64) + self.top // 2, 0, self.top).astype(np.uint32)
        return pack_tiles(codes, self.bits)

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        expect(payload, self.nbytes(d, dtype))
        device = kernels.device_of(payload)
        if device is not None:
            out: Array = device.empty((len(payload), d), dtype)
            device.absolute_decode(contiguous(payload), out, self.top, self.bits, self.step)
            return out
        return self.plain_decode(payload, d, dtype)

    def plain_decode(self, payload: Array, d: int, dtype: Any) -> Array:
        """Implement `decode` with array operations of NumPy or CuPy."""
        codes = unpack_tiles(payload, d, self.bits)
        if (codes > self.top).any():
            raise damaged("a code is out of range")
        real = np.dtype(dtype).type
        return (codes.astype(dtype) - real(self.top / 2)) * real(self.step)

    def saturated(self, v: Array) -> Any:
        count = (np.abs(v) > self.reach).sum()
        return int(count) if kernels.device_of(v) is None else count

    def nbytes(self, d: int, dtype: Any) -> int:
        return stream_bytes(d, self.bits)  # A tile has 1024 entries, so it needs no padding.

    def ideal_bits(self, d: int, dtype: Any) -> float:
        return self.bits * d

    def omega(self, d: int) -> None:
        return None

    def delta(self, d: int) -> None:
        return None
