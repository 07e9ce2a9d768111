"""Rounding to a symmetric grid of levels, which the quantizers and QSGD share.

Let s be the scale of an entry's block (its largest magnitude or its 2-norm), L the number of levels on each side of
zero, and u uniform in (0, 1). Then

    code = floor(v L/s + u) + L, clipped to 0..2L          C(v) = (code − L) s/L

Each entry is rounded to one of the two adjacent levels, so that E C(v) = v. "nearest" uses u = 1/2, which has less
error but is biased. A block of zeros has s = 0 and decodes to zeros.

Bit width. Papers use L = 2^(b−1), which gives 2^b + 1 symbols and needs b + 1 bits ("paper"). The default, "packed",
uses L = 2^(b−1) − 1, which fits in b bits, so b = 2 is ternary. For b = 1 it has the two symbols ±s, with L = 1/2,
code = floor(v L/s + u + 1/2) and C(v) = (code − 1/2) s/L.

Constants. For n entries that share a scale:

- With dithering, the variance of an entry is at most (s/L)²/4 and at most (s/L)|v|. Since s ≤ ‖v‖₂ for both norms,
  ω = min(n/(4L²), √n/L). For b = 1, ω = n − 1.
- With "nearest" and the inf-norm, an error is at most |v| and at most s/(2L), and the largest entry has none, so
  δ = 4L²/(4L² + n − 1).
- With "nearest" and the 2-norm, δ = 1 − n/(4L²) if that is positive.
- With "nearest" and b = 1 there is no δ.

Arithmetic. NumPy, C and CUDA give the same bits. The 2-norm is summed in float64 by `tree_sum`. The scale is rounded up
to float32, so |v| ≤ s, and it is 0 or in [2^-110, 2^126], so L/s, s/L and all decoded values are normal numbers. The
rest is computed in the dtype of v, with one rounding per operation: floor(v · (L/s) + u) and (code − L) · (s/L). The
dither is u = (r + 1/2)/65536 for the 16-bit numbers r of `Key.halves`, which leaves a bias of at most 2^-17 levels.

Wire format. A row holds one float32 scale per block, then the codes of w = b or b + 1 bits, all little-endian. A block
is a multiple of 32 consecutive entries. Codes are stored in tiles of 32 rows by 32 lanes, in which entry
e = 32 row + lane. A lane packs its 32 codes into w 32-bit words, lowest row first, and word j of all lanes is
contiguous. One SIMD instruction or warp thus handles 32 consecutive entries. The fewer than 1024 entries after the last
tile form one bit stream. For example, d = 100 and b = 2 take 4 + 25 bytes. The decoder rejects a scale that is out of
range, and clips a code above 2L to 2L.
"""

import math
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import numpy as np

from decentral import kernels
from decentral.compressors.base import (
    TILE,
    Blocks,
    Compressor,
    Sums,
    contiguous,
    expect,
    mixed,
    pack,
    read_scales,
    scales_above,
    stream_bytes,
    tree_sum,
    unpack,
)
from decentral.errors import ConfigError, NonFiniteError, damaged
from decentral.random import LANES, Key
from decentral.state import Array

DEFAULT_BLOCK = 512
QUANTILES = 4096
"""The most entries over which `Grid.typical_error` averages."""


