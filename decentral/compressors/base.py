"""The base class of compressors, and shared helpers for bit streams and float32 scales."""

from typing import Any, ClassVar, Protocol

import numpy as np

from decentral import kernels
from decentral.errors import ConfigError, NonFiniteError, damaged
from decentral.random import LANES, Key
from decentral.state import Array

TILE = LANES * LANES
SMALLEST_SCALE, LARGEST_SCALE = np.float32(2.0**-110), np.float32(2.0**126)


Blocks = tuple[tuple[int, Array], ...]
"""Received rows in order, as pairs of the index of a block's first row and the block's payload."""
Sums = tuple[Array, Array, Array | None]
"""The arcs of the local agents, as (ptr, head, weights).

Arcs `ptr[i] : ptr[i + 1]` leave agent i, and `head` holds the received row that each points to. Weights of None mean 1.
"""
PIECE = 1 << 17
"""The columns of a long row that a thread decodes at once, if its compressor has `advance_in_pieces`."""


class Compressor(Protocol):
    """Base class of compression operators C(v) = decode(encode(v)), applied to each row of an array.

    A subclass is a frozen dataclass whose fields are its configuration keys. It sets the class attribute `name` and
    implements `encode`, `decode`, `nbytes`, `ideal_bits`, `omega` and `delta`. A compressor may be

    - unbiased with variance ω: E C(v) = v and E‖C(v) − v‖² ≤ ω‖v‖², or
    - contractive with 0 < δ ≤ 1: E‖C(v) − v‖² ≤ (1 − δ)‖v‖².

    Sender and receiver must decode identical values. Unless `relative` is False, C(0) = 0, and C(c v) = c C(v) holds
    bitwise for the same random numbers (`key`) if c is a power of two. This applies to magnitudes from 2^-110 to 2^126;
    smaller entries have an absolute error of about 2^-110.
    """

    name: ClassVar[str]
    relative: ClassVar[bool] = True
    """Whether the error scales with v. If False, as for `absolute`, C(0) = 0 and C(c v) = c C(v) need not hold."""
    varying: ClassVar[bool] = False
    """Whether rows vary in length (see `sizes`). Only `Neighborhood.mean` supports such messages."""

    def encode(self, v: Array, key: Key) -> Array:
        """Encode each row of an array as bytes.

        Args:
            v: The vectors to compress, shape (rows, d).
            key: The source of all random numbers that the compressor draws.

        Returns:
            The payload, a new uint8 array of shape (rows, nbytes).

        Raises:
            NonFiniteError: If a row holds NaN or infinity, or its scale would exceed 2^126. The error lists these rows.
        """
        ...

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        """Reconstruct the compressed vectors C(v) from a payload.

        Args:
            payload: The result of `encode`, shape (rows, nbytes).
            d: The length of the original vectors.
            dtype: Their floating-point type.

        Returns:
            A finite array of shape (rows, d).

        Raises:
            TransportError: If the payload has the wrong size, or scales, indices or values that no encoder produces.
                `absolute` also rejects codes outside its grid; the other quantizers clip them to the last level.
        """
        ...

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        """Return ``encode(x - u, key)``. A subclass may override this with an equivalent fused kernel."""
        return self.encode(x - u, key)

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        """Apply error feedback: with q = decode(payload), return û = u + q and update u ← u + step · q in place.

        If `step` is 1, the result is `u` itself. A subclass may override this with an equivalent fused kernel.
        """
        q = self.decode(payload, u.shape[1], u.dtype)
        estimate = u if step == 1 else u + q
        u += q if step == 1 else step * q
        return estimate

    def mix(self, blocks: Blocks, d: int, dtype: Any, u: Array | None, step: float, sums: Sums) -> Array | None:
        """Optional fused kernel: return Σ_j w_ij (û_i − û_j) of shape (n, d), and update `u` as `advance` does.

        Here û = u + q, or q if `u` is None. Returns None and changes nothing if there is no such kernel.

        Raises:
            TransportError: As for `decode`. `u` may then be partly updated.
        """
        return None

    def nbytes(self, d: int, dtype: Any) -> int:
        """Return the number of bytes in the payload of one row."""
        ...

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Return the bits of one compressed vector as papers count them: codes, indices and scales, without header or padding.

        A value that is sent unchanged has the bits of `dtype`, with or without a sparsifier. A scale has 32 bits.

        Args:
            d: The length of the vector before compression.
            dtype: Its floating-point type.
        """
        ...

    def sizes(self, payload: Array, d: int, dtype: Any) -> tuple[Any, Any]:
        """Return the wire bytes and ideal bits per row: scalars, or arrays (rows,) for zero-padded variable lengths."""
        return payload.shape[1], self.ideal_bits(d, dtype)

    def prices(self, d: int) -> Array | None:
        """Return the cost of sending each entry, shape (d,), or None if no costs are defined."""
        return None

    def omega(self, d: int) -> float | None:
        """Return the variance constant ω of an unbiased compressor C, for which E‖C(v) − v‖² ≤ ω‖v‖².

        Args:
            d: The length of the vectors v.

        Returns:
            The constant, or None if the compressor is biased.
        """
        ...

    def typical_omega(self, d: int) -> float | None:
        """Return the relative variance on typical vectors of length d, from which "auto" starts. The default is `omega`."""
        return self.omega(d)

    def delta(self, d: int) -> float | None:
        """Return the contraction constant δ of the compressor C, for which E‖C(v) − v‖² ≤ (1 − δ)‖v‖².

        Args:
            d: The length of the vectors v.

        Returns:
            The constant, with 0 < δ ≤ 1, or None if none is known.
        """
        ...

    def spread(self, d: int) -> tuple[float, float] | None:
        """Return (η, ω) with ‖E C(v) − v‖ ≤ η‖v‖ and E‖C(v) − E C(v)‖² ≤ ω‖v‖², or None if they are unknown."""
        return None

    def saturated(self, v: Array) -> Any:
        """Return how many entries of `v` lie outside the range of the compressor and are clipped.

        On a GPU the result is a zero-dimensional array, which avoids a synchronization.
        """
        return 0

    @property
    def unbiased(self) -> bool:
        """Whether E C(v) = v."""
        return self.omega(1) is not None


def bits_for(count: int) -> int:
    """Return ceil(log2 count), the number of bits that an index below `count` needs."""
    return (count - 1).bit_length()


def value_bits(dtype: Any) -> int:
    """Return the bits of a value that is sent unchanged."""
    return 8 * np.dtype(dtype).itemsize


def stream_bytes(count: int, width: int) -> int:
    """Return the number of bytes that `count` codes of `width` bits occupy."""
    return -(-count * width // 8)


def contiguous(a: Array) -> Array:
    """Return a NumPy or CuPy array itself if it is C-contiguous, and otherwise a copy that is."""
    return a if a.flags.c_contiguous else a.copy()


def pack(codes: Array, width: int) -> Array:
    """Pack each row of `width`-bit codes into a little-endian bit stream, and return uint8 of shape (rows, bytes)."""
    xp = kernels.namespace(codes)
    if width * codes.shape[1] == 0:
        return xp.empty((len(codes), 0), np.uint8)  # type: ignore[no-any-return]
    bits = codes[:, :, None] >> xp.arange(width, dtype=codes.dtype) & codes.dtype.type(1)
    return pack_bits(bits.astype(np.uint8).reshape(len(codes), codes.shape[1] * width))


def unpack(stream: Array, count: int, width: int) -> Array:
    """Invert `pack`, and return int64 codes of shape (rows, count)."""
    if width * count == 0:
        return kernels.namespace(stream).zeros((len(stream), count), np.int64)  # type: ignore[no-any-return]
    bits = unpack_bits(stream, count * width).reshape(len(stream), count, width)
    powers = 1 << kernels.namespace(stream).arange(width, dtype=np.int64)
    return bits @ powers if isinstance(bits, np.ndarray) else (bits * powers).sum(axis=2)  # type: ignore[no-any-return]


def pack_bits(bits: Array) -> Array:
    """Pack each row of bits into bytes, lowest bit first."""
    if (xp := kernels.namespace(bits)) is np:
        return np.packbits(bits, axis=1, bitorder="little")
    rows, count = bits.shape
    padded = xp.zeros((rows, 8 * stream_bytes(count, 1)), np.uint8)  # CuPy packs only flat arrays, below 2^31 bits
    padded[:, :count] = bits
    return xp.packbits(padded, bitorder="little").reshape(rows, stream_bytes(count, 1))  # type: ignore[no-any-return]


def unpack_bits(stream: Array, count: int) -> Array:
    """Invert `pack_bits`, and return the first `count` bits of each row as uint8."""
    if (xp := kernels.namespace(stream)) is np:
        return np.unpackbits(stream, axis=1, count=count, bitorder="little")
    bits: Array = xp.unpackbits(stream.copy(), bitorder="little")
    return bits.reshape(len(stream), 8 * stream.shape[1])[:, :count]


def refuse_non_finite(v: Array) -> None:
    """Check that the input of a compressor's `encode` is finite.

    On a GPU the error is raised later, when results are next copied to the CPU, which avoids a synchronization.

    Args:
        v: The vectors to compress, shape (rows, d).

    Raises:
        NonFiniteError: If a row holds NaN or infinity. The error lists these rows.
    """
    if not all_finite(v, to_send=True):
        raise NonFiniteError(np.flatnonzero(~np.isfinite(v).all(axis=1)))


def copy_finite(v: Array, out: Array, to_send: bool = False) -> bool:
    """Copy the rows `v`, or their bytes, into `out`, and return `all_finite(out, to_send)`."""
    if kernels.c is not None and isinstance(v, np.ndarray) and v.flags.c_contiguous and out.flags.c_contiguous:
        return bool(kernels.c.copy_finite(v, out))
    out.view(v.dtype)[...] = v
    return all_finite(out, to_send)


def all_finite(v: Array, to_send: bool = False) -> bool:
    """Return whether `v` (rows, d) is free of NaN and infinity.

    On a GPU this always returns True, and the next `Device.fetch` raises the error: NonFiniteError if `to_send` is
    set, and TransportError otherwise.
    """
    if kernels.device is not None and not isinstance(v, np.ndarray):
        return bool(kernels.device.all_finite(v, to_send))
    if kernels.c is not None:
        return bool(kernels.c.all_finite(np.ascontiguousarray(v)))
    # As in the kernels: the receiver reads the bytes as native floats.
    if v.dtype not in (np.float32, np.float64):
        raise ValueError(f"cannot compress an array of type {v.dtype.str}: give float32 or float64")
    return bool(np.isfinite(v).all())


def mixed(blocks: Blocks, d: int, dtype: Any, u: Array | None, step: float, sums: Sums, *grid: float) -> Array | None:
    """Implement `Compressor.mix`. `grid` is (top, width, block, gain) for quantized rows, and empty for plain ones."""
    backend, empty = kernels.of(blocks[0][1])
    if backend is None or not d or not (u is None or u.flags.c_contiguous):
        return None
    last, payload = blocks[-1]
    rows = last + len(payload)
    out = empty((len(sums[0]) - 1, d), dtype)
    done = backend.mix(blocks, rows, u, *sums, out, *(grid or (0, 0, 0, 1.0)), step)
    if done is False:
        raise damaged("NaN or infinite entries, or a scale out of range")
    return out if done else None


def scales_above(m: Array) -> Array:
    """Round the float64 magnitudes `m` up to float32 scales. Zero stays zero, and all others are at least 2^-110.

    Raises:
        NonFiniteError: If a magnitude is NaN or above 2^126. The error lists the indices along the first axis.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        s = m.astype(np.float32)
        s = np.where(s < m, np.nextafter(s, np.float32(np.inf)), s)
    bad = ~(s <= LARGEST_SCALE)
    if bad.any():
        raise NonFiniteError(np.flatnonzero(bad.reshape(len(m), -1).any(axis=1)).tolist())
    return np.where(m > 0, np.maximum(s, SMALLEST_SCALE), s)


