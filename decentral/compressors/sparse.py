"""Sparsifiers that keep a fixed number of entries: rand-k, top-k, and top-k with quantized values.

Values are sent in the dtype of the state, unless they are quantized. Indices ("places") are sent in increasing order,
coded by `places`. Rand-k instead sends a 4-byte seed from which the receiver draws them again, if that is shorter.
"""

from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.compressors.base import (
    Compressor,
    all_finite,
    bits_for,
    contiguous,
    expect,
    refuse_non_finite,
    value_bits,
)
from decentral.compressors.places import Places, places_of
from decentral.compressors.quantize import Quantize
from decentral.errors import ConfigError, NonFiniteError, damaged
from decentral.random import Key, Purpose, sample_batches
from decentral.state import Array

TICKET = 4
"""The bytes of the seed that replaces the indices of rand-k."""
DENSE = 256
"""If d/k is at most this, indices are sorted by marking them among all d positions."""


@dataclass(frozen=True)
class Sparse(Compressor):
    """Base class of sparsifiers that keep a fixed number of entries. Exactly one of its arguments must be given.

    Args:
        k: The number of entries to keep.
        fraction: The fraction of the entries to keep. The number is rounded, and at least one.
    """

    k: int | None = None
    fraction: float | None = None

    def __post_init__(self) -> None:
        if (self.k is None) == (self.fraction is None):
            example = f'{{ name = "{self.name}", fraction = 0.1 }}'
            raise ConfigError(
                f"compressor {self.name} needs exactly one of k (the number of entries to keep) and fraction: e.g. {example}"
            )
        if self.k is not None and self.k < 1:
            raise ConfigError(
                f"algorithm.compressor.k = {self.k}: give an integer from 1 to the number of entries in a message"
            )
        if self.fraction is not None and not 0 < self.fraction <= 1:
            raise ConfigError(f"algorithm.compressor.fraction = {self.fraction}: give a number above 0 and at most 1")

    def kept(self, d: int) -> int:
        """Return the number of entries to keep of a row of length d. Raise ConfigError if k exceeds d."""
        if self.fraction is not None:
            return max(1, round(self.fraction * d))
        assert self.k is not None
        if self.k > d:
            raise ConfigError(
                f"algorithm.compressor.k = {self.k}, but a message has only {d} entries: give at most {d}, or use fraction"
            )
        return self.k

    def places(self, d: int) -> Places:
        """Return the index code for a row of length d."""
        return places_of(d, self.kept(d))

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        device = kernels.device_of(payload)
        if device is None:
            return scatter(*self._read(payload, d, dtype), np.empty((len(payload), d), dtype))
        expect(payload, self.nbytes(d, dtype))
        out: Array = device.namespace.zeros((len(payload), d), dtype)
        self._apply_on(device, contiguous(payload), d, dtype, None, out, 0.0)
        return out

    def advance(self, payload: Array, u: Array, step: float) -> Array:
        """Run `Compressor.advance` on the transmitted entries only, since q is zero elsewhere."""
        if not u.flags.c_contiguous:
            return super().advance(payload, u, step)
        d = u.shape[1]
        estimate = u if step == 1 else u.copy()
        if device := kernels.device_of(payload):
            expect(payload, self.nbytes(d, u.dtype))
            self._apply_on(device, contiguous(payload), d, u.dtype, u, None if step == 1 else estimate, step)
            return estimate
        places, q = self._read(payload, d, u.dtype)
        if step != 1:
            scatter(places, q, estimate, 1.0)
        scatter(places, q, u, step)
        return estimate

    def _apply_on(self, device: Any, payload: Array, d: int, dtype: Any, *targets: Any) -> None:
        """Read a payload and apply its entries on a GPU. `targets` are the arguments u, out and step of `sparse_decode`."""
        raise NotImplementedError

    def _read(self, payload: Array, d: int, dtype: Any) -> tuple[Array, Array]:
        """Decode a payload into increasing indices and their values, both of shape (rows, k)."""
        raise NotImplementedError

    def _place_bits(self, d: int) -> float:
        return self.kept(d) * bits_for(d)


