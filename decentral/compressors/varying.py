"""Sparsifiers that keep a varying number of entries: those above a threshold, or those that fit a budget.

The payload of a row is the number k of entries (4 bytes), their values, their indices as coded by `places`, and zero
padding up to `nbytes`. The padding is neither sent nor counted, and entries that are zero are never kept. Gossip needs
rows of a fixed length, so only federated methods can use these compressors (see `Neighborhood.mean`). They run only on
the CPU.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar

import numpy as np

from decentral.compressors.base import Compressor, bits_for, expect, refuse_non_finite, value_bits, whole
from decentral.compressors.places import places_of
from decentral.errors import ConfigError, damaged
from decentral.random import Key
from decentral.state import Array

COUNT = 4
"""The bytes that hold k."""


@dataclass(frozen=True)
class Varying(Compressor):
    """Base class of sparsifiers that send the entries that `keeps` selects."""

    varying: ClassVar[bool] = True

    def keeps(self, v: Array) -> Array:
        """Return a mask of the entries of `v` to send, shape (rows, d)."""
        raise NotImplementedError

    def most(self, d: int) -> int:
        """Return the largest number of entries that can be sent of a row of length d."""
        return d

    def encode(self, v: Array, key: Key) -> Array:
        refuse_non_finite(v)
        d, size = v.shape[1], v.itemsize
        payload = np.zeros((len(v), self.nbytes(d, v.dtype)), np.uint8)
        kept = self.keeps(v) & (v != 0)
        counts = np.count_nonzero(kept, axis=1)
        payload[:, :COUNT] = counts.astype("<u4")[:, None].view(np.uint8)
        for k, rows in _rows_by_count(counts):
            part: Any = slice(rows[0], rows[0] + 1) if len(rows) == 1 else rows  # A slice avoids a copy.
            places = np.flatnonzero(kept[part]).reshape(-1, k) % d
            payload[rows, COUNT : COUNT + k * size] = np.take_along_axis(v[part], places, axis=1).view(np.uint8)
            payload[rows, COUNT + k * size : row_bytes(d, k, size)] = places_of(d, k).pack(places)
        return payload

    def decode(self, payload: Array, d: int, dtype: Any) -> Array:
        expect(payload, self.nbytes(d, dtype))
        v, size = np.zeros((len(payload), d), dtype), np.dtype(dtype).itemsize
        for k, rows in _rows_by_count(np.array(self._counts(payload, d), np.int64)):
            places = places_of(d, k).unpack(
                np.ascontiguousarray(payload[rows, COUNT + k * size : row_bytes(d, k, size)])
            )
            v[rows[:, None], places] = np.ascontiguousarray(payload[rows, COUNT : COUNT + k * size]).view(dtype)
        if not np.isfinite(v).all():
            raise damaged("NaN or infinite entries")
        return v

    def sizes(self, payload: Array, d: int, dtype: Any) -> tuple[Array, Array]:
        counts, size = self._counts(payload, d), np.dtype(dtype).itemsize
        wire_bytes = np.array([row_bytes(d, k, size) for k in counts], np.int64)
        return wire_bytes, np.array([ideal_bits(d, k, dtype) for k in counts], np.float64)

    def _counts(self, payload: Array, d: int) -> list[int]:
        """Return the k of each row, clipped to the largest possible one."""
        counts: list[int] = np.minimum(payload[:, :COUNT].copy().view("<u4")[:, 0], self.most(d)).tolist()
        return counts

    def nbytes(self, d: int, dtype: Any) -> int:
        """Return the bytes of the longest possible row."""
        return row_bytes(d, self.most(d), np.dtype(dtype).itemsize)

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Return the ideal bits of the longest possible row."""
        return ideal_bits(d, self.most(d), dtype)

    def omega(self, d: int) -> None:
        return None


def _rows_by_count(counts: Array) -> Iterator[tuple[int, Array]]:
    """Yield each distinct positive count, with the indices of the rows that have it."""
    for k in np.unique(counts[counts > 0]).tolist():
        yield k, np.flatnonzero(counts == k)


@lru_cache(maxsize=4096)
def row_bytes(d: int, k: int, itemsize: int) -> int:
    """Return the bytes of a row that keeps k of d entries, without padding."""
    return COUNT + k * itemsize + (places_of(d, k).nbytes if k else 0)


def ideal_bits(d: int, k: int, dtype: Any) -> float:
    """Count the bits of k of d entries as papers do: the values, and ceil(log2 d) per index."""
    return float(k * (value_bits(dtype) + bits_for(d)))


