"""The scales that bring all entries of a gradient to a similar size before `compress` quantizes them.

The quantizer spreads its error evenly over a block, whereas Adam needs each entry to a relative accuracy. So entry (i, j) of a
matrix is divided by r_i c_j / t: the norms of its row, of its column and of the whole matrix, each averaged over the ranks.
A row or column that is zero on all ranks, such as an unused row of an embedding, then stays exactly zero.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

SMALLEST_COLUMN = 0.25
"""The lower limit of a column's norm, relative to a typical one.

Without it, an entry that is alone in a small row and a small column would become huge, and its error would swamp its block.
"""


def as_matrix(gradient: Tensor, parameter: Tensor) -> Tensor | None:
    """View a gradient of a DDP bucket as a matrix, or return None if it is too small or too thin to gain from quantizing.

    A bucket holds a gradient in the memory order of its parameter, so the rows are the dimension with the largest stride.
    """
    dimensions = [(stride, size) for stride, size in zip(parameter.stride(), parameter.shape, strict=True) if size > 1]
    if not dimensions:
        return None
    _, rows = max(dimensions)
    columns = gradient.numel() // rows
    if 4 * (rows + columns) > gradient.numel():
        return None
    return gradient.view(rows, columns)


def norms_of(matrix: Tensor) -> Tensor:
    """Return the norms of the rows, of the columns and of the whole matrix, as one float32 vector."""
    squares = matrix.float().square()
    by_row = squares.sum(dim=1)
    return torch.cat([by_row, squares.sum(dim=0), by_row.sum(dim=0, keepdim=True)]).sqrt()


@dataclass(frozen=True)
class Scale:
    """The scale of a matrix, as the outer product of `rows`, shape (m, 1), and `columns`, shape (n,).

    `from_norms` and `multiply` use no sums or roots, so they give the same bits on any processor.
    """

    rows: Tensor
    columns: Tensor

    @classmethod
    def from_norms(cls, norms: Tensor, matrix: Tensor) -> Scale:
        """Create the scale of a matrix from the mean of `norms_of` over the ranks."""
        rows, columns, whole = torch.split(norms, [*matrix.shape, 1])
        shares = (columns / whole).clamp_min(SMALLEST_COLUMN / math.sqrt(len(columns)))
        return cls(rows[:, None], torch.where(columns == 0, 0.0, shares))

    def divide(self, matrix: Tensor, ranks: int, out: Tensor) -> None:
        """Write the matrix, divided by its scale and by `ranks`, into the vector `out`.

        Quotients that are not finite become zero. An overflow is in the norms too, so `multiply` restores it on all ranks.
        """
        out = out.view(matrix.shape)
        torch.mul(matrix, 1 / (ranks * self.rows), out=out)
        out.mul_(1 / self.columns)
        out.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)

    def multiply(self, scaled: Tensor, out: Tensor) -> None:
        """Write the vector `scaled`, times the scale, into the matrix `out`. This overwrites `scaled`."""
        scaled = scaled.view(out.shape)
        scaled.mul_(self.columns)
        torch.mul(scaled, self.rows, out=out)
