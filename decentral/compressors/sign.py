"""Sign compressors, which send one bit per entry and one float32 scale per row.

The payload of a row is the scale, then ceil(d/8) bytes of signs, lowest bit first. Zero counts as positive, but a row
of zeros has scale 0 and decodes to zeros.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.compressors.base import (
    Compressor,
    contiguous,
    expect,
    pack_bits,
    read_scales,
    scales_above,
    stream_bytes,
    tree_sum,
    unpack_bits,
)
from decentral.errors import NonFiniteError, damaged
from decentral.random import Key
from decentral.state import Array


class Sign(Compressor):
    """Base class of compressors of the form scale(v) · sign(v)."""

    mean: ClassVar[bool]
    """Whether the scale is the mean magnitude. Otherwise it is half the largest."""

    def magnitudes(self, v: Array) -> Array:
        """Return the scale of each row in float64, shape (rows,)."""
        raise NotImplementedError

    def encode(self, v: Array, key: Key) -> Array:
        return self._encode(v, None)

    def encode_difference(self, x: Array, u: Array, key: Key) -> Array:
        return self._encode(x, u)

    def _encode(self, v: Array, minus: Array | None) -> Array:
        """Return the payload of `v`, or of `v - minus`."""
        backend, empty = kernels.sparse_of(v)
        if backend is not None:
            payload: Array = empty((len(v), self.nbytes(v.shape[1], v.dtype)), np.uint8)
            u = None if minus is None else contiguous(minus)
            if (bad := backend.sign_encode(contiguous(v), u, payload, self.mean)) is not None:
                raise NonFiniteError(bad)
            return payload
        return self.plain_encode(v, minus)

    def plain_encode(self, v: Array, minus: Array | None) -> Array:
        """Encode `v`, or `v - minus`, with array operations of NumPy or CuPy."""
        if minus is not None:
            v = v - minus
        scales = scales_above(self.magnitudes(v))[:, None].astype("<f4").view(np.uint8)
        return np.concatenate((scales, pack_bits(v >= 0)), axis=1)

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        expect(payload, self.nbytes(d, dtype))
        backend, empty = kernels.sparse_of(payload)
        if backend is not None:
            out: Array = empty((len(payload), d), dtype)
            if not backend.sign_decode(contiguous(payload), out):
                raise damaged("a scale is out of range")
            return out
        return self.plain_decode(payload, d, dtype)

    def plain_decode(self, payload: Array, d: int, dtype: Any) -> Array:
        """Implement `decode` with array operations of NumPy or CuPy."""
        scales = read_scales(payload, 1).astype(dtype)
        positive = unpack_bits(payload[:, 4:], d)
        return np.where(positive, scales, -scales)

    def nbytes(self, d: int, dtype: Any) -> int:
        return 4 + stream_bytes(d, 1)

    def ideal_bits(self, d: int, dtype: Any) -> float:
        return 32 + d

    def omega(self, d: int) -> None:
        return None

    def delta(self, d: int) -> float | None:
        return None


@dataclass(frozen=True)
class NormSign(Sign):
    """One sign bit per entry, scaled by half the largest magnitude. Biased, and contractive only after rescaling.

    C(v) = (‖v‖_∞/2) sign(v), whose squared error can be d/4 times ‖v‖². With r = d/2, ‖C(v)/r − v‖² ≤ ‖v‖² − ‖v‖_∞²/d.
    The methods that use this compressor have a gain for that rescaling.

    Yi, Zhang, Yang, Chai, Johansson. Communication compression for decentralized nonconvex optimization. 2022.
    """

    name: ClassVar[str] = "norm-sign"
    mean: ClassVar[bool] = False

    def magnitudes(self, v: Array) -> Array:
        return np.abs(v).max(axis=1).astype(np.float64) / 2


@dataclass(frozen=True)
class ScaledSign(Sign):
    """One sign bit per entry, scaled by the mean magnitude. Biased: δ = 1/d at worst, 2/π for long Gaussian vectors.

    C(v) = (‖v‖₁/d) sign(v), ‖C(v) − v‖² = ‖v‖² − ‖v‖₁²/d.

    Karimireddy, Rebjock, Stich, Jaggi. Error feedback fixes SignSGD. ICML 2019, section 3.
    """

    name: ClassVar[str] = "scaled-sign"
    mean: ClassVar[bool] = True

    def magnitudes(self, v: Array) -> Array:
        with np.errstate(over="ignore"):
            return tree_sum(np.abs(v)) / v.shape[1]

    def delta(self, d: int) -> float:
        return 1 / d