def scatter(places: Array, values: Array, out: Array, step: float | None = None) -> Array:
    """Write `values` (rows, k) to the indices `places` (rows, k) of `out` (rows, d) on the CPU, and return `out`.

    If `step` is None, all other entries are set to zero. Otherwise `step * values` is added to the existing entries.
    """
    if kernels.sparse is not None:
        kernels.sparse.scatter(places, values, out, step)
        return out
    return plain_scatter(places, values, out, step)


def plain_scatter(places: Array, values: Array, out: Array, step: float | None) -> Array:
    """Implement `scatter` with array operations of NumPy or CuPy."""
    if step is not None:
        values = np.take_along_axis(out, places, axis=1) + step * values
    else:
        out[...] = 0
    np.put_along_axis(out, places, values, axis=1)
    return out


def as_bytes(values: Array) -> Array:
    """Return the bytes of each row as uint8."""
    return contiguous(values).view(np.uint8)


def as_values(stream: Array, dtype: Any) -> Array:
    """Invert `as_bytes`. Raise TransportError if a value is NaN or infinite."""
    values = stream.copy().view(dtype)  # a copy is aligned
    if not all_finite(values):
        raise damaged("NaN or infinite entries")
    return values


@dataclass(frozen=True)
class RandK(Sparse):
    """k entries drawn uniformly without replacement, scaled by d/k. Unbiased: ω = d/k − 1.

    The payload of a row is the seed of the draw, or the indices if they are no longer, and then the k scaled values.

    Args:
        contracted: Whether to omit the factor d/k, which makes it biased and contractive with δ = k/d.
    """

    contracted: bool = False
    name: ClassVar[str] = "rand-k"

    @property
    def unbiased(self) -> bool:
        return not self.contracted

    def encode(self, v: Array, key: Key) -> Array:
        device = kernels.device_of(v)
        return self.plain_encode(v, key) if device is None else self._encode_on(device, v, None, key)

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        device = kernels.device_of(x)
        return self.encode(x - u, key) if device is None else self._encode_on(device, x, contiguous(u), key)

    def _encode_on(self, device: Any, v: Array, minus: Array | None, key: Key) -> Array:
        rows, d = v.shape
        code = self.places(d)
        payload: Array = device.empty((rows, self.nbytes(d, v.dtype)), np.uint8)
        device.rand_k_encode(*key.constants, key.ids, contiguous(v), minus, payload, code.k, code.low, self.contracted)
        return payload

    def plain_encode(self, v: Array, key: Key) -> Array:
        """Implement `encode` with array operations of NumPy or CuPy."""
        refuse_non_finite(v)
        d = v.shape[1]
        seed = key.words(1)
        places = self._draw(seed, d)
        head = seed.astype("<u4").view(np.uint8) if self._sends_seed(d) else self.places(d).pack(places)
        values = np.take_along_axis(v, places, axis=1)
        if not self.contracted:
            with np.errstate(over="ignore"):
                values *= v.dtype.type(d / self.kept(d))
            refuse_non_finite(values)
        return np.concatenate((head, as_bytes(values)), axis=1)

    def _read(self, payload: Array, d: int, dtype: Any) -> tuple[Array, Array]:
        expect(payload, self.nbytes(d, dtype))
        cut = self._head_bytes(d)
        head = payload[:, :cut].copy()
        places = self._draw(head.view("<u4"), d) if self._sends_seed(d) else self.places(d).unpack(head)
        return places, as_values(payload[:, cut:], dtype)

    def _apply_on(self, device: Any, payload: Array, d: int, dtype: Any, *targets: Any) -> None:
        code = self.places(d)
        if self._sends_seed(d):
            device.rand_k_decode(payload, code.k, *targets)
        else:
            device.sparse_decode(payload, 0, code.k, code.low, None, *targets)

    def _draw(self, seed: Array, d: int) -> Array:
        """Return the increasing indices (rows, k) that the uint32 seeds (rows, 1) determine."""
        if (xp := kernels.namespace(seed)) is not np:  # Array operations would take several launches for each index.
            drawn: Array = xp.asarray(self._draw(xp.asnumpy(seed), d))
            return drawn
        key = Key(0, Purpose.AGENT_MESSAGE, 0, seed[:, 0].astype(np.int64))
        places = sample_batches(key, np.full(len(seed), d, np.int64), self.kept(d))
        if kernels.sparse is None or d > DENSE * places.shape[1]:
            return np.sort(places, axis=1)
        kernels.sparse.sort_places(places, d)
        return places

    def _sends_seed(self, d: int) -> bool:
        return self.places(d).nbytes > TICKET

    def _head_bytes(self, d: int) -> int:
        return min(TICKET, self.places(d).nbytes)

    def nbytes(self, d: int, dtype: Any) -> int:
        return self._head_bytes(d) + self.kept(d) * np.dtype(dtype).itemsize

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Count the values, plus the indices or a 64-bit seed, whichever is shorter."""
        return value_bits(dtype) * self.kept(d) + min(64.0, self._place_bits(d))

    def omega(self, d: int) -> float | None:
        return None if self.contracted else d / self.kept(d) - 1

    def delta(self, d: int) -> float | None:
        if self.contracted:
            return self.kept(d) / d
        omega = d / self.kept(d) - 1
        return 1 - omega if omega < 1 else None


def largest(v: Array, k: int) -> Array:
    """Return the indices of each row's k largest magnitudes in increasing order. Ties go to the lowest index."""
    d = v.shape[1]
    magnitudes = np.abs(v)
    least = np.partition(magnitudes, d - k, axis=1)[:, d - k, None]
    above, ties = magnitudes > least, magnitudes == least
    room = k - above.sum(axis=1, keepdims=True)
    keep = above | (ties & (np.cumsum(ties, axis=1) <= room))
    return np.nonzero(keep)[1].reshape(len(v), k)


