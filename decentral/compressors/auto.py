"""The placeholder for `compressor = "auto"`, which `decentral.autotune.compression` resolves when a run starts."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.errors import ConfigError


@dataclass(frozen=True)
class Auto:
    """The best of no compression, `quantize` with 8 and 4 bits, and `eden` with 2, chosen when the run starts.

    Args:
        latency: The seconds per message to assume. By default it is measured.
        bandwidth: The bytes per second from one agent to assume. By default it is measured.
    """

    latency: float | None = None
    bandwidth: float | None = None
    name: ClassVar[str] = "auto"

    def __post_init__(self) -> None:
        for field in ("latency", "bandwidth"):
            value = getattr(self, field)
            if value is not None and not 0 < value < np.inf:
                raise ConfigError(
                    f"algorithm.compressor.{field} = {value}: give a positive number, or leave it out to have it measured"
                )

    # The runner replaces this before anything is sent; until then it acts as a lossless compressor.
    relative: ClassVar[bool] = True

    def omega(self, d: int) -> float:
        return 0.0

    def delta(self, d: int) -> float:
        return 1.0
