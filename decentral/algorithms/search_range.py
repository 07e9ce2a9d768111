"""The range of a method's own key, such as a momentum weight, and how the search moves within it."""

import math
from numbers import Real
from typing import Any, NamedTuple

from decentral.errors import ConfigError

ODDS_AT_END = 1 / 4
"""A move from an end of the range begins as if the value had these odds for the other end."""


class SearchRange(NamedTuple):
    """A factor multiplies the odds (value − low) / (high − value), so no move leaves the range.

    Near `low`, a factor of 2 doubles the distance from it. Near `high`, it halves the distance, as from 0.9 to 0.95.
    """

    low: float
    high: float

    def moved(self, start: float, factor: float) -> float:
        if factor == 1:
            return start
        odds = factor * self._odds(start)
        return self.low + (self.high - self.low) * odds / (1 + odds)

    def factor(self, start: float, value: float) -> float:
        """Return the factor that moves `start` to `value`."""
        return self._odds(value) / self._odds(start)

    def _odds(self, value: float) -> float:
        if value <= self.low:
            return ODDS_AT_END
        if value >= self.high:
            return 1 / ODDS_AT_END
        return (value - self.low) / (self.high - value)


def parsed_range(owner: str, key: str, ends: Any) -> SearchRange:
    """Return an entry of `Algorithm.search_ranges` of the class named `owner`, or raise ConfigError."""
    is_pair = isinstance(ends, tuple | list) and len(ends) == 2 and all(isinstance(end, Real) for end in ends)
    if not is_pair or not -math.inf < ends[0] < ends[1] < math.inf:
        raise ConfigError(
            f'{owner}.search_ranges["{key}"] = {ends!r}: give two finite numbers, the lower one first, such as (0, 0.99)'
        )
    return SearchRange(*map(float, ends))
