"""How the ranks obtain the mean of the agents' parameters.

An exact mean sends as many bytes as 16 rounds at two bits, or as 128 with eight parts. So a task whose method compresses
estimates the mean of an evaluation on the way. The estimate r begins at the common starting point, and each pass adds

    r ← r + C((1/N) Σ_i C(x_i − r))                C: `eden` with four bits

That divides the squared error by about 100. Two passes usually suffice. More follow while the error is not small beside
the distance of the agents from their mean, so a run that converges shows no floor. An estimate depends only on the
models and the round, and therefore needs no state in a checkpoint.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.algorithms.abilities import evaluates_common, has_one_model
from decentral.algorithms.base import compressor_of
from decentral.neighborhood.coded_mean import CodedMean, column_ranges, encodable, rounded_mean
from decentral.problems import sides
from decentral.problems.sides import is_on_device, on_host, on_side_of
from decentral.random import Key, Purpose
from decentral.state import Agents, Array

if TYPE_CHECKING:
    from decentral.compressors.eden import Eden
    from decentral.neighborhood import Neighborhood

COLUMNS = 1 << 17
"""Large models are processed in pieces of this many entries."""
MOST_PIECES = 16
"""A mean of a task travels in at most this many pieces, because each costs two latencies."""
BITS = 4
SMALLEST_COMPRESSED = 1 << 12
"""A model with fewer parameters is always averaged exactly."""
TOLERANCE = 0.25
"""The squared error of an estimate is at most this share of the agents' mean squared distance from their mean."""
LEAST_PASSES = 2
LARGEST_SPREAD = 1e60
"""Beyond this squared distance the run has diverged, and the compressor may refuse its entries."""


class Travel(Enum):
    """How the mean of an evaluation on the way reaches the ranks."""

    COMMON = auto()
    """It does not travel, because the method keeps a common model beside the agents' own."""
    EQUAL = auto()
    """It does not travel, because the agents' models are equal."""
    SUM = auto()
    """Each rank adds its agents first, so the rounding depends on the number of ranks."""
    EXACT = auto()
    COMPRESSED = auto()

    @classmethod
    def of(cls, method: Any, is_task: bool, d: int) -> Travel:
        if evaluates_common(method):
            return cls.COMMON
        if not is_task:
            return cls.SUM
        if has_one_model(method):
            return cls.EQUAL
        if d < SMALLEST_COMPRESSED or compressor_of(method).name == "identity":
            return cls.EXACT
        return cls.COMPRESSED

    def bytes_on_the_way(self, d: int, dtype: Any) -> float:
        """Return the size of an all-reduce that sends as much as such a mean usually does."""
        if self is Travel.COMPRESSED:
            return LEAST_PASSES * _compressor().nbytes(d, dtype)
        return self.bytes_at_the_end(d, dtype)

    def bytes_at_the_end(self, d: int, dtype: Any) -> float:
        if self in (Travel.COMMON, Travel.EQUAL):
            return 0
        return d * np.dtype(dtype).itemsize


