"""Deterministic quantization to one to four bits per entry. `grid` describes the wire format.

With m the mean magnitude of a block of 512 entries, the 2^b levels are evenly spaced and do not include zero:

    C(v) = the nearest of ±κm, ±3κm, …, ±(2^b − 1)κm          κ = 1, 0.624, 0.367, 0.21 for b = 1, 2, 3, 4

These κ minimize the squared error for Gaussian entries, which is then 36 %, 12 %, 3.7 % and 1.2 % of ‖v‖² (Max 1960,
table II, whose unit is the standard deviation 1.2533 m).

For n entries that share a scale, δ = κ(2 − κ)/n. If c is the level nearest to |v|, then |v|² − (c − |v|)² ≥
κm(2|v| − κm), which sums to κ(2 − κ) n m² = κ(2 − κ)‖v‖₁²/n. A vector with a single nonzero entry is the worst case.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

from decentral.compressors.base import whole
from decentral.compressors.grid import DEFAULT_BLOCK, Grid, OnGrid, grid_of

KAPPA = (1.0, 0.624, 0.367, 0.21)
"""Half the spacing of the levels, in units of the mean magnitude, for 1 to 4 bits."""


@dataclass(frozen=True)
class LowBit(OnGrid):
    """b-bit quantizer to the nearest level, scaled by the mean magnitude. Biased, contractive.

    Max. Quantizing for minimum distortion. IRE Transactions on Information Theory 1960.

    Args:
        bits: The bits per entry, from 1 to 4. For more bits, `quantize` is as good.
    """

    bits: int = 1
    name: ClassVar[str] = "low-bit"

    def __post_init__(self) -> None:
        whole("bits", self.bits, 1, 4, ", or use quantize")

    def grid(self, d: int) -> Grid:
        top = (1 << self.bits) - 1
        return grid_of(top, self.bits, False, False, d, min(d, DEFAULT_BLOCK), top * KAPPA[self.bits - 1])

    def ideal_bits(self, d: int, dtype: Any) -> float:
        """Count `bits` per entry and 32 per scale."""
        return self.bits * d + 32 * self.grid(d).scales

    def omega(self, d: int) -> None:
        return None

    def delta(self, d: int) -> float:
        kappa = KAPPA[self.bits - 1]
        return kappa * (2 - kappa) / min(d, DEFAULT_BLOCK)
