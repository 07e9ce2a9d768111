"""The all-reduce by which ranks learn of signals and of due checkpoints, without waiting for the slowest."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

FAST_ALL_REDUCE = 0.02
"""With an all-reduce of more seconds than this, beats are proportionally rarer. Rounds would otherwise wait for them."""


class News(NamedTuple):
    """What a rank tells the others. The ranks agree on the largest value of each field.

    Attributes:
        signal: The number of a signal that was received, or 0.
        flush: Whether the pending rows of the trace are due.
        save: Whether a checkpoint is due.
        pace: The seconds per round.
        peak: The largest entry of a model after the first round.
        failed: Whether a message was not finite.
    """

    signal: int = 0
    flush: bool = False
    save: bool = False
    pace: float = 0.0
    peak: float = 0.0
    failed: bool = False

    @property
    def is_urgent(self) -> bool:
        return bool(self.signal or self.flush or self.save)


class Heartbeat:
    """Each beat starts an all-reduce, and reads that of the previous beat. Creating it is COLLECTIVE.

    Attributes:
        pace: The seconds per round of the slowest rank, as last heard. It is the same on all ranks.
        stretch: The factor on the time between beats, which exceeds 1 if the hosts are far apart.
    """

    def __init__(self, ranks: Ranks):
        self.ranks = ranks
        self.pace: float | None = None
        self.stretch = max(1.0, ranks.all_reduce_seconds() / FAST_ALL_REDUCE)
        self._pending: Callable[[], Array] | None = None

    def must_meet(self, own: News, anyway: bool) -> bool:
        """Return whether the ranks must now agree in a blocking call, and set `pace` from it. COLLECTIVE.

        They must if any had news at the previous beat, if all have received a signal, or if all pass `anyway`. No request
        is then left pending.
        """
        had_news = False
        if self._pending is not None:
            had_news, self.pace, _ = self._pending().tolist()
            self._pending = None
        # `survive` holds for one process, and under fault tolerance, where a pending request could abort the survivors.
        if had_news or anyway or self.pace is None or self.ranks.survive:
            return True
        self._pending = self.ranks.comm.start_max(np.array([own.is_urgent, own.pace, not own.signal], np.float64))
        if not own.signal:
            return False
        # A scheduler signals all ranks, and may not allow another round. So a rank with a signal waits for the others.
        _, _, any_goes_on = self._pending().tolist()
        if any_goes_on:
            return False
        self._pending = None
        return True

    def meet(self, own: News, paces: Array, maximum: Callable[[Array], Array]) -> tuple[News, Array]:
        """Return the news and the `paces` of all ranks, from the blocking all-reduce `maximum`. COLLECTIVE."""
        signal, flush, save, pace, peak, failed, *all_paces = maximum(np.array([*own, *paces], np.float64))
        self.pace = pace
        return News(int(signal), bool(flush), bool(save), pace, peak, bool(failed)), np.array(all_paces)
