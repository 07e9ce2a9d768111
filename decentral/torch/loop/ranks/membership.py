"""Which ranks train a model, and what a rank does for the others while it does not.

A training holds a `Membership`: the synchronous one of `core/synchronous.py`, or the elastic one of `pairs/elastic.py`.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, ClassVar, Protocol

SHORT_GAP = 32
"""A rank that waits in a collective call stays among the active ranks for at least this many steps of the others."""
SHORT_LAST_GAP = 8
"""At the end of a training, after which no step repairs the model, a rank may have waited for at least this many."""
GAP_SHARE = 0.25
"""For each of its own steps, a rank's dual variable stands in for its data during this many. Then the model forgets them."""
FEW_STEPS = 4
STALE_SHARE = 1 / 3
"""A rank's weights are stale if they lack more than a few steps, and more than this share of the training. More
recent ones must count: where the ranks' data differ, the others' mean alone has forgotten much of this rank's."""


@dataclass
class Attendance:
    """Counts of the steps in which this rank has trained or been idle, which decide when the others continue without it.

    An idle rank takes part in the exchanges without computing gradients, and its dual variable stands in for its data.
    That suits a rank with somewhat fewer batches, but would bias the other ranks' weights in the long run.

    Attributes:
        idle: The number of steps that the other ranks have made since this rank last trained.
        active: The number of this rank's updates since its last idle period. Each optimizer's step counts.
        last_gap: The length of that idle period, in steps.
        returned_at: The step of the training at which it ended.
        all_gaps: The length of all idle periods that have ended.
        finished: Whether this rank has called `close(average=False)`, or its script has ended.
    """

    idle: int = 0
    active: int = 0
    last_gap: int = 0
    finished: bool = False
    returned_at: int = 0
    all_gaps: int = 0

    def note_step(self, steps: int) -> None:
        if self.idle:
            self.returned_at = steps
            self.all_gaps += self.idle
            self.last_gap, self.idle, self.active = self.idle, 0, 0
        self.active += 1

    def is_stale(self, steps: int) -> bool:
        return self.idle > max(FEW_STEPS, STALE_SHARE * steps)

    def recent_steps(self, steps: int) -> int:
        """Return how many steps this rank has made since its last idle period, if the training has made `steps`."""
        return max(steps - self.idle - self.returned_at, 0)

    def own_steps(self, steps: int) -> int:
        return steps - self.idle - self.all_gaps

    def is_forgotten(self, steps: int) -> bool:
        return self.idle > max(SHORT_GAP, GAP_SHARE * self.recent_steps(steps))

    def ends_too_early(self, steps: int) -> bool:
        """Return whether a training that ends now has forgotten much of this rank's data."""
        return self.idle > max(SHORT_LAST_GAP, GAP_SHARE * self.own_steps(steps))

    @property
    def has_stopped(self) -> bool:
        """Return whether the other ranks should continue without this one, under `allow_uneven`.

        Where the data differ, they then forget its data within a few steps. So its dual variable stands in for as long
        as it is likely to fit: after 200 steps of training, for 400 more.
        """
        return self.finished or self.idle >= max(SHORT_GAP, 2 * self.active)


class Phase(Enum):
    """Where a training stands. In any phase, a rank that is not `connected` rests while the others train."""

    STARTING = auto()
    """The next step begins with `Job.roll_call`: after `join`, after a load, and when ranks have died or may return."""
    TRAINING = auto()
    CLOSED = auto()


class Membership:
    """Decides when this rank exchanges and with whom. The `team` has the active ranks, which currently train the model."""

    is_synchronous: ClassVar[bool]
    uncounted_steps = 0
    """The idle steps that `Training.steps` lacks until the ranks next agree on it."""

    def __init__(self, team: Any):
        self.team = team  # a `Team`, whose module builds on this one
        self.attendance = Attendance()

    def after_join(self) -> None:
        """Finish the set-up, once the training has its first engine. This call is COLLECTIVE."""

    def end_gradient(self) -> None:
        """Note that the backward pass has ended."""

    def begin_step(self) -> None:
        """Complete what must precede an update of the weights."""
        raise NotImplementedError

    def end_step(self, is_marked: bool = False) -> None:
        """Count a step, and exchange if that is due. `is_marked` says that the `Shadow` has sampled the present weights."""
        raise NotImplementedError

    def idle_step(self, waiting: bool = True, finished: bool = False) -> None:
        """Count a step without a gradient and take part in its exchange, so that the neighbors are not blocked.

        `waiting` is true during a collective call, and false if the script has skipped a step. `finished` is that of
        `Attendance`. Only a synchronous membership makes such steps.
        """
        raise NotImplementedError

    def skip_to(self, step: int, stop: int) -> int:
        """Return the step that `Peers.range` yields next, from `step` to `stop`."""
        return step

    def review(self, stays: bool) -> None:
        """Restart the method if a rank has stopped, or if the tensors or optimizers have changed.

        All active ranks must call it. `stays` tells whether this rank is still active after a restart.
        """
        raise NotImplementedError

    def before_load(self) -> None:
        """Complete the exchange in progress, before the script loads a state."""
        raise NotImplementedError

    def poll(self, serving: bool) -> None:
        """Process the messages of other ranks without blocking. `serving` means that this rank makes no step meanwhile."""
        raise NotImplementedError

    def is_awaited(self, name: int | None = None) -> bool:
        """Return whether a neighbor waits for an `idle_step`. `name` selects a neighbor by its rank at the launch."""
        return False

    def depart(self, steps: int) -> None:
        """Adopt `steps`, the largest step count of any rank, after all ranks have arrived at a collective call."""
        raise NotImplementedError

    def conclude(self, attended: bool) -> None:
        """Update the training after a collective call. `attended` is false if the others made it without this rank."""

    def settle(self) -> None:
        """Complete all messages in flight. All ranks must have made the same number of steps."""
        raise NotImplementedError

    def abandon(self) -> None:
        """Discard the exchange in progress after ranks have died."""
        raise NotImplementedError

    def close(self) -> None:
        """Tell the other ranks that this training ends."""


class Member(Protocol):
    """What a `Job` needs of the training of one model."""

    steps: int
    phase: Phase
    survives: bool
    allows_uneven: bool
    membership: Membership
    parameters: Any

    @property
    def connected(self) -> bool:
        """Return whether this rank currently takes part in the exchanges of the model."""

    def start(self, stepping: bool) -> None:
        """Check and synchronize the ranks before a first step.

        `stepping` tells whether this rank is about to step. This call is COLLECTIVE.
        """

    def arrive(self) -> None:
        """Complete any deferred updates of the parameters, before this rank waits in a collective call."""

    def before_close(self) -> None:
        """Note the state of the model, before this rank waits in `Job.close`."""

    def finish(self, wants_mean: bool) -> None:
        """Overwrite the model with its mean over the ranks if that is wanted, inside a collective call."""

    def close(self) -> None:
        """Remove the training from the job, and its hooks from the model. Settle it first. This call is COLLECTIVE."""

    def owns(self, parameter: Any) -> bool:
        """Return whether the model has this parameter."""
