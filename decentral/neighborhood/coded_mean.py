"""The arithmetic of a compressed mean, which ranks can divide among them by ranges of columns.

A compressor can be cut if it encodes its blocks independently. Each range is then averaged and compressed again on one
rank, with the same bits as if one server had done all of it.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import kernels
from decentral.compressors.base import LARGEST_SCALE
from decentral.random import Key
from decentral.state import Array


def in_order(rows: Array) -> Array:
    """Return the sum of one or more rows, shape (1, d).

    The rows are added from first to last, so the rounding of a column does not depend on the other columns.
    """
    on, empty = kernels.of(rows)
    if on is None:
        return np.add.accumulate(rows, axis=0)[-1:]
    out: Array = empty((1, rows.shape[1]), rows.dtype)
    ends = empty((2,), np.int64)  # It is filled in place, which avoids a copy to the device.
    ends[0], ends[1] = 0, len(rows)
    on.total(rows, ends, out)
    return out


def sum_decoded(compressor: Any, d: int, dtype: Any, batches: Iterable[Array], factors: Array | None) -> Array:
    """Decode batches of rows, multiply the rows by their `factors`, and add them in order."""
    total: Any = None
    first = 0
    for payloads in batches:
        rows = compressor.decode(payloads, d, dtype)
        if factors is not None:
            rows = rows * factors[first : first + len(rows)]
        if total is not None:
            rows[:1] += total
        total = in_order(rows) if len(rows) > 1 else rows
        first += len(rows)
    return total  # type: ignore[no-any-return]


def rounded_mean(rows: Array) -> Array:
    """Return the mean (1, d) of rows in their type. They are added in order and in float64, as an export does."""
    total: Array = kernels.namespace(rows).zeros(rows.shape[1], np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        for row in rows:
            total += row
        total /= len(rows)
        return total[None].astype(rows.dtype, copy=False)


def encodable(values: Array) -> Array:
    """Return values that no compressor refuses, which one rank could not do alone. All then see that the models blow up."""
    limit = LARGEST_SCALE / 2**16
    if isinstance(values, np.ndarray) and -limit <= values.min() and values.max() <= limit:  # A GPU would have to wait.
        return values
    bounded: Array = np.minimum(np.maximum(values, -limit), limit)
    np.copyto(bounded, 0, where=~np.isfinite(bounded))
    return bounded


def cut_width(up: Any, back: Any, d: int) -> int:
    """Return the number of columns after which both compressors can cut a row of d entries, or d if they cannot."""
    for compressor in (up, back):
        if "payload_of_columns" not in vars(type(compressor)):  # A subclass may have another format.
            return d
    return min(math.lcm(up.cut_width(d), back.cut_width(d)), d)


def divides_mean(up: Any, back: Any, d: int, dtype: Any, agents: int, ranks: int) -> bool:
    """Whether ranks send fewer bytes if each averages a range of the compressed messages, than if each gets them all."""
    if up.name == "identity" or 2 * cut_width(up, back, d) > d:
        return False
    messages = agents * up.nbytes(d, dtype)
    return bool(messages / ranks + back.nbytes(d, dtype) < messages)


def column_ranges(d: int, width: int, count: int) -> list[slice]:
    """Divide d columns into ranges of whole multiples of `width`, which may be empty. The last range has the rest."""
    blocks = d // width
    cuts = [width * (blocks * number // count) for number in range(count)]
    return [slice(first, end) for first, end in pairwise([*cuts, d])]


def sum_by_columns(rows: Array, ranks: int, transfer: Callable[..., None], reduce: Callable[[Array], Array]) -> Array:
    """Return the array (1, d) into which the sum of the rows of all ranks arrives.

    `transfer(outgoing, results, reduce)` sends each rank its range of the columns, and brings each range's sum to all.
    """
    ranges = column_ranges(rows.shape[1], 1, ranks)
    total = np.empty((1, rows.shape[1]), rows.dtype)
    transfer([rows[:, columns] for columns in ranges], [total[:, columns] for columns in ranges], reduce)
    return total


@dataclass(frozen=True)
class CodedMean:
    """How messages of d entries become their mean. The attributes are on the host.

    Attributes:
        up: The compressor of the agents' messages, whose entries have the type `dtype`.
        back: The compressor of the mean, which takes its random numbers from `key`.
        divisor: The number of agents, or the sum of their `factors`.
        factors: The weight of each agent, shape (N, 1), or None.
    """

    up: Any
    back: Any
    d: int
    dtype: Any
    key: Key
    divisor: Any
    factors: Array | None = None

    @property
    def mean_dtype(self) -> Any:
        if self.factors is None:
            return self.dtype
        return np.promote_types(self.dtype, self.factors.dtype)

    def ranges(self, ranks: int) -> list[slice]:
        """Return the columns that each rank averages."""
        return column_ranges(self.d, cut_width(self.up, self.back, self.d), ranks)

    def part(self, payloads: Array, columns: slice) -> Array:
        """Return what the agents' messages say about these columns."""
        return self._cut(self.up, payloads, columns)

    def reply(self, parts: Array, columns: slice) -> Array:
        """Return the compressed mean of these columns, from the `part` of every agent's message, on their side."""
        size = columns.stop - columns.start
        if not size:
            return np.empty((1, 0), np.uint8)
        arrays = kernels.namespace(parts)
        mean = arrays.zeros((1, self.d), self.mean_dtype)  # An entry's random numbers depend on its place in the row.
        with np.errstate(over="ignore", invalid="ignore"):
            mean[:, columns] = sum_decoded(self.up, size, self.dtype, [parts], self.factors) / self.divisor
        mean[:, columns] = encodable(mean[:, columns])
        key = replace(self.key, ids=arrays.asarray(self.key.ids))
        return self._cut(self.back, self.back.encode(mean, key), columns)

    def reply_bytes(self, columns: slice) -> int:
        if columns.start == columns.stop:
            return 0
        return int(self.back.nbytes(columns.stop - columns.start, self.mean_dtype))

    def decoded(self, reply: Array, columns: slice) -> Array:
        """Return the columns of the mean that a `reply` stands for. It may be on a device."""
        return self.back.decode(reply, columns.stop - columns.start, self.mean_dtype)  # type: ignore[no-any-return]

    def _cut(self, compressor: Any, payloads: Array, columns: slice) -> Array:
        if columns.start == columns.stop:
            return payloads[:, :0]
        if columns == slice(0, self.d):
            return payloads
        return compressor.payload_of_columns(payloads, self.d, columns)  # type: ignore[no-any-return]