def read_scales(payload: Array, count: int) -> Array:
    """Return the `count` float32 scales that start each row. Raise TransportError if one is out of range."""
    scales = payload[:, : 4 * count].copy().view("<f4").astype(np.float32)  # a copy is aligned
    if not ((scales == 0) | ((scales >= SMALLEST_SCALE) & (scales <= LARGEST_SCALE))).all():
        raise damaged("a scale is out of range")
    return scales


def tree_sum(x: Array) -> Array:
    """Sum over the last axis in float64, in an order that is the same on a CPU and a GPU.

    The entries form tiles of 32 rows and 32 lanes. Each lane adds its rows in order. Then the upper half of the lanes
    is added to the lower half until one is left, and finally the tiles are added pairwise.
    """
    tiles, rows = -(-x.shape[-1] // TILE), min(LANES, -(-x.shape[-1] // LANES))
    padded: Array = kernels.namespace(x).zeros((*x.shape[:-1], tiles * rows * LANES), np.float64)
    padded[..., : x.shape[-1]] = x
    padded = padded.reshape(*x.shape[:-1], tiles, rows, LANES)
    sums = padded[..., 0, :]
    for row in range(1, rows):
        sums = sums + padded[..., row, :]
    while (lanes := sums.shape[-1]) > 1:
        sums = sums[..., : lanes // 2] + sums[..., lanes // 2 :]
    sums = sums[..., 0]
    while (tiles := sums.shape[-1]) > 1:
        odd = sums[..., tiles - tiles % 2 :]
        sums = np.concatenate((sums[..., 0 : tiles - 1 : 2] + sums[..., 1::2], odd), axis=-1)
    return sums[..., 0]


def expect(payload: Array, nbytes: int) -> None:
    """Check the size of the payload that a compressor's `decode` has received.

    Args:
        payload: The encoded rows.
        nbytes: The number of bytes that each row must have.

    Raises:
        TransportError: If the shape of `payload` is not (rows, nbytes).
    """
    if payload.ndim != 2 or payload.shape[1] != nbytes:
        raise damaged(f"a row has {payload.shape[-1]} bytes instead of {nbytes}")


def whole(name: str, value: int | None, low: int, high: int, word: str = "") -> None:
    """Check that an integer parameter of a compressor is within its range.

    Args:
        name: The configuration key of the parameter, for the error message.
        value: Its value. None is always accepted.
        low: The smallest allowed value.
        high: The largest allowed value.
        word: Text to append to the error message, such as ", or use quantize".

    Raises:
        ConfigError: If `value` is below `low` or above `high`.
    """
    if value is not None and not low <= value <= high:
        raise ConfigError(f"algorithm.compressor.{name} = {value}: give an integer from {low} to {high}{word}")


def one_of(field: str, value: str, allowed: tuple[str, ...]) -> None:
    """Raise ConfigError unless the value of the parameter `field` is one of `allowed`."""
    if value not in allowed:
        raise ConfigError(f'algorithm.compressor.{field} = "{value}": give one of {", ".join(allowed)}')
