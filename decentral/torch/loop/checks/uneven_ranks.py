"""The refusal of a rank that stops long before the others, and the warning if it is too late for that."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from decentral.errors import ConfigError, several
from decentral.neighborhood.ranks import Ranks
from decentral.torch.loop.ranks.membership import Attendance

EARLY_STEPS = 32
"""Only a rank that stops after fewer steps is refused, because a later refusal would cost the training."""
REMEDY = "Give all ranks the same number of steps, by repeating the shorter loaders"


class UnevenRanks:
    """Watches a rank that waits for the mean model, in `Peers.average` or `Peers.close`, while the others train."""

    def __init__(self, world: Ranks, warning: Callable[[str], None]):
        self._world = world
        self._warning = warning
        self._is_watching = False
        self._is_refused = False
        self._has_warned = False

    @contextmanager
    def watching(self, allows_uneven: bool) -> Iterator[None]:
        self._is_watching = not allows_uneven
        try:
            yield
        finally:
            self._is_watching = self._is_refused = False

    def review(self, attendance: Attendance, steps: int) -> bool:
        """Return whether this rank is refused. The ranks that still train must then come to its call, and `check`."""
        is_left_out = attendance.has_stopped and not attendance.finished
        self._is_refused = self._is_watching and is_left_out and steps - attendance.idle < EARLY_STEPS
        return self._is_refused

    def check(self, attendance: Attendance, steps: int) -> None:
        """Raise ConfigError on all ranks if one is refused, or warn once of those left out. This call is COLLECTIVE."""
        own = self._is_refused, self._is_watching and attendance.has_stopped, attendance.idle
        absences = {}
        for rank, (is_refused, has_stopped, idle) in enumerate(self._world.all_gather(own)):
            if is_refused:
                raise ConfigError(
                    f"rank {rank} stopped after {steps - idle} steps, and the others have made {idle} more, so the model "
                    f"would forget its data. {REMEDY}, and call peers.average() on all ranks or on none. "
                    "To train on without that rank, call join(..., allow_uneven=True)"
                )
            if has_stopped:
                absences[rank] = idle
        if absences and not self._has_warned:
            self._has_warned = True
            self._warning(
                f"{several('rank', list(absences))} made none of the last {min(absences.values())} steps, so the model "
                f"may have forgotten those data. {REMEDY}"
            )