def write_largest(v: Array, minus: Array | None, places: Places, payload: Array, values: Array | None = None) -> None:
    """Write the top-k entries of `v`, or of `v - minus`, into a payload.

    Args:
        places: The index code, which also gives k.
        payload: The output, shape (rows, bytes). The coded indices go to the end of each row.
        values: The output for the values, shape (rows, k). If None, they go into `payload` before the indices.

    Raises:
        NonFiniteError: If a row holds NaN or infinity. The error lists these rows.
    """
    start = payload.shape[1] - places.nbytes
    backend, _ = kernels.sparse_of(v)
    if backend is not None and places.d < 2**32:
        u = None if minus is None else contiguous(minus)
        bad = backend.top_k(contiguous(v), u, payload, start, places.k, places.low, values)
        if bad is not None:
            raise NonFiniteError(bad)
        return
    if minus is not None:
        v = v - minus
    refuse_non_finite(v)
    plain_write_largest(v, places, payload, values)


def plain_write_largest(v: Array, places: Places, payload: Array, values: Array | None) -> None:
    """Implement `write_largest` for finite rows with array operations of NumPy or CuPy."""
    start, kept = payload.shape[1] - places.nbytes, largest(v, places.k)
    payload[:, start:] = places.plain_pack(kept)
    if values is None:
        payload[:, :start] = as_bytes(np.take_along_axis(v, kept, axis=1))
    else:
        values[...] = np.take_along_axis(v, kept, axis=1)


