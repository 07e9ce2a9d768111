"""Copies ranges of many tensors into one row and back, with one call of PyTorch for each direction."""

from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import Tensor

SHORT_GAP = 1024
"""A shorter gap has zeros of its own in memory. On a GPU, a single launch joins only contiguous vectors."""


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


class RowPlan:
    """Where some vectors lie in a row. All other entries of the row are zero.

    Args:
        vectors: Views on `device`, or None where the row has zeros.
        ranges: The columns of each vector, in ascending order.
    """

    def __init__(self, vectors: list[Tensor | None], ranges: list[slice], dtype: torch.dtype, device: torch.device):
        self.vectors = vectors
        self._dtype = dtype
        present = [vector for vector in vectors if vector is not None]
        filled = [columns for columns, vector in zip(ranges, vectors, strict=True) if vector is not None]
        self._places = Places(filled, ranges[-1].stop)
        self._by_type: dict[torch.dtype, dict[int, Tensor]] = defaultdict(dict)
        for k, vector in enumerate(present):
            self._by_type[vector.dtype][k] = vector
        zero = torch.zeros(1, dtype=next(iter(self._by_type), dtype), device=device)
        self._parts = [zero.expand(size) for size in self._places.sizes]
        for position, vector in zip(self._places.positions, present, strict=True):
            self._parts[position] = vector
        self._parts = [part.contiguous() if len(part) < SHORT_GAP else part for part in self._parts]

    def read(self) -> Tensor:
        return torch.cat(self._parts).to(self._dtype)

    def write(self, row: Tensor) -> None:
        parts = self._places.split(row)
        for alike in self._by_type.values():  # Older versions of PyTorch write all targets in the first one's type.
            torch._foreach_copy_(list(alike.values()), [parts[k] for k in alike])