@dataclass(frozen=True)
class HardThreshold(Varying):
    """The entries whose magnitude is at least `threshold`. Biased, with an error per entry below the threshold.

    It is meant for error feedback, as in `ef`. For a given sequence of vectors, no sparsifier that sends the same total
    number of entries has a smaller total squared error.

    Sahu, Dutta, Abdelmoniem, Banerjee, Canini, Kalnis. Rethinking gradient sparsification as total error minimization. NeurIPS 2021.

    Args:
        threshold: The smallest magnitude to send, at least 0. With 0, all nonzero entries are sent.
    """

    threshold: float
    name: ClassVar[str] = "hard-threshold"
    relative: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if not 0 <= self.threshold < np.inf:
            raise ConfigError(f"algorithm.compressor.threshold = {self.threshold}: give a finite number, at least 0")

    def keeps(self, v: Array) -> Array:
        return np.abs(v) >= self.threshold

    def delta(self, d: int) -> None:
        return None


@dataclass(frozen=True)
class CWMP(Varying):
    """The entries with the best ratio of magnitude to cost that fit a budget. Biased; top-k if all costs are equal.

    Entry e has the cost c_e. Entries are taken in decreasing order of v_e²/c_e until the next one would exceed the
    budget. Ties go to the lowest index, and the budget covers at least one entry. This is the greedy rule for
    minimizing ‖C(v) − v‖² under the budget.

    Athanasakos. A theoretical framework for energy-aware gradient pruning in federated learning. arXiv 2603.22465. This is
    our reading of its abstract, whose wording suggests exponent 1. The default is the greedy rule for the stated problem.

    Args:
        fraction: The budget, as a fraction of the total cost of a row.
        costs: The cost per entry of each layer, in any unit.
        layers: The number of entries in each layer, in the order of the parameters. If empty, the layers are equal.
        exponent: 2 ranks the entries by v_e²/c_e, 1 by |v_e|/c_e, and 0 by |v_e|.
    """

    fraction: float = 0.1
    costs: tuple[float, ...] = (1.0,)
    layers: tuple[int, ...] = ()
    exponent: int = 2
    name: ClassVar[str] = "cwmp"
    origin: ClassVar[str] = "reading"

    def __post_init__(self) -> None:
        whole("exponent", self.exponent, 0, 2)
        if not 0 < self.fraction <= 1:
            raise ConfigError(f"algorithm.compressor.fraction = {self.fraction}: give a number above 0 and at most 1")
        if not self.costs or not all(0 < c < np.inf for c in self.costs):
            raise ConfigError(
                f"algorithm.compressor.costs = {list(self.costs)}: give a positive finite number for each layer"
            )
        if self.layers and (len(self.layers) != len(self.costs) or min(self.layers) < 1):
            raise ConfigError(
                f"algorithm.compressor.layers = {list(self.layers)}: give {len(self.costs)} positive layer sizes, one for each cost"
            )

    def prices(self, d: int) -> Array:
        """Return each entry's cost relative to the cheapest layer, shape (d,). Layer sizes are rescaled to sum to d."""
        return _prices(self.costs, self.layers or (1,) * len(self.costs), d)

    def budget(self, d: int) -> float:
        """Return the budget of a row, with a small margin for rounding in sums of prices."""
        prices = self.prices(d)
        return max(self.fraction * float(prices.sum()), float(prices.max())) * (1 + 1e-9)

    def keeps(self, v: Array) -> Array:
        prices = self.prices(v.shape[1])
        worth = np.abs(v) if self.exponent == 0 else np.abs(v) / (prices ** (1 / self.exponent)).astype(v.dtype)
        order = np.argsort(-worth, axis=1, kind="stable")
        kept = np.zeros(v.shape, bool)
        np.put_along_axis(kept, order, np.cumsum(prices[order], axis=1) <= self.budget(v.shape[1]), axis=1)
        return kept

    def most(self, d: int) -> int:
        return int(np.count_nonzero(np.cumsum(np.sort(self.prices(d))) <= self.budget(d)))

    def delta(self, d: int) -> float:
        """Return δ from a lower bound on the cost of the kept entries, given that the next would exceed the budget."""
        prices, budget = self.prices(d), self.budget(d)
        costliest, cheapest = float(prices.max()), float(prices.min())
        if self.exponent == 0:
            return min(budget // costliest, d) / d
        spent = min(max(cheapest * (budget // costliest), budget - costliest), float(prices.sum()))
        return spent / float(prices.sum()) if self.exponent == 2 else cheapest * spent / float(prices @ prices)


@lru_cache(maxsize=16)
def _prices(costs: tuple[float, ...], layers: tuple[int, ...], d: int) -> Array:
    ends = np.rint(np.cumsum(layers) * (d / sum(layers))).astype(np.int64)
    prices = np.repeat(np.array(costs) / min(costs), np.diff(ends, prepend=0))
    prices.flags.writeable = False
    return prices
