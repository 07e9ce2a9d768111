"""What `compress` remembers of a gradient, for two kinds of script that quantization alone would harm.

- One accumulates without `no_sync`, so a gradient contains the last mean. That part is taken out and added back exactly.
  Otherwise each pass would quantize it again.
- One masks a gradient, as in pruning. The ranks then also exchange which entries are zero on all, and these stay zero.

Both cost time, and must begin on all ranks in the same pass. So each rank inspects its gradient, and sends its findings
as *votes* along with the norms.
"""

from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

FIRST_CHECKS = 3
CHECK_EVERY = 31
"""Reading a gradient makes the host wait for a GPU, so later checks are rare. A prime meets all phases of a script's cycle."""
FEWEST_ZEROS = 8
"""Fewer zeros in a matrix can be chance."""


class Finding(Enum):
    ACCUMULATED = auto()
    MASKED = auto()


class GradientHistory:
    """The history of one parameter whose gradient is quantized. Its methods are listed in the order of a pass.

    Attributes:
        agreed: The findings on which all ranks act.
        votes: What this rank has newly found in this pass.
    """

    def __init__(self) -> None:
        self.agreed: set[Finding] = set()
        self.votes: set[Finding] = set()
        self._passes = 0
        self._last_mean: Tensor | None = None
        self._was_kept = False  # whether the script has kept the last mean in the gradient
        self._had_gradient = False  # at that point of the last pass
        self._watcher: Any = None

    @property
    def _is_check_due(self) -> bool:
        """Return whether this is one of the passes in which all ranks check."""
        return self._passes < FIRST_CHECKS or self._passes % CHECK_EVERY == 0

    def _note_kept_mean(self, parameter: Tensor) -> None:
        """Look at the gradient just before the first backward pass after a mean adds to it."""
        self._watcher.remove()
        self._watcher = None
        is_worth_reading = self._is_check_due or not self._had_gradient or Finding.ACCUMULATED in self.agreed
        self._had_gradient = parameter.grad is not None
        self._was_kept = parameter.grad is not None and is_worth_reading and bool(parameter.grad.any())

    def inspect(self, parameter: Tensor, matrix: Tensor) -> None:
        """Check a parameter whose gradient `matrix` is about to be quantized."""
        if self._watcher is not None:  # This rank has not used the parameter.
            self._note_kept_mean(parameter)
        if parameter.requires_grad:
            self._watcher = get_gradient_edge(parameter).node.register_prehook(
                lambda _: self._note_kept_mean(parameter)
            )
        self.votes = set()
        if self._was_kept and Finding.ACCUMULATED not in self.agreed:
            self.votes.add(Finding.ACCUMULATED)
        has_hook = bool(parameter._backward_hooks or parameter._post_accumulate_grad_hooks)
        may_be_newly_masked = Finding.MASKED not in self.agreed and (has_hook or self._is_check_due)
        if may_be_newly_masked and _is_masked(parameter, matrix, has_hook):
            self.votes.add(Finding.MASKED)

    def take_out_last_mean(self, matrix: Tensor) -> Tensor | None:
        """Subtract the multiple of the last mean that fits best, and return its factor, or None if no mean is stored.

        The factor is about 1, unless the script has scaled the gradient. Any other leaves the expected result unchanged.
        """
        if self._last_mean is None:
            return None
        if not self._was_kept:
            return matrix.new_zeros(1, dtype=torch.float32)
        last = self._last_mean.float()
        factor = ((matrix * last).sum() / last.square().sum()).float().nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)
        matrix.sub_(factor * last)
        return factor[None]

    def count_votes(self, shares: Tensor, ranks: int) -> None:
        """Adopt findings, given the share of the ranks that vote for each.

        Outside the common checks, only a rank that votes reads the shares. So a finding then needs all votes.
        """
        if self._is_check_due or self.votes:
            needed = 1 if self._is_check_due else ranks
            for finding, share in zip(Finding, shares.tolist(), strict=True):
                if share * ranks > needed - 0.5:
                    self.agreed.add(finding)
        self._passes += 1

    def add_last_mean(self, mean: Tensor, factor: Tensor | None) -> None:
        """Undo `take_out_last_mean` with the ranks' mean factor, and store the result if the script accumulates."""
        if self._last_mean is not None and factor is not None:
            mean.add_(factor * self._last_mean)  # A fused multiplication would round differently on some processors.
        if Finding.ACCUMULATED in self.agreed:
            self._last_mean = mean.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)


def _is_masked(parameter: Tensor, matrix: Tensor, has_hook: bool) -> bool:
    """Return whether a gradient has zeros outside whole rows and columns, which the script seems to intend.

    ReLU makes such zeros too. So they count only if a hook can have made them, or if they cover all weights that are zero.
    """
    if matrix.count_nonzero() > matrix.numel() - FEWEST_ZEROS:
        return False
    nonzero = matrix.bool()
    intended = ~nonzero
    if not has_hook:
        memory_order = sorted(range(parameter.ndim), key=parameter.stride, reverse=True)
        intended = ~parameter.detach().permute(memory_order).reshape(matrix.shape).bool()
        if (intended & nonzero).any():
            return False
    lost = intended & nonzero.any(dim=0) & nonzero.any(dim=1, keepdim=True)
    return bool(lost.count_nonzero() >= FEWEST_ZEROS)
