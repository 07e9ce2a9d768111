"""Find out from the loss which class the outputs of a module stand for."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import isclose

import torch
from torch import Tensor


@dataclass(frozen=True)
class Readout:
    """The class is the largest output or, with a `threshold`, 1 if the only output exceeds it."""

    threshold: float | None = None

    def classes(self, outputs: Tensor) -> Tensor:
        if self.threshold is None:
            return outputs.argmax(dim=-1)
        return (outputs.reshape(-1) > self.threshold).long()

    def errors(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return each sample's share of wrong classes. Positions of a text with a negative target do not count."""
        if targets.is_floating_point():  # "mse" has the targets ±1.
            targets = (targets > 0).long()
        counted = (targets >= 0).view(len(targets), -1)
        wrong = (self.classes(outputs) != targets).view(counted.shape) & counted
        return wrong.sum(dim=1).double() / counted.sum(dim=1).clamp(min=1)


def readout_of(loss: Callable[[Tensor, Tensor], Tensor], outputs: Tensor, y: Tensor, classes: int) -> Readout | None:
    """Return the readout that the loss rewards, or None. `outputs` and `y` are a batch that gives the shapes."""

    def loss_at(values: Tensor | float, label: int) -> float:
        return loss(torch.zeros_like(outputs) + values, torch.full_like(y, label)).item()

    if classes == 2 and outputs.numel() == len(y):
        for threshold in (0.0, 0.5):  # a logit or a margin; a probability
            with suppress(Exception):  # The loss may reject the value.
                is_tie = isclose(loss_at(threshold, 0), loss_at(threshold, 1), rel_tol=1e-5)
                if is_tie and loss_at(threshold + 0.25, 1) < loss_at(threshold + 0.25, 0):
                    return Readout(threshold)
    elif outputs.shape[:-1] == y.shape and outputs.shape[-1] >= classes:
        width = outputs.shape[-1]
        level = torch.full((width,), 1 / width, dtype=outputs.dtype)
        with suppress(Exception):
            raised = level.index_fill(0, torch.tensor(1), 0.9)
            if loss_at(raised, 1) > loss_at(level, 1):  # as with distances
                return None
            spare_raised = level.index_fill(0, torch.tensor(width - 1), 0.9)
            if width == classes or loss_at(spare_raised, 1) > loss_at(level, 1):
                return Readout()
    return None