@dataclass
class Averaging:
    """Averages the models of this rank's agents, on the side of the result. All methods are COLLECTIVE.

    Attributes:
        start: The starting points of the local agents, shape (n, d), or None if the run has lost agents.
    """

    hood: Neighborhood
    start: Agents | None = None
    _is_start_common: bool | None = None

    def summed(self, x: Array, out: Array) -> None:
        """Write the means (K, d) of the snapshots (K, n, d) to `out`, from a sum over the ranks in its type."""
        for at in range(0, x.shape[2], COLUMNS):
            piece = slice(at, at + COLUMNS)
            sums = x[:, :, piece].sum(axis=1, dtype=out.dtype)
            if self.hood.ranks > 1:
                sums = self.hood.sum(on_host(sums))
            out[:, piece] = on_side_of(sums, out)
            out[:, piece] /= self.hood.graph.n_agents

    def exact(self, x: Agents, out: Array, may_agree: bool) -> None:
        """Write the mean (1, d) to `out`, with the bits of an export. If the agents agree, only a digest travels."""
        hood = self.hood
        agree = may_agree and hood._is_common(x)
        for piece in _pieces(x.shape[1]):
            rows = x[:, piece] if is_on_device(out) else hood.take(x[:, piece])
            if not agree:
                out[:, piece] = on_side_of(hood.exact_mean(rows), out)
            elif x.dtype == np.float32:
                out[:, piece] = rows[:1]
            else:  # A sum of equal numbers is rounded in float64.
                out[:, piece] = rounded_mean(np.broadcast_to(rows[0], (hood.graph.n_agents, rows.shape[1])))

    def estimated(self, x: Agents, k: int, out: Array) -> float | None:
        """Write an estimate (1, d) of the mean after k rounds to `out`, and return the agents' consensus error.

        Return None if there is no estimate, because the agents have started apart or have diverged.
        """
        from decentral.compressors.eden import TYPICAL_OMEGA

        if self.start is None:
            return None
        if self._is_start_common is None:
            self._is_start_common = self.hood._is_common(self.start)
        if not self._is_start_common:
            return None
        estimate = on_side_of(np.array(self.start[:1], x.dtype), x)
        spread = self._spread(x, estimate)
        if not spread < LARGEST_SPREAD:
            return None
        agents = self.hood.graph.n_agents
        for number in range(1, 2 * x.dtype.itemsize):  # More passes would send more than an exact mean.
            self.refine(estimate, x, k, _compressor(), number)
            before, spread = spread, self._spread(x, estimate)
            # The agents' errors average out, and that of the reply is in proportion to the correction.
            error = TYPICAL_OMEGA[BITS] * (before / agents + max(before - spread, 0.0))
            if number >= LEAST_PASSES and error <= TOLERANCE * (spread - error):
                break
        out[...] = estimate
        return max(spread - error, 0.0)

    def refine(self, estimate: Array, x: Agents, k: int, compressor: Any, number: int = 1) -> None:
        """Make one pass, in place."""
        hood = self.hood
        agents = hood.graph.n_agents
        purpose = Purpose.TEST + 16 * number
        own_agents = on_side_of(hood.agents, x)
        for index, piece in enumerate(_pieces(x.shape[1])):
            differences = encodable(x[:, piece] - estimate[:, piece])
            payloads = compressor.encode(differences, Key(hood.seed, purpose, k, own_agents, index))
            key = Key(hood.seed, purpose, k, np.array([agents]), index)
            mean = CodedMean(compressor, compressor, differences.shape[1], x.dtype, key, agents)
            estimate[:, piece] += hood.coded_mean(payloads, mean)

    def _spread(self, x: Agents, point: Array) -> float:
        """Return the mean squared distance of all agents from a point (1, d), with the same bits on any ranks."""
        distances = np.zeros(self.hood.graph.n_agents)
        distances[self.hood.agents] = [distances_from(row[None, None], point)[0] for row in x]
        return float(self.hood.sum(distances).mean())


def _pieces(d: int) -> list[slice]:
    """Divide the columns evenly. That keeps the temporary arrays small."""
    count = min(max(d // COLUMNS // 8, 1), MOST_PIECES)
    return column_ranges(d, 1, count)


def distances_from(x: Array, points: Array) -> Array:
    """Return `squared_distances` (K,) of snapshots (K, n, d), each from its own point (K, d)."""
    if not is_on_device(x):
        return np.array(list(map(squared_distances, x, points)))
    points = on_side_of(points, x)[:, None]
    total = np.zeros(len(x))
    for piece in sides.blocks(x.shape[2], sides.DEVICE_BLOCK // (x.shape[0] * x.shape[1])):
        apart = np.subtract(x[..., piece], points[..., piece], dtype=np.float64)
        apart = apart.reshape(len(x), -1)
        total += on_host(sides.row_dots(apart, apart))
    return total


def squared_distances(x: Agents, point: Array) -> float:
    """Return Σ_i ‖x_i − point‖², in pieces that stay in the CPU cache."""
    total = 0.0
    width = max(1, COLUMNS // len(x))
    for at in range(0, len(point), width):
        apart = np.subtract(x[:, at : at + width], point[at : at + width], dtype=np.float64)
        total += float(np.vdot(apart, apart))
        del apart  # The next piece reuses its memory.
    return total


def _compressor() -> Eden:
    from decentral.compressors.eden import Eden  # A run imports only the compressors that it uses.

    return Eden(BITS)
