"""The b-bit quantizer."""

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar, Literal

import numpy as np

from decentral.compressors.base import TILE, one_of, stream_bytes, whole
from decentral.compressors.grid import Grid, OnGrid, block_of, check_block, variance
from decentral.state import Array


@dataclass(frozen=True)
class Quantize(OnGrid):
    """b-bit quantizer with one float32 scale per block.

    Alistarh et al. QSGD. NeurIPS 2017; Liu, Li, Wang, Tang, Yan. LEAD. ICLR 2021 (inf-norm, blocks of 512).

    Args:
        bits: The bits b per entry, from 1 to 16.
        norm: The scale of a block, which is its largest magnitude ("inf") or its 2-norm ("2").
        block: The number of entries that share a scale, a multiple of 32. 0 means the whole row, and None means 512.
        symbols: "packed" fits the codes in b bits. "paper" uses 2^b + 1 symbols, which take b + 1 bits.
        rounding: "dithered" (unbiased) or "nearest" (biased).
    """

    bits: int = 8
    norm: Literal["inf", "2"] = "inf"
    block: int | None = None
    symbols: Literal["packed", "paper"] = "packed"
    rounding: Literal["dithered", "nearest"] = "dithered"
    name: ClassVar[str] = "quantize"

    def __post_init__(self) -> None:
        whole("bits", self.bits, 1, 16)
        check_block(self.block)
        one_of("norm", self.norm, ("inf", "2"))
        one_of("symbols", self.symbols, ("packed", "paper"))
        one_of("rounding", self.rounding, ("dithered", "nearest"))

    @property
    def top(self) -> int:
        """2L, the largest code."""
        return _top(self.bits, self.symbols)

    def grid(self, d: int) -> Grid:
        return _grid(self.bits, self.symbols, self.norm, self.rounding, self.block, d)

    def cut_width(self, d: int) -> int:
        """Return the number of columns after which `payload_of_columns` can cut a row."""
        return math.lcm(TILE, block_of(self.block, d))

    def payload_of_columns(self, payload: Array, d: int, columns: slice) -> Array:
        """Return the payload that decodes to these columns."""
        grid = self.grid(d)
        scales = payload[:, 4 * (columns.start // grid.block) : 4 * math.ceil(columns.stop / grid.block)]
        codes = payload[:, 4 * grid.scales :]
        codes = codes[:, stream_bytes(columns.start, grid.width) : stream_bytes(columns.stop, grid.width)]
        return np.concatenate((scales, codes), axis=1)

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Count the code width per entry and 32 bits per scale."""
        grid = self.grid(d)
        return grid.width * d + 32 * grid.scales

    def omega(self, d: int) -> float | None:
        return self.grid(d).variance

    def delta(self, d: int) -> float | None:
        n, squared = min(d, block_of(self.block, d)), self.top**2  # 4L²
        if self.rounding == "dithered":
            return None if (omega := variance(self.top, n)) >= 1 else 1 - omega
        if self.top == 1:
            return None
        if self.norm == "inf":
            return squared / (squared + n - 1)
        return 1 - n / squared if squared > n else None


def _top(bits: int, symbols: str) -> int:
    return 1 << bits if symbols == "paper" else max(1, (1 << bits) - 2)


@lru_cache(maxsize=256)
def _grid(bits: int, symbols: str, norm: str, rounding: str, block: int | None, d: int) -> Grid:
    width = bits + (symbols == "paper")
    return Grid(_top(bits, symbols), width, norm == "2", rounding == "dithered", d, block_of(block, d))
