"""The length of a run, and the rounds that have a row in its trace."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from decentral.algorithms.schedule import Schedule

UNLIMITED = 10**9
"""The limit of a run with rounds = "auto"."""
EARLY_ROUNDS, EARLY_SPACING, LATE_SPACING = 16, 0.25, 0.05


@dataclass(frozen=True)
class RowRounds:
    """The rounds that have a row in the trace: the multiples of `every`, unless the rows thin out.

    Rows that thin out are `every` rounds apart too, within two limits. The distance is at most `EARLY_ROUNDS` or the share
    `EARLY_SPACING` of the rounds so far, so that a short run has a curve too. It is at least the share `LATE_SPACING`.
    They begin to thin out after round `whole_until`.
    """

    every: int
    thins_out: bool = False
    whole_until: int = 0

    @cached_property
    def _thinned(self) -> list[int]:
        rounds = list(range(self.whole_until + 1))
        while (k := rounds[-1]) <= 4 * UNLIMITED:
            longest = max(EARLY_ROUNDS, int(EARLY_SPACING * k))
            rounds.append(k + max(min(self.every, longest), int(LATE_SPACING * k)))
        return rounds

    def __contains__(self, k: int) -> bool:
        if self.thins_out:
            return self.after(k - 1) == k
        return k % self.every == 0

    def after(self, k: int) -> int:
        if self.thins_out:
            return self._thinned[bisect_right(self._thinned, k)]
        return k - k % self.every + self.every

    def before(self, k: int) -> Sequence[int]:
        if self.thins_out:
            return self._thinned[: bisect_left(self._thinned, k)]
        return range(0, k, self.every)


@dataclass(frozen=True)
class ResolvedRun:
    """The values that every later stage uses in place of the keys `dtype`, `rounds`, `epochs`, `schedule` and `record.every`.

    Attributes:
        dtype: "float32" or "float64".
        rounds: The most rounds of the run. After a loss of agents, they are counted anew.
        schedule: [schedule], with rounds in place of shares.
        every: The rounds between two rows of the trace. A network may get fewer rows; see `spacing`.
        rounds_per_epoch: For a network, or if the configuration has `epochs`, the rounds that an epoch takes. Otherwise 0.
        thins_out, whole_until: Whether the rows thin out, and after which round; see `RowRounds`.
    """

    dtype: str
    rounds: int
    schedule: Schedule
    every: int
    rounds_per_epoch: float = 0.0
    thins_out: bool = False
    whole_until: int = 0

    @property
    def row_rounds(self) -> RowRounds:
        return RowRounds(self.every, self.thins_out, self.whole_until)
