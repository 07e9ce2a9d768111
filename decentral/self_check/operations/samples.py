"""What the sample inputs of the operations share.

Samples have a generator of their own, so they change no draw of a run. They hold no subnormal numbers, which CuPy's own
float32 operations treat as zero.
"""

from typing import Any

import numpy as np
from numpy.random import Generator

from decentral.kernels.gpu import TILE, Array
from decentral.random import Key, Purpose

ROWS = 3
SHORT, LONG = 301, TILE + 77
"""Row lengths below and above one tile."""
KEY = Key(0x0123456789ABCDEF, Purpose.TEST, 7, np.array([5, 0, 4_000_000_000]), 3)
PTR, HEAD = np.array([0, 2, 3, 4]), np.array([1, 2, 0, 0])
"""A star of three agents."""


def key_arguments() -> tuple[Any, ...]:
    """Return the first arguments of a function that draws."""
    return *KEY.constants, KEY.ids.copy()


def unwritten(shape: tuple[int, ...], dtype: Any) -> Array:
    """Return an output array filled with a marker, which reveals entries that a kernel does not write."""
    return np.full(shape, 85, dtype)


def no_flags() -> Array:
    return np.zeros(ROWS, np.int32)


def scaled_rows(rng: Generator, real: str, d: int = LONG) -> Array:
    """Rows of different scales. The last has ties and zeros."""
    v = rng.standard_normal((ROWS, d)) * np.array([[1e-6], [3e4], [2]])
    v[-1], v[-1, :32] = np.round(v[-1]), 0
    return v.astype(real)


def matrices(rng: Generator, real: str, count: int) -> list[Array]:
    return [rng.standard_normal((ROWS, SHORT)).astype(real) for _ in range(count)]
