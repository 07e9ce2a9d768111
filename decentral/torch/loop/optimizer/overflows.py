"""Ends a training in which no rank has a finite gradient for long. Clipping drops such gradients, so it would go on."""

from dataclasses import dataclass

import torch

from decentral.errors import DivergedError

LONGEST = 32
"""So many steps in a row end the training. A `GradScaler` has found its scale long before."""
LONGEST_BEFORE_SAVE = 3


@dataclass
class Overflows:
    """Counts of the gradients that clipping has found not to be finite.

    Attributes:
        has_scaler: Whether a `GradScaler` has looked at the gradients. It expects overflows, and skips their steps.
        dropped: How many of this rank's were set to zero.
        own, of_all: How many in a row this rank has had, and all ranks as far as it knows.
    """

    has_scaler: bool = False
    dropped: int = 0
    own: int = 0
    of_all: int = 0

    def count(self, is_own_finite: bool, is_any_finite: bool) -> None:
        self.own += 1
        self.of_all += 1
        if is_own_finite:
            self.own = 0
        if is_any_finite:
            self.of_all = 0
        if self.of_all >= LONGEST:
            raise _error(self.of_all)

    def show_to_scaler(self, parameters: list[torch.Tensor]) -> None:
        """Restore an overflow that clipping has dropped before it knew of the `GradScaler`."""
        if self.own and not self.has_scaler:
            for p in parameters:
                if p.grad is not None:
                    p.grad.mul_(torch.nan)
        self.has_scaler = True

    def check_save(self, own_counts: list[int]) -> None:
        """Raise DivergedError if a save would replace a good state with a broken one, given `own` of each rank."""
        if not self.has_scaler and min(own_counts) >= LONGEST_BEFORE_SAVE:
            raise _error(min(own_counts))


def _error(steps: int) -> DivergedError:
    return DivergedError(
        f"no rank has had a finite gradient in the last {steps} steps: check the data and the loss, or lower the learning "
        "rate. The last saved state is kept"
    )
