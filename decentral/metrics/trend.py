"""Read a trace: does its error fall, has it a floor, does it grow or cycle?

The rounds are divided into *spans* from k to 2k. Comparing whole spans hides the noise and the oscillations of the error.
A running attempt adds its rows to `Spans` one by one, and `read` does the same for a whole trace.
"""

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import NamedTuple

FALLEN = 0.9
"""An error has fallen if it has less than this share of an earlier value."""
REGROWN = 100.0
"""An error has grown again when it is this many times an earlier value."""
DEEP = 1e-6
"""Below this share of the first error, a method is nearly linear. Its error can then grow or creep, but has no cycle."""
UNTRAINED = 0.98
"""A model is as good as untrained while a metric keeps this share of its first value. A loss need not fall towards 0."""


class Trend(Enum):
    """What an error has done in its last two complete spans."""

    FALLS = auto()
    CREEPS = auto()
    """It falls steadily, but too slowly to count as `FALLS`."""
    FLOOR = auto()
    """It is level, or it fluctuates far below its first value."""
    GROWS = auto()
    CYCLES = auto()
    """It fluctuates without falling. A trace does not tell a cycle from strong noise."""


class Span(NamedTuple):
    least: float
    most: float


class Spans(dict[int, Span]):
    """The range of a quantity in each span. Spans begin at the powers of two, or else at `last_round`, its half, and so on."""

    def __init__(self, last_round: int = 1):
        super().__init__()
        self._last_round = last_round
        self._last_power = 1 << (last_round - 1).bit_length()

    @classmethod
    def of(cls, stored: Iterable[tuple[int, float, float]]) -> Spans:
        spans = cls()
        for index, least, most in stored:
            spans[index] = Span(least, most)
        return spans

    def stored(self) -> list[tuple[int, float, float]]:
        return [(index, *span) for index, span in self.items()]

    def note(self, k: int, value: float) -> bool:
        """Add the value of round k, and return whether it begins a span."""
        index = (k * self._last_power // self._last_round).bit_length()
        is_new = index not in self
        least, most = self.get(index, (value, value))
        self[index] = Span(min(least, value), max(most, value))
        return is_new

    def ago(self, count: int) -> Span:
        """Return the span that lies so many before the current one."""
        return self[sorted(self)[-1 - count]]

    def end_of(self, count: int) -> int:
        """Return the round at which `ago(count)` ends."""
        return (1 << sorted(self)[-1 - count]) * self._last_round // self._last_power

    @property
    def first(self) -> float:
        return self[min(self)].least

    @property
    def least(self) -> float:
        return min(span.least for span in self.values())

    @property
    def is_deep(self) -> bool:
        """Whether all of the last complete span lies far below the first value."""
        return self.ago(1).most < DEEP * self.first

    def keeps_its_range(self, latest: float, since: int = 2) -> bool:
        """Whether an error is as high as in the span `ago(since)`. Its least value may still have fallen, by chance."""
        before = self.ago(since)
        return latest > before.least and not has_fallen(before.most, self.ago(since - 1).most)

    def trend(self, latest: float) -> Trend:
        """Return the trend of an error that has three spans or more, and whose last value is `latest`."""
        recent = self.ago(1)
        before = self.ago(2)
        least = min(recent.least, latest)
        most = max(recent.most, latest)
        is_noise = self.is_deep and not has_fallen(before.most, recent.most)  # The least of a floor may fall by chance.
        if has_fallen(before.least, least) and not is_noise:
            return Trend.FALLS
        if latest < recent.least and recent.most < before.least:
            return Trend.CREEPS
        if latest > REGROWN * self.least:
            return Trend.GROWS
        if not has_fallen(most, least):
            return Trend.FLOOR
        if recent.least > before.most:
            return Trend.GROWS
        if self.is_deep:
            return Trend.FLOOR
        return Trend.CYCLES


def read(rounds: Sequence[int], errors: Sequence[float]) -> Trend | None:
    """Return the trend at the end of a trace, or None if it has too few rows."""
    spans = Spans(max(rounds[-1], 1))
    for k, error in zip(rounds, errors, strict=True):
        spans.note(k, error)
    if len(spans) < 3:
        return None
    return spans.trend(errors[-1])


def has_fallen(earlier: float, later: float) -> bool:
    return later < FALLEN * earlier


def is_untrained(first: float, last: float) -> bool:
    return last > UNTRAINED * first
