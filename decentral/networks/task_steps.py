"""The losses and the gradient norm of an agent's training steps."""

import math
from collections.abc import Sequence
from typing import Any

from decentral.networks.tensors import import_torch

ABSENT = -math.inf
"""It stands for no value. So a maximum over the ranks gathers the agents' values, without any rounding."""


class Steps:
    """What one agent's steps have measured. The values stay on the device until `read`, so that no step waits for it."""

    def __init__(self) -> None:
        self.measures_norm = False
        self._made = 0
        self._has_learned = False
        self._losses: list[Any] = []
        self.begin_row()

    def begin_row(self, loss_sum: float = 0.0, loss_count: float = 0.0) -> None:
        self._loss_sum = loss_sum
        self._loss_count = loss_count
        self._norms: Any = None

    def note(self, losses: list[Any], gradient: Sequence[Any]) -> None:
        """Note a step by the weighted losses of its micro-batches, and the tensors of its gradient."""
        torch = import_torch()
        self._made += 1
        if losses:
            self._losses.append(sum(losses[1:], losses[0]))
        if self.measures_norm:
            self._norms = torch.stack(torch._foreach_norm(gradient))  # One long sum would lose digits in float32.

    def read(self) -> list[float]:
        """Return the sum and the number of the row's losses, its last norm, and the steps made if none has learned."""
        if self._losses:
            for loss in import_torch().stack(self._losses).tolist():
                if not math.isnan(loss):
                    self._loss_sum += loss
                    self._loss_count += 1
                    self._has_learned |= loss != 0
            self._losses = []
        norm = ABSENT
        if self._norms is not None:
            norm = math.hypot(*self._norms.tolist())
            self._has_learned |= norm != 0
        if math.isnan(norm):  # MPI leaves a maximum with NaN undefined.
            norm = math.inf
        return [self._loss_sum, self._loss_count, norm, 0 if self._has_learned else self._made]
