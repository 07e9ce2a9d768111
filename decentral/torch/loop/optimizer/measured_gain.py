"""The dual variable of LT-ADMM-CC in an optimizer of which nothing is known.

A gain says how much gradient the optimizer needs to move a weight. That is measured from outside, on 8 entries of each block:

    h ← 0.9 h + 0.1 (g + λ + p)
    P = min(rms h, rms g) / rms(Δx/η)          in place of (4) of `algorithms/lt_admm_cc_adamw.py`

Δx is the optimizer's step, and η its learning rate, or 1 if it has none. Each square has a running mean. The minimum
prevents λ from raising its own gain. A step counts as at least the rounding error of its weight, because in 16 bits it
may round to zero.
"""

from functools import lru_cache
from typing import Any

import torch

from decentral.kernels.primal_dual import BLOCK
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import Exchanged, Span
from decentral.torch.loop.optimizer.dual import Dual, Rule, add_to_gradients
from decentral.torch.loop.optimizer.optimizers import Handle, finds_own_step_size

SAMPLES = 8
STRIDE = 33
"""The distance between the sampled entries of a block. It is odd, so that they lie in different columns of a matrix."""
SMOOTHING = 0.1
"""The weight of a new gradient in h."""
FORGETTING = 0.05
"""The weight of a new square in its running mean."""


class MeasuredRule(Rule):
    """The rule for any optimizer.

    Args:
        swings: Whether λ is updated so rarely that it swings. An optimizer that finds its own step size takes those swings
            for progress, and would diverge.
    """

    def __init__(self, swings: bool) -> None:
        self._swings = swings
        self._before: dict[Dual, torch.Tensor] = {}  # the sampled weights, during a step

    def accepts(self, optimizer: Any) -> bool:
        return not (self._swings and finds_own_step_size(optimizer))

    def before_step(self, duals: list[Dual], handle: Handle, ranks: int) -> None:
        for dual in duals:
            self._correct(dual, handle)

    def _correct(self, dual: Dual, handle: Handle) -> None:
        parameter = dual.parameter
        p = parameter.tensor
        sparse_dimensions = p.grad.sparse_dim()
        p.grad = p.grad.to_dense()
        own = _sample(parameter, p.grad)
        add_to_gradients([dual], handle)
        if dual not in self._before:  # A closure may compute several gradients in a step.
            smoothed = dual.statistic("smoothed", own.numel()).view_as(own)
            smoothed.lerp_(_sample(parameter, p.grad), SMOOTHING)
            _note_squares(dual.mean_square, own)
            _note_squares(dual.statistic("smoothed_square", parameter.blocks), smoothed)
            self._before[dual] = _sample(parameter, p)
        if sparse_dimensions:  # Some optimizers accept nothing else.
            p.grad = p.grad.to_sparse(sparse_dimensions)

    def after_step(self, duals: list[Dual], handle: Handle) -> None:
        for dual in duals:
            self._measure(dual, handle)

    def _measure(self, dual: Dual, handle: Handle) -> None:
        parameter = dual.parameter
        step = _sample(parameter, parameter.tensor) - self._before.pop(dual)
        step_square = dual.statistic("step_square", parameter.blocks)
        if rate := handle.learning_rate(parameter.tensor):
            _note_squares(step_square, step / rate)
        dual.progress.weight += FORGETTING * (1 - dual.progress.weight)

    def write_gain(self, dual: Dual, span: Span, out: torch.Tensor) -> None:
        parameter = dual.parameter
        smoothed_square = dual.statistic("smoothed_square", parameter.blocks)[span.blocks]
        step_square = dual.statistic("step_square", parameter.blocks)[span.blocks]
        pushed = torch.minimum(smoothed_square, dual.mean_square[span.blocks])
        weights = _sample_of_span(parameter, parameter.tensor, span)
        rounding = torch.finfo(parameter.tensor.dtype).eps / 4 / dual.progress.divisor
        least = dual.progress.weight * (rounding * weights).square().mean(dim=1)
        moved = torch.maximum(step_square, least)
        out.copy_(torch.where(moved > 0, dual.factor * (pushed / moved).sqrt(), 0.0))


def _note_squares(means: torch.Tensor, sample: torch.Tensor) -> None:
    means.lerp_(sample.square().mean(dim=1), FORGETTING)


def _sample(parameter: Exchanged, t: torch.Tensor) -> torch.Tensor:
    """Return the sampled entries of a tensor with the parameter's shape, (blocks, SAMPLES)."""
    samples = [_sample_of_span(parameter, t, span) for span in parameter.spans]
    return torch.cat(samples or [parameter.zeros(0).view(0, SAMPLES)])


def _sample_of_span(parameter: Exchanged, t: torch.Tensor, span: Span) -> torch.Tensor:
    with tensors.piece(t, span.begin, span.end, parameter.order) as piece:
        sampled = piece.index_select(0, _places(span.size, piece.device))
    return sampled.view(-1, SAMPLES).to(parameter.home, parameter.dtype)


@lru_cache(maxsize=256)
@torch.inference_mode(False)
def _places(size: int, device: torch.device) -> torch.Tensor:
    """Return the indices of the sampled entries of a vector. They wrap around in a last block that is shorter."""
    starts = torch.arange(0, size, BLOCK)[:, None]
    lengths = (size - starts).clamp(max=BLOCK)
    offsets = torch.arange(SAMPLES) * torch.where(lengths == BLOCK, STRIDE, (lengths // SAMPLES) | 1)
    return (starts + offsets % lengths).view(-1).to(device, torch.int32)