@dataclass(frozen=True)
class Grid:
    """A quantization grid for rows of d entries.

    Attributes:
        top: The largest code, 2L.
        width: The bits per code.
        block: The number of entries that share a scale.
        reach: If not 0, the scale is this multiple of the block's mean magnitude, and larger entries are clipped.
            Otherwise it is the 2-norm or the largest magnitude, as `two_norm` selects.
    """

    top: int
    width: int
    two_norm: bool
    dithered: bool
    d: int
    block: int
    reach: float = 0.0

    @cached_property
    def scales(self) -> int:
        """The number of scales per row."""
        return -(-self.d // self.block)

    @cached_property
    def nbytes(self) -> int:
        """The number of bytes per row."""
        tiles, rest = divmod(self.d, TILE)
        return 4 * self.scales + tiles * stream_bytes(TILE, self.width) + stream_bytes(rest, self.width)

    @cached_property
    def variance(self) -> float | None:
        """The variance constant ω, or None if the rounding is biased."""
        return variance(self.top, self.block) if self.dithered else None

    @cached_property
    def typical_error(self) -> float:
        """E‖C(v) − v‖²/‖v‖² for entries from a Laplace distribution, to three digits.

        Normal entries have about half of it with the inf-norm. The worst case may be 30 times as large.
        """
        n = min(self.d, self.block)
        count = min(n, QUANTILES)
        magnitudes = -np.log((np.arange(count) + 0.5) / count)
        scale = math.log(2 * n)  # the largest of n quantiles
        if self.two_norm:
            scale = math.sqrt(n * np.mean(magnitudes**2))
        spacing = 2 * scale / self.top
        above_level = (magnitudes / spacing + self.top / 2) % 1
        if self.dithered:
            errors = above_level * (1 - above_level)
        else:
            errors = np.minimum(above_level, 1 - above_level) ** 2
        return float(f"{spacing**2 * errors.mean() / np.mean(magnitudes**2):.3g}")

    def encode(self, v: Array, key: Key, minus: Array | None) -> Array:
        """Return the payload of the rows `v`, or of `v - minus`."""
        backend, empty = kernels.of(v)
        if backend is None:
            return self.plain_encode(v, key, minus)
        payload: Array = empty((len(v), self.nbytes), np.uint8)
        if not (v.flags.c_contiguous and (minus is None or minus.flags.c_contiguous)):
            v, minus = contiguous(v), None if minus is None else contiguous(minus)
        seed, k, tag = key.constants
        bad = backend.quantize_encode(
            seed, k, tag, key.ids, v, minus, payload,
            self.top, self.width, self.block, self.two_norm, self.dithered, self.reach,
        )  # fmt: skip
        if bad is not None:
            raise NonFiniteError(bad)
        return payload

    def plain_encode(self, v: Array, key: Key, minus: Array | None) -> Array:
        """Implement `encode` with array operations of NumPy or CuPy."""
        if minus is not None:
            v = v - minus
        half = v.dtype.type(self.top / 2)
        s = scales_above(self._magnitudes(v))
        inv = half / np.where(s > 0, s, np.float32(np.inf)).astype(v.dtype)
        u: Any = v.dtype.type(0.5)
        if self.dithered:
            u = (key.halves(self.d).astype(v.dtype) + v.dtype.type(0.5)) * v.dtype.type(2.0**-16)
        y = v * self._per_entry(inv) + (u + v.dtype.type(self.top % 2 / 2))
        codes = np.clip(np.floor(y).astype(np.int64) + self.top // 2, 0, self.top).astype(np.uint32)
        return np.concatenate((s.astype("<f4").view(np.uint8), pack_tiles(codes, self.width)), axis=1)

    def decode(self, payload: Array, dtype: Any, gain: float = 1.0) -> Array:
        """Return the decoded rows times `gain`, shape (rows, d)."""
        expect(payload, self.nbytes)
        backend, empty = kernels.of(payload)
        if backend is not None:
            out: Array = empty((len(payload), self.d), dtype)
            rows = contiguous(payload)
            if not backend.quantize_decode(rows, out, self.top, self.width, self.block, gain):
                raise damaged("a scale is out of range")
            return out
        return self.plain_decode(payload, dtype, gain)

    def plain_decode(self, payload: Array, dtype: Any, gain: float) -> Array:
        """Implement `decode` with array operations of NumPy or CuPy."""
        real = np.dtype(dtype).type
        half = real(self.top / 2)
        step = read_scales(payload, self.scales).astype(dtype) / half * real(gain)
        codes = np.minimum(unpack_tiles(payload[:, 4 * self.scales :], self.d, self.width), self.top)
        return (codes.astype(dtype) - half) * self._per_entry(step)

    def _magnitudes(self, v: Array) -> Array:
        """Return the scale of each block before it is rounded to float32, shape (rows, scales)."""
        padded = kernels.namespace(v).zeros((len(v), self.scales * self.block), np.float64)
        padded[:, : self.d] = v
        blocks = np.abs(padded).reshape(len(v), self.scales, self.block)
        if self.reach:
            counts = kernels.namespace(v).full(self.scales, self.block, np.int64)
            counts[-1] = self.d - (self.scales - 1) * self.block
            with np.errstate(over="ignore"):
                return self.reach * (tree_sum(blocks) / counts)  # type: ignore[no-any-return]
        largest: Array = blocks.max(axis=-1)
        if not self.two_norm:
            return largest
        with np.errstate(over="ignore"):
            return np.maximum(largest, np.sqrt(tree_sum(blocks * blocks)))

    def _per_entry(self, per_block: Array) -> Array:
        if self.scales == 1:
            return per_block
        if (xp := kernels.namespace(per_block)) is np:
            return np.repeat(per_block, self.block, axis=1)[:, : self.d]
        # CuPy's repeat would launch a kernel for each block.
        return np.take(per_block, xp.arange(self.d) // self.block, axis=1)


grid_of = lru_cache(maxsize=256)(Grid)
"""The cached constructor of `Grid`."""


class OnGrid(Compressor):
    """Base class of compressors that round to a `Grid` and multiply the result by a gain."""

    def grid(self, d: int) -> Grid:
        """Return the grid for rows of d entries."""
        raise NotImplementedError

    def gain(self, d: int) -> float:
        """Return the factor by which decoded rows of d entries are multiplied."""
        return 1.0

    def typical_omega(self, d: int) -> float | None:
        bound = self.omega(d)
        if bound is None:
            return None
        return min(bound, self.grid(d).typical_error)

    def encode(self, v: Array, key: Key) -> Array:
        return self.grid(v.shape[1]).encode(v, key, None)

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        return self.grid(x.shape[1]).encode(x, key, u)

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        return self.grid(d).decode(payload, dtype, self.gain(d))

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        backend, _ = kernels.of(u)
        if backend is None or not u.flags.c_contiguous:
            return super().advance(payload, u, step)
        d = u.shape[1]
        grid = self.grid(d)
        expect(payload, grid.nbytes)
        estimate = None if step == 1 else np.empty_like(u)
        rows = contiguous(payload)
        if not backend.quantize_advance(rows, u, estimate, grid.top, grid.width, grid.block, self.gain(d), step):
            raise damaged("a scale is out of range")
        return u if estimate is None else estimate

    def mix(self, blocks: Blocks, d: int, dtype: Any, u: Array | None, step: float, sums: Sums) -> Array | None:
        grid = self.grid(d)
        return mixed(blocks, d, dtype, u, step, sums, grid.top, grid.width, grid.block, self.gain(d))

    def nbytes(self, d: int, dtype: Any) -> int:
        return self.grid(d).nbytes


def pack_tiles(codes: Array, width: int) -> Array:
    """Pack uint32 codes (rows, d) of `width` bits into bytes: full tiles transposed, and the rest as a bit stream."""
    full = codes.shape[1] // TILE
    if not full:
        return pack(codes, width)
    tiles = codes[:, : full * TILE].reshape(len(codes) * full, LANES, LANES)
    words = kernels.namespace(codes).zeros((len(tiles), width, LANES), np.uint32)
    for row in range(LANES):
        word, shift = divmod(row * width, 32)
        words[:, word] |= tiles[:, row] << np.uint32(shift)
        if shift + width > 32:
            words[:, word + 1] |= tiles[:, row] >> np.uint32(32 - shift)
    packed = words.astype("<u4").view(np.uint8).reshape(len(codes), full * stream_bytes(TILE, width))
    return np.concatenate((packed, pack(codes[:, full * TILE :], width)), axis=1)


def unpack_tiles(packed: Array, d: int, width: int) -> Array:
    """Invert `pack_tiles`, and return codes of shape (rows, d)."""
    full, rest = divmod(d, TILE)
    if not full:
        return unpack(packed, d, width)
    cut = full * stream_bytes(TILE, width)
    words = packed[:, :cut].copy().view("<u4").reshape(len(packed) * full, width, LANES)  # a copy is aligned
    tiles = kernels.namespace(packed).empty((len(words), LANES, LANES), np.int64)
    mask = np.uint32((1 << width) - 1)
    for row in range(LANES):
        word, shift = divmod(row * width, 32)
        low = words[:, word] >> np.uint32(shift)
        if shift + width > 32:
            low = low | words[:, word + 1] << np.uint32(32 - shift)
        tiles[:, row] = low & mask
    return np.concatenate((tiles.reshape(len(packed), full * TILE), unpack(packed[:, cut:], rest, width)), axis=1)


def variance(top: int, n: int) -> float:
    """Return the variance constant ω of dithered rounding of n entries to the codes 0..top."""
    return n - 1.0 if top == 1 else min(n / top**2, 2 * math.sqrt(n) / top)


def block_of(block: int | None, d: int) -> int:
    """Return the number of entries that share a scale in a row of length d."""
    if block is None:
        return DEFAULT_BLOCK if d > DEFAULT_BLOCK else d
    return block if 0 < block < d else d


def check_block(block: int | None) -> None:
    if block is not None and (block < 0 or block % LANES):
        raise ConfigError(
            f"algorithm.compressor.block = {block}: give a multiple of {LANES}, or 0 for one scale per message"
        )
