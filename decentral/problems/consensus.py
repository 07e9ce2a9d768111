"""Average consensus: the agents start at random vectors and must agree on their mean."""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from decentral.errors import ConfigError
from decentral.problems.base import OwnData, Problem
from decentral.random import Key, Purpose
from decentral.state import Agents, Array


@dataclass(frozen=True)
class Numbers:
    """The keys of the [problem] table for average consensus. `d` is the length of each agent's vector."""

    d: int = 10

    def __post_init__(self) -> None:
        if self.d < 1:
            raise ConfigError(f"problem.d = {self.d}: give an integer, at least 1")


class Consensus(Problem):
    """Average consensus: agents start at random vectors and have no losses, so that D-PSGD is x ← W x.

    The entries of `start` (n, d) are uniform with mean 0 and variance 1, and depend only on the seed and the agent.
    """

    name: ClassVar[str] = "consensus"
    label: ClassVar[str] = "average consensus"
    makes_data: ClassVar[bool] = True
    x0: ClassVar[str] = "random"
    method: ClassVar[str] = "d-psgd"
    table: ClassVar[type | None] = Numbers
    arrays: ClassVar[tuple[str, ...]] = ("numbers",)
    small_coefficients: ClassVar[bool] = False

    def __init__(self, numbers: Array) -> None:
        self.start = self.numbers = numbers
        self.n, self.d = numbers.shape
        self.sizes, self.ptr = np.zeros(self.n, np.int64), np.zeros(self.n + 1, np.int64)

    @classmethod
    def build(cls, own: OwnData, table: Numbers) -> Consensus:
        draws = Key(own.seed, Purpose.SYNTHETIC, 0, np.asarray(own.agents, np.int64)).uniform(table.d)
        return cls((np.sqrt(12) * (draws - 0.5)).astype(own.dtype))

    @classmethod
    def size(cls, table: dict[str, Any], features: int, classes: int) -> tuple[int, int]:
        return table["d"], table["d"]

    def some(self, who: Array) -> Consensus:
        return Consensus(self.numbers[who])

    def coefficients(self, x: Agents, index: Array | None = None) -> Array:
        return np.zeros((0, self.d), x.dtype)

    def combine(self, coefficients: Array, index: Array | None = None) -> Agents:
        return np.zeros((self.n, self.d), coefficients.dtype)

    def regularizer(self, x: Agents) -> float:
        return 0.0

    def estimate(
        self,
        x: Agents,
        index: Array | None = None,
        table: Array | None = None,
        mean: Agents | None = None,
        renew: bool = False,
    ) -> Agents:
        return np.zeros_like(x)

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        return np.zeros(len(points)), np.zeros_like(points)

    def _own_losses(self, x: Agents) -> Array:
        return np.zeros(len(x))

    def hessian(self, point: Array) -> Array:
        return np.zeros((self.d, self.d))

    def constants(self) -> tuple[Array, Array, Array]:
        return np.ones(self.n), np.zeros(self.n), np.ones(self.n)  # Any L is valid for a zero loss.