class Largest(Sparse):
    """Base class of sparsifiers that keep the k largest magnitudes. Ties go to the lowest index."""

    def encode(self, v: Array, key: Key) -> Array:
        return self._encode(v, None, key)

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        return self._encode(x, u, key)

    def _encode(self, v: Array, minus: Array | None, key: Key) -> Array:
        """Return the payload of `v`, or of `v - minus`."""
        raise NotImplementedError

    def omega(self, d: int) -> None:
        return None


@dataclass(frozen=True)
class TopK(Largest):
    """The k entries of largest magnitude. Biased: δ = k/d.

    Ties go to the lowest index. The payload of a row is the k values, then their indices.
    """

    name: ClassVar[str] = "top-k"

    def _encode(self, v: Array, minus: Array | None, key: Key) -> Array:
        d = v.shape[1]
        _, empty = kernels.of(v)
        payload: Array = empty((len(v), self.nbytes(d, v.dtype)), np.uint8)
        write_largest(v, minus, self.places(d), payload)
        return payload

    def _read(self, payload: Array, d: int, dtype: Any) -> tuple[Array, Array]:
        expect(payload, self.nbytes(d, dtype))
        cut = self.kept(d) * np.dtype(dtype).itemsize
        return self.places(d).unpack(payload[:, cut:]), as_values(payload[:, :cut], dtype)

    def _apply_on(self, device: Any, payload: Array, d: int, dtype: Any, *targets: Any) -> None:
        code = self.places(d)
        device.sparse_decode(payload, payload.shape[1] - code.nbytes, code.k, code.low, None, *targets)

    def nbytes(self, d: int, dtype: Any) -> int:
        return self.kept(d) * np.dtype(dtype).itemsize + self.places(d).nbytes

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Count the values, and ceil(log2 d) bits per index. The indices that are sent may be shorter."""
        return value_bits(dtype) * self.kept(d) + self._place_bits(d)

    def delta(self, d: int) -> float:
        return self.kept(d) / d


@dataclass(frozen=True)
class TopKQuantize(Largest):
    """Top-k with quantized values. Biased: δ is k/d times the δ of the quantizer.

    The payload of a row is the quantizer's payload for the k values, then their indices.

    Args:
        quantize: The quantizer of the kept values.
    """

    quantize: Quantize = field(default_factory=Quantize)
    name: ClassVar[str] = "top-k-quantize"

    def _encode(self, v: Array, minus: Array | None, key: Key) -> Array:
        d = v.shape[1]
        _, empty = kernels.of(v)
        payload: Array = empty((len(v), self.nbytes(d, v.dtype)), np.uint8)
        values: Array = empty((len(v), self.kept(d)), v.dtype)
        write_largest(v, minus, self.places(d), payload, values)
        payload[:, : self.quantize.nbytes(self.kept(d), v.dtype)] = self.quantize.encode(values, key)
        return payload

    def _read(self, payload: Array, d: int, dtype: Any) -> tuple[Array, Array]:
        expect(payload, self.nbytes(d, dtype))
        k = self.kept(d)
        cut = self.quantize.nbytes(k, dtype)
        return self.places(d).unpack(payload[:, cut:]), self.quantize.decode(payload[:, :cut], k, dtype)

    def _apply_on(self, device: Any, payload: Array, d: int, dtype: Any, *targets: Any) -> None:
        code = self.places(d)
        cut = payload.shape[1] - code.nbytes
        values = self.quantize.decode(payload[:, :cut], code.k, dtype)
        device.sparse_decode(payload, cut, code.k, code.low, values, *targets)

    def nbytes(self, d: int, dtype: Any) -> int:
        return self.quantize.nbytes(self.kept(d), dtype) + self.places(d).nbytes

    def ideal_bits(self, d: int, dtype: Any) -> float:
        return self.quantize.ideal_bits(self.kept(d), dtype) + self._place_bits(d)

    def delta(self, d: int) -> float | None:
        quantizer_delta = self.quantize.delta(self.kept(d))
        return None if quantizer_delta is None else quantizer_delta * self.kept(d) / d
