"""The arithmetic and the wire format of `eden`, in array operations of NumPy or CuPy.

kernels/eden.c and kernels/cuda/eden.cu implement `eden_encode` and `eden_decode` with the same bits. For a block v:

    y = H D₂ H D₁ v                      H: the orthonormal Hadamard matrix; D: random signs                    (1)
    c = the levels nearest to y/σ        Lloyd-Max levels of the normal distribution; σ = √(π/2) mean |y|       (2)
    S = ‖y‖²/⟨c, y⟩                      the scale with which ⟨C(v), v⟩ = ‖v‖²                                  (3)
    C(v) = D₁ H D₂ H S c                                                                                        (4)

A block has 256 entries, or 128 or 64 if the row is shorter. The entries after the last whole block are the tail. It is
not padded. Instead, (1) is first applied in place to a window of one block's length at the end of the row. That makes
the tail nearly normal, so it needs only (2) and (3). The rest of the window is then encoded with the last whole block.

The payload of a row is a uint32 seed, a float32 scale for each block and for the tail, and the codes as one bit stream.
All are little-endian. The highest bit of a code is the sign, and the others are the index of the level.

All arithmetic is float32, on v/HEADROOM. Subnormal intermediate results cost precision below about 2^-100.
"""

import numpy as np

from decentral import kernels
from decentral.compressors.base import LARGEST_SCALE, pack, stream_bytes, unpack
from decentral.random import LANES
from decentral.state import Array

SHORTEST = 64
BLOCK = 256
COUNTER_STEP = 0x9E3779B9
LEVELS = {
    1: (0.7979,),
    2: (0.4528, 1.5104),
    3: (0.2451, 0.7560, 1.3439, 2.1519),
    4: (0.1284, 0.3880, 0.6568, 0.9423, 1.2562, 1.6180, 2.0690, 2.7326),
}
"""The positive levels, by bits. Max. Quantizing for minimum distortion. IRE Trans. Inf. Theory, 1960."""
MEAN_MAGNITUDE = np.float32(0.7979)  # of a standard normal variable
HEADROOM = np.float32(256)  # so that sums over a block of the largest entries are finite
SMALLEST_SUM = np.float32(2.0**-119)  # the floor of divisors
SCALE_LIMIT = np.float32(2.0**122)  # up to here, (4) is finite for any codes


def block_size(d: int) -> int:
    """Return the entries per block in a row of d ≥ SHORTEST entries."""
    return min(BLOCK, 1 << (int(d).bit_length() - 1))


