"""A user-defined compressor, problem and estimator, named in a configuration as "own_parts.py:Short", for example."""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from decentral.compressors.base import Compressor, damaged, expect, refuse_non_finite, whole
from decentral.estimators import SGD
from decentral.problems.linear_models import LinearModel
from decentral.random import Key
from decentral.state import Array


@dataclass(frozen=True)
class Short(Compressor):
    """The leading bytes of float32: two of them have 7 binary digits, three have 15."""

    size: int = 2
    name: ClassVar[str] = "short"

    def __post_init__(self) -> None:
        whole("size", self.size, 2, 4)

    def encode(self, v: Array, key: Key) -> Array:
        with np.errstate(over="ignore"):
            v = v.astype("<f4", order="C")
        refuse_non_finite(v)  # including values that overflow float32
        each = v.view(np.uint8).reshape(*v.shape, 4)
        return each[:, :, 4 - self.size :].copy().reshape(len(v), self.size * v.shape[1])

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        expect(payload, self.nbytes(d, dtype))
        each = np.zeros((len(payload), d, 4), np.uint8)
        each[:, :, 4 - self.size :] = payload.reshape(len(payload), d, self.size)
        v = each.view("<f4")[:, :, 0]
        if not np.isfinite(v).all():
            raise damaged("NaN or infinite entries")
        return v.astype(dtype)

    def nbytes(self, d: int, dtype: Any) -> int:
        return self.size * d

    def ideal_bits(self, d: int, dtype: Any) -> float:
        return 8.0 * self.size * d

    def omega(self, d: int) -> float | None:
        return None  # it rounds towards zero

    def delta(self, d: int) -> float | None:
        return 1 - 4.0 ** (9 - 8 * self.size)


@dataclass(eq=False)
class Huber(LinearModel):
    """Regression that does not mind outliers: (t − b)²/2 up to a distance of `width`, and linear beyond."""

    width: float = 1.0
    name: ClassVar[str] = "huber"
    label: ClassVar[str] = "Huber regression"

    def loss(self, t: Array, b: Array) -> Array:
        far = np.abs(t - b)
        return np.where(far <= self.width, 0.5 * far**2, self.width * (far - 0.5 * self.width))

    def derivative(self, t: Array, b: Array) -> Array:
        return np.clip(t - b, -self.width, self.width)

    def curvature(self, t: Array, b: Array) -> Array:
        return (np.abs(t - b) <= self.width).astype(t.dtype)


@dataclass(frozen=True)
class Clipped(SGD):
    """A batch whose gradient is no longer than `longest`."""

    longest: float = 1.0
    name: ClassVar[str] = "clipped"

    def estimate(self, problem: Any, memory: None, x: Array, t: int, key: Key) -> tuple[Array, Any]:
        g, evaluations = super().estimate(problem, memory, x, t, key)
        return g / np.maximum(np.linalg.norm(g, axis=1, keepdims=True) / self.longest, 1), evaluations
