"""Copies ranges of many tensors into one row and back, with one call of PyTorch for each direction."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise

import torch
from torch import Tensor

SHORT_GAP = 1024
"""A shorter gap has zeros of its own in memory. On a GPU, a single launch joins only contiguous vectors."""


class RowPlan:
    """Where some vectors lie in a row. All other entries of the row are zero.

    Args:
        vectors: Views on `device`, or None where the row has zeros.
        places: The columns of each vector, in ascending order.
    """

    def __init__(self, vectors: list[Tensor | None], places: Iterable[slice], dtype: torch.dtype, device: torch.device):
        self.vectors = vectors
        self._dtype = dtype
        self._sizes: list[int] = []  # of the vectors and of the gaps between them
        present: dict[int, Tensor] = {}  # by the position in `_sizes`
        end = width = 0
        for vector, place in zip(vectors, places, strict=True):
            width = place.stop
            if vector is None:
                continue
            if place.start > end:
                self._sizes.append(place.start - end)
            present[len(self._sizes)] = vector
            self._sizes.append(len(vector))
            end = width
        if width > end:
            self._sizes.append(width - end)
        self._by_type: dict[torch.dtype, dict[int, Tensor]] = defaultdict(dict)
        for position, vector in present.items():
            self._by_type[vector.dtype][position] = vector
        gaps = {position: size for position, size in enumerate(self._sizes) if position not in present}
        zero = torch.zeros(1, dtype=next(iter(self._by_type), dtype), device=device)
        zeros = {size: zero.expand(size) for size in gaps.values()}
        zeros |= {size: gap.contiguous() for size, gap in zeros.items() if size < SHORT_GAP}
        self._parts = [zeros[size] if k in gaps else present[k] for k, size in enumerate(self._sizes)]

    def read(self) -> Tensor:
        return torch.cat(self._parts).to(self._dtype)

    def write(self, row: Tensor) -> None:
        parts = row.split_with_sizes(self._sizes)
        for alike in self._by_type.values():  # Older versions of PyTorch write all targets in the first one's type.
            torch._foreach_copy_(list(alike.values()), [parts[position] for position in alike])


def split(row: Tensor, places: list[slice]) -> list[Tensor]:
    """Return views of these columns of a vector, which are in ascending order."""
    ends = [0, *[end for place in places for end in (place.start, place.stop)], len(row)]
    sizes = [end - begin for begin, end in pairwise(ends)]
    return list(row.split_with_sizes(sizes)[1::2])
