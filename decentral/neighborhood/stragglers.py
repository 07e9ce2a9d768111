"""Stragglers skip some rounds, so that the other ranks do not wait for them in every round.

All ranks decide from the same timings, so they agree on who takes part in a round. The results of such a run depend on
the machine. A rank that takes 2^s times as long as the median rank takes part in one of 2^s rounds.
"""

import numpy as np

from decentral.state import Array

LOOKED = 20
"""The speeds of the ranks are measured over at least this many rounds in which all ranks take part."""


class Patience:
    """The schedule by which stragglers (slow ranks) skip rounds. Each rank holds a copy.

    Attributes:
        limit: The multiple of the median rank's time per round above which a rank skips rounds. 0 disables skipping.
        every: The period of each rank: rank r takes part in the rounds that are multiples of `every[r]`.
    """

    def __init__(self, limit: float, rank: int, ranks: int, k: int):
        self.limit, self.rank, self.every = limit if ranks > 1 else 0.0, rank, np.ones(ranks, np.int64)
        self.since = k, 0.0

    @property
    def rounds(self) -> int:
        """Return the number of rounds over which the ranks must be timed before `decide` can change the schedule."""
        return LOOKED * int(self.every.max()) if self.limit else 1

    def measured(self, k: int, worked: float) -> Array:
        """Return a vector with this rank's seconds per round at its own index, and zeros elsewhere.

        `worked` is the rank's total computing time up to round k, without the time that it waited.
        """
        found = np.zeros(len(self.every) if self.limit else 0)
        if self.limit:
            found[self.rank] = (worked - self.since[1]) * self.every[self.rank] / max(k - self.since[0], 1)
        return found

    def decide(self, k: int, worked: float, seconds: Array) -> bool:
        """Update `every` from `seconds`, the sum of `measured` over all ranks, and return whether it changed.

        `k` and `worked` are as in `measured`. Nothing changes until `rounds` rounds have passed since the last update.
        """
        if not self.limit or k - self.since[0] < self.rounds:
            return False
        self.since = k, worked
        # The lower median is used, because neither of two ranks can take twice their mean.
        median = np.sort(seconds)[(len(seconds) - 1) // 2]
        times = seconds / max(float(median), 1e-9)
        every = np.where(times > self.limit, 2 ** np.rint(np.log2(np.maximum(times, 1))), 1).astype(np.int64)
        before, self.every = self.every, every
        return bool((every != before).any())

    def __str__(self) -> str:
        resting = [f"rank {rank} in one of every {self.every[rank]} rounds" for rank in np.flatnonzero(self.every > 1)]
        return (
            "slow ranks take part in only some rounds: " + ", ".join(resting)
            if resting
            else "all ranks take part in all rounds"
        )