def header_bytes(d: int) -> int:
    """Return the bytes of the seed and the scales of a row."""
    return 4 + 4 * -(-d // block_size(d))


def row_bytes(d: int, bits: int) -> int:
    """Return the bytes of the payload of a row."""
    return header_bytes(d) + stream_bytes(d, bits)


def payload_of_columns(payload: Array, d: int, bits: int, columns: slice) -> Array:
    """Return the payload that decodes to these columns. They are whole blocks, optionally followed by the tail."""
    first = columns.start // BLOCK
    end = -(-columns.stop // BLOCK)
    seeds = payload[:, :4].copy().view("<u4") + np.uint32(16 * first * COUNTER_STEP % 2**32)  # see `_signs`
    scales = payload[:, 4 + 4 * first : 4 + 4 * end]
    codes = payload[:, header_bytes(d) :][:, stream_bytes(columns.start, bits) : stream_bytes(columns.stop, bits)]
    return np.concatenate((seeds.view(np.uint8), scales, codes), axis=1)


def eden_encode(seeds: Array, v: Array, minus: Array | None, payload: Array, bits: int) -> list[int] | None:
    """Encode `v` (rows, d), or `v - minus`, into `payload` (rows, row_bytes), with one uint32 seed per row.

    Returns:
        None, or the rows that must not be sent because an entry is NaN or above 2^126 in magnitude.
    """
    rows, d = v.shape
    size = block_size(d)
    blocks, tail = divmod(d, size)
    with np.errstate(over="ignore", invalid="ignore"):
        x = (v if minus is None else v - minus).astype(np.float32)
    refused = ~(np.abs(x) <= LARGEST_SCALE).all(axis=1)
    if refused.any():
        return list(np.flatnonzero(refused).tolist())
    x /= HEADROOM
    signs = _signs(seeds, blocks + 1, size)
    if tail:
        x[:, -size:] = _rotate(x[:, -size:], signs[:, blocks])
    y = _rotate(x[:, : d - tail].reshape(rows, blocks, size), signs[:, :blocks])
    codes, scales = _quantize(y, bits)
    codes = codes.reshape(rows, d - tail)
    if tail:
        tail_codes, tail_scale = _quantize(x[:, -tail:], bits)
        codes = np.concatenate((codes, tail_codes), axis=1)
        scales = np.concatenate((scales, tail_scale[:, None]), axis=1)
    payload[:, :4] = seeds.astype("<u4").view(np.uint8).reshape(rows, 4)
    payload[:, 4 : header_bytes(d)] = scales.astype("<f4").view(np.uint8)
    payload[:, header_bytes(d) :] = pack(codes, bits)
    return None


def eden_decode(payload: Array, u: Array | None, out: Array | None, bits: int, step: float) -> bool:
    """Decode rows q. Without `u`, set out = q. Otherwise set out = u + q unless `out` is None, and u ← u + step · q.

    Returns:
        Whether all scales are valid. If they are not, the contents of `u` and `out` are unspecified.
    """
    like = out if u is None else u
    if like is None:
        raise ValueError("give u or out")
    d = like.shape[1]
    seeds = payload[:, :4].copy().view("<u4")[:, 0]
    scales = payload[:, 4 : header_bytes(d)].copy().view("<f4")
    if not ((scales >= 0) & (scales <= SCALE_LIMIT)).all():
        return False
    codes = unpack(payload[:, header_bytes(d) :], d, bits)
    q = _reconstruct(seeds, scales, codes, bits).astype(like.dtype)
    if out is not None:
        out[...] = q if u is None else u + q
    if u is not None:
        u += like.dtype.type(step) * q
    return True


def _reconstruct(seeds: Array, scales: Array, codes: Array, bits: int) -> Array:
    """Return the rows (4) in float32."""
    xp = kernels.namespace(codes)
    rows, d = codes.shape
    size = block_size(d)
    blocks, tail = divmod(d, size)
    levels = xp.asarray(np.array(LEVELS[bits], np.float32))
    x: Array = np.concatenate((levels, -levels))[codes] * np.take(scales, xp.arange(d) // size, axis=1)
    signs = _signs(seeds, blocks + 1, size)
    whole_blocks = _rotate_back(x[:, : d - tail].reshape(rows, blocks, size), signs[:, :blocks])
    x[:, : d - tail] = whole_blocks.reshape(rows, d - tail)
    if tail:
        x[:, -size:] = _rotate_back(x[:, -size:], signs[:, blocks])
    limit = np.finfo(np.float32).max / HEADROOM
    x = np.clip(x, -limit, limit)
    return x * HEADROOM


def _signs(seeds: Array, blocks: int, size: int) -> Array:
    """Return the diagonals of D₁ and D₂, shape (rows, blocks, 2, size).

    A diagonal takes eight words, which are a counter hashed by MurmurHash3's finalizer. Entry e is negative if bit
    31 − e // 8 of word e % 8 is set.
    """
    xp = kernels.namespace(seeds)
    words = seeds[:, None] + xp.arange(16 * blocks, dtype=np.uint32) * np.uint32(COUNTER_STEP)
    words = (words ^ (words >> np.uint32(16))) * np.uint32(0x85EBCA6B)
    words = (words ^ (words >> np.uint32(13))) * np.uint32(0xC2B2AE35)
    words = words ^ (words >> np.uint32(16))
    shifted = words.reshape(len(seeds), 2 * blocks, 1, 8) << xp.arange(size // 8, dtype=np.uint32)[:, None]
    negative: Array = (shifted >> np.uint32(31)).astype(np.float32)
    return (1 - 2 * negative).reshape(len(seeds), blocks, 2, size)


def _hadamard(x: Array) -> Array:
    """Return the unnormalized Hadamard transform of the last axis, by butterflies at distances 1, 2, 4 and so on."""
    for _ in range(x.shape[-1].bit_length() - 1):
        even = x[..., 0::2]
        odd = x[..., 1::2]
        x = np.concatenate((even + odd, even - odd), axis=-1)
    return x


def _rotate(x: Array, signs: Array) -> Array:
    x = x / np.float32(x.shape[-1])
    x = _hadamard(x * signs[..., 0, :])
    return _hadamard(x * signs[..., 1, :])


def _rotate_back(y: Array, signs: Array) -> Array:
    y = y / np.float32(y.shape[-1])
    for turn in (1, 0):
        y = _hadamard(y) * signs[..., turn, :]
    return y


def _quantize(y: Array, bits: int) -> tuple[Array, Array]:
    """Return the codes (2) and the scales (3) of blocks along the last axis."""
    levels = np.array(LEVELS[bits], np.float32)
    xp = kernels.namespace(y)
    inverse = MEAN_MAGNITUDE * np.float32(y.shape[-1]) / np.maximum(_total(np.abs(y)), SMALLEST_SUM)
    z = np.abs(y) * inverse[..., None]
    index = xp.zeros(y.shape, np.uint8)
    for threshold in (levels[:-1] + levels[1:]) / 2:
        index += z > threshold
    inner = _total(xp.asarray(levels)[index] * z)
    scales = _total(z * z) / np.maximum(inner, SMALLEST_SUM) / inverse
    sign = (y.view(np.int32) < 0).astype(np.uint8) << np.uint8(bits - 1)
    return sign | index, np.minimum(scales, SCALE_LIMIT)


def _total(x: Array) -> Array:
    """Sum over the last axis in float32: each of 32 lanes adds its entries in order, and then the lanes are halved."""
    sums: Array = kernels.namespace(x).zeros((*x.shape[:-1], LANES), np.float32)
    for start in range(0, x.shape[-1], LANES):
        part = x[..., start : start + LANES]
        sums[..., : part.shape[-1]] += part
    while half := sums.shape[-1] // 2:
        sums = sums[..., :half] + sums[..., half:]
    return sums[..., 0]
