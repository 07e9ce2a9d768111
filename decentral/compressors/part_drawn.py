"""Sparsifiers that select entries partly by magnitude and partly at random: comp-(k, k') and mix-(k, k')."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral import kernels
from decentral.compressors.base import refuse_non_finite
from decentral.compressors.sparse import TopK, as_bytes, largest
from decentral.errors import ConfigError
from decentral.random import Key, sample_batches
from decentral.state import Array


@dataclass(frozen=True)
class PartDrawn(TopK):
    """Base class of sparsifiers that select their own entries and use the wire format of top-k."""

    share: float = 0.5

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.share <= 1:
            raise ConfigError(f"algorithm.compressor.share = {self.share}: give a number from 0 to 1")

    def _encode(self, v: Array, minus: Array | None, key: Key) -> Array:
        if kernels.device_of(v) is not None:
            raise ConfigError(f'{self.name} works on the CPU only: set device = "cpu", or use top-k')
        v = v if minus is None else v - minus
        refuse_non_finite(v)
        places = self.chosen(v, key)
        with np.errstate(over="ignore"):
            values = np.take_along_axis(v, places, axis=1) * v.dtype.type(self.factor(v.shape[1]))
        refuse_non_finite(values)
        return np.concatenate((as_bytes(values), self.places(v.shape[1]).pack(places)), axis=1)

    def chosen(self, v: Array, key: Key) -> Array:
        """Return the selected indices of each row in increasing order, shape (rows, k)."""
        raise NotImplementedError

    def factor(self, d: int) -> float:
        return 1.0


@dataclass(frozen=True)
class CompK(PartDrawn):
    """k entries drawn at random from the k' largest, scaled by k'/k. Biased: η² = 1 − k'/d, ω = k'/k − 1.

    This is comp-(k, k') of Condat, Yi, Richtárik. EF-BV. NeurIPS 2022. Public code omits the factor k'/k, which the
    paper's constants need. `Compressor.spread` defines η and ω.

    Args:
        share: The fraction k'/d, from 0 to 1. k' is at least k.
        contracted: Whether to omit the factor k'/k, which gives δ = k/d.
    """

    contracted: bool = False
    name: ClassVar[str] = "comp-k"

    def among(self, d: int) -> int:
        """Return k', the number of largest entries from which k are drawn."""
        return max(self.kept(d), round(self.share * d))

    def chosen(self, v: Array, key: Key) -> Array:
        top = largest(v, self.among(v.shape[1]))
        drawn = sample_batches(key, np.full(len(v), top.shape[1], np.int64), self.kept(v.shape[1]))
        return np.take_along_axis(top, np.sort(drawn, axis=1), axis=1)

    def factor(self, d: int) -> float:
        return 1.0 if self.contracted else self.among(d) / self.kept(d)

    def delta(self, d: int) -> float | None:  # type: ignore[override]
        k, among = self.kept(d), self.among(d)
        delta = k / d if self.contracted else among / d - (among / k - 1)
        return delta if delta > 0 else None

    def spread(self, d: int) -> tuple[float, float] | None:
        k, among = self.kept(d), self.among(d)
        return None if self.contracted else ((1 - among / d) ** 0.5, among / k - 1)


@dataclass(frozen=True)
class MixK(PartDrawn):
    """The largest entries plus a random sample of the others, k in total. Biased: δ = k/d.

    This is mix-(k, k') of Condat, Yi, Richtárik. EF-BV. NeurIPS 2022.

    Args:
        share: The fraction of the k entries that are selected by magnitude, from 0 to 1.
    """

    name: ClassVar[str] = "mix-k"

    def chosen(self, v: Array, key: Key) -> Array:
        d, k = v.shape[1], self.kept(v.shape[1])
        top, rows = round(self.share * k), np.arange(len(v))[:, None]
        taken = np.zeros(v.shape, bool)
        if top:
            taken[rows, largest(v, top)] = True
        if k > top:
            others = np.argsort(taken, axis=1, kind="stable")[:, : d - top]
            drawn = sample_batches(key, np.full(len(v), d - top, np.int64), k - top)
            taken[rows, np.take_along_axis(others, drawn, axis=1)] = True
        return np.nonzero(taken)[1].reshape(len(v), k)

    def spread(self, d: int) -> tuple[float, float]:
        """Return (η, ω). Both bounds are attained by a vector whose entries have equal magnitudes."""
        k = self.kept(d)
        top = round(self.share * k)
        return (d - k) / max((d - top) * d, 1) ** 0.5, (k - top) * (d - k) / max((d - top) * d, 1)
