"""Which saved state a job continues from, given what its disks hold. Runs and `join` both decide that here."""

from collections.abc import Collection, Sequence
from typing import Protocol


class State(Protocol):
    @property
    def progress(self) -> tuple[int, int]:
        """A later state has a larger value."""

    @property
    def parts(self) -> Collection[str]:
        """The names of the files that it consists of."""


def state_to_continue[S: State](disks: Sequence[Collection[S]], files: Collection[str]) -> tuple[S | None, list[str]]:
    """Return the state to continue from, or None if there is none, and the parts that it lacks.

    That is the newest complete state, because a later incomplete one is usually a save that was interrupted. But a disk
    gives up a state only after a later one was complete. A state before the oldest one of any disk is therefore stale.
    If all complete states are stale, the result is the newest state, and the caller must refuse it or do without parts.

    Args:
        disks: The states that each disk knows. Among equally new ones, the first is taken.
        files: The names of the parts on all disks.
    """
    states = [state for disk in disks for state in disk]
    if not states:
        return None, []
    reached = max(min(state.progress for state in disk) for disk in disks if disk)
    complete = [state for state in states if state.progress >= reached and all(part in files for part in state.parts)]
    newest = max(complete or states, key=lambda state: state.progress)
    return newest, [part for part in newest.parts if part not in files]
