"""Copies of the iterate that wait for their evaluation.

They are evaluated together, because a pass over the data for many points costs hardly more than one for a single point.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from decentral import kernels
from decentral.kinds import kind_of
from decentral.problems.base import Problem
from decentral.problems.sides import on_host, rows_at
from decentral.state import Agents, Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

BUFFER = 8 << 20
"""Bytes of snapshots that one process keeps."""
MOST = 32
"""Snapshots that one process keeps."""


def room_for(entries: int) -> int:
    """Return how many arrays with so many entries are evaluated together."""
    return int(min(max(BUFFER // max(1, 8 * entries), 1), MOST))


def saves_memory(problem: Problem, hood: Neighborhood) -> bool:
    """Whether the models are large networks, which are evaluated in their own type and not in float64."""
    return room_for(hood.graph.n_agents * problem.d) == 1 and not kind_of(problem).seeks_exact_optimum


@dataclass(slots=True)
class Snapshot:
    """The counters of this rank when an iterate was stored. `sums` are totals over its agents, by name."""

    round: int
    vectors: int
    seconds: float
    sums: dict[str, float]
    common: Array | None = None
    """The method's common model (1, d), if that stands for the mean."""
    values: dict[str, float] = field(default_factory=dict)
    """The metrics that were evaluated at once, the same on all ranks."""


class Snapshots:
    """The pending snapshots of one rank, and those of the last flush. They stay on the side on which they are added.

    Attributes:
        capacity: The most pending snapshots. It does not depend on the number of ranks, so neither do the flushes.
        flushed: The counters of the last flush.
    """

    def __init__(self, hood: Neighborhood, d: int, one_at_a_time: bool):
        self.hood = hood
        self.capacity = room_for(hood.graph.n_agents * d)
        if one_at_a_time:
            self.capacity = 1
        self.flushed: list[Snapshot] = []
        self.pending: list[Snapshot] = []
        # A single large snapshot is not copied, so the caller flushes before the next round.
        self._uncopied: Agents = np.empty((hood.n, 0))
        self._copies: Array | None = None

    def add(self, snapshot: Snapshot, x: Agents) -> None:
        """Store an iterate. If `full` is then true, call `flush` before the next round."""
        if self._copies is None and self.capacity > 1:
            self._copies = kernels.namespace(x).empty((self.capacity, *x.shape), np.float64)
        if self._copies is None:
            self._uncopied = x
        else:
            self._copies[len(self.pending)] = x
        self.pending.append(snapshot)

    def pending_models(self) -> Array:
        """Return the pending iterates (K, n, d)."""
        if self._copies is None:
            return self._uncopied[None][: len(self.pending)]
        return self._copies[: len(self.pending)]

    def drop(self, rounds: Collection[int]) -> None:
        """Remove the pending snapshots of these rounds. They must have no running statistics."""
        kept = [index for index, snapshot in enumerate(self.pending) if snapshot.round not in rounds]
        if self._copies is not None and 0 < len(kept) < len(self.pending):
            self._copies[: len(kept)] = rows_at(self._copies, np.array(kept)).copy()
        self.pending = [self.pending[index] for index in kept]

    def flush(self) -> Array:
        """Return the pending iterates (K, n, d), which stay valid until the next `add`."""
        x = self.pending_models()
        self.flushed = self.pending
        self.pending = []
        return x

    @property
    def full(self) -> bool:
        return len(self.pending) == self.capacity

    @property
    def last_index(self) -> int:
        """The index of the last row of the last flush, or -1."""
        return len(self.flushed) - 1

    def models(self, index: int) -> Agents:
        """The iterate behind row `index` of the last flush, on the host."""
        return on_host(self.stored(index))  # type: ignore[no-any-return]

    def stored(self, index: int) -> Agents:
        """Like `models`, on the side of the snapshots."""
        if self._copies is None:
            return self._uncopied
        return self._copies[index]

    def final_models(self, index: int) -> Agents:
        """Return the models with which a run ends at row `index` of the last flush."""
        common = self.flushed[index].common
        if common is None:
            return self.models(index).astype(self.hood.dtype, copy=False)
        return np.repeat(on_host(common), self.hood.n, axis=0)
