"""Copies many vectors into one row and back, with one call for each direction."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cache, cached_property

import numpy as np
import torch
from torch import Tensor

from decentral import kernels
from decentral.torch import tensors

SHORT_GAP = 1024
"""A shorter gap has zeros of its own in memory. On a GPU, a single launch joins only contiguous vectors."""
SHORT_VECTOR = 1 << 14
"""Vectors with a greater mean length get no `AddressTable`, because PyTorch may use several threads for them."""


class Places:
    """Some ranges of a row's columns, in ascending order.

    Attributes:
        sizes: Those of the ranges, and of the gaps between them.
        positions: Where `sizes` has each range.
    """

    def __init__(self, ranges: Iterable[slice], width: int):
        self.sizes: list[int] = []
        self.positions: list[int] = []
        end = 0
        for columns in ranges:
            if columns.start > end:
                self.sizes.append(columns.start - end)
            self.positions.append(len(self.sizes))
            self.sizes.append(columns.stop - columns.start)
            end = columns.stop
        if width > end:
            self.sizes.append(width - end)

    def split(self, row: Tensor) -> list[Tensor]:
        parts = row.split_with_sizes(self.sizes)
        return [parts[position] for position in self.positions]


@cache
def rounds_once() -> bool:
    """Return whether PyTorch fuses the product and the sum of `add_`, as the C kernel does. An old processor cannot."""
    factor = 1 + 2**-12  # Its square needs one bit more than float32 has.
    terms = torch.full((67,), factor, dtype=torch.float32, device="cpu")
    return bool((-terms * terms).add_(terms, alpha=factor).all())


class AddressTable:
    """Where short vectors lie in the CPU's memory and in a row, for the C kernels.

    PyTorch treats a list of tensors in one launch on a GPU, but one by one on a CPU. The table is valid only as long as
    the vectors keep their addresses. A script may replace its tensors, so make a table for these inside `Kept.get`.
    """

    def __init__(self, vectors: Sequence[Tensor], ranges: Sequence[slice]):
        self._vectors = vectors  # They keep the memory alive.
        entries = [
            (tensors.pointer(vector), vector.stride(0), columns.start, vector.numel())
            for vector, columns in zip(vectors, ranges, strict=True)
        ]
        self._table = np.array(entries, np.int64)

    @classmethod
    def suiting(cls, vectors: Sequence[Tensor], ranges: Sequence[slice], dtype: torch.dtype) -> AddressTable | None:
        """Return the table for a row of this type, or None if the kernels cannot serve these vectors, or gain nothing."""
        if kernels.training is None or dtype not in (torch.float32, torch.float64) or not rounds_once():
            return None
        if not all(type(v) is Tensor and v.is_cpu and v.dtype is dtype for v in vectors):
            return None
        is_addressable = all(address and not address % dtype.itemsize for address in map(tensors.pointer, vectors))
        if is_addressable and sum(map(Tensor.numel, vectors)) < SHORT_VECTOR * len(vectors):
            return cls(vectors, ranges)
        return None

    def read(self, row: Tensor) -> None:
        kernels.training.read_ranges(self._table, row.numpy())

    def write(self, row: Tensor) -> None:
        kernels.training.write_ranges(self._table, row.numpy())

    def add(self, row: Tensor, factors: list[float]) -> None:
        """Add a multiple of its columns to each vector."""
        kernels.training.add_ranges(self._table, row.numpy(), np.array(factors, np.float64))


class RowPlan:
    """Where some vectors lie in a row. All other entries of the row are zero.

    Args:
        vectors: Views on `device`, or None where the row has zeros.
        ranges: The columns of each vector, in ascending order.

    Attributes:
        missing: The positions of the vectors that are None.
    """

    def __init__(self, vectors: Sequence[Tensor | None], ranges: list[slice], dtype: torch.dtype, device: torch.device):
        self.missing = [k for k, vector in enumerate(vectors) if vector is None]
        self._dtype = dtype
        self._device = device
        self._width = ranges[-1].stop
        self._present = [vector for vector in vectors if vector is not None]
        filled = [columns for columns, vector in zip(ranges, vectors, strict=True) if vector is not None]
        self._places = Places(filled, self._width)
        self._table = AddressTable.suiting(self._present, filled, dtype)

    @cached_property
    def _by_type(self) -> dict[torch.dtype, dict[int, Tensor]]:
        by_type: dict[torch.dtype, dict[int, Tensor]] = defaultdict(dict)
        for k, vector in enumerate(self._present):
            by_type[vector.dtype][k] = vector
        return by_type

    @cached_property
    def _parts(self) -> list[Tensor]:
        """The vectors, and the zeros between them."""
        vectors = dict(zip(self._places.positions, self._present, strict=True))
        zero = torch.zeros(1, dtype=next(iter(self._by_type), self._dtype), device=self._device)
        parts = []
        for position, size in enumerate(self._places.sizes):
            if position in vectors:
                parts.append(vectors[position])
            elif size < SHORT_GAP:
                parts.append(zero.expand(size).contiguous())
            else:
                parts.append(zero.expand(size))
        return parts

    def read(self) -> Tensor:
        if self._table is None:
            return torch.cat(self._parts).to(self._dtype)
        row = torch.empty(self._width, dtype=self._dtype, device="cpu")
        self._table.read(row)
        return row

    def write(self, row: Tensor) -> None:
        if self._table is not None:
            self._table.write(row)
            return
        parts = self._places.split(row)
        for alike in self._by_type.values():  # Older versions of PyTorch write all targets in the first one's type.
            torch._foreach_copy_(list(alike.values()), [parts[k] for k in alike])
