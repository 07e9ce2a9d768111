"""The dual variable of `pairs` and `primal-dual` in PyTorch's Muon.

Muon gets g + λ as its gradient, so its momentum is M = m + λ. The length of its step does not depend on M. Its gain uses
the following P, with means over a block and running means over the steps:

    P = min(√max(M² − n, 0.01 M²), √g²) / u          n = (1 − β)/2 · (g + λ − M)²

Here β is Muon's momentum factor, u is the root mean square of a step divided by the learning rate, and n is the part of M²
that is due to gradient noise. Without n, λ accumulates noise, which the orthogonalization amplifies in the
weak directions of M.
"""

import inspect
import math
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

import torch

from decentral.kernels.primal_dual import BLOCK
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import Exchanged, Span
from decentral.torch.loop.optimizer.dual import Dual, Rule
from decentral.torch.loop.optimizer.optimizers import Handle, Moments

MEMORY = 0.95
"""The decay factor of the running means."""
LEAST_SIGNAL = 0.01
"""At least this fraction of the squared momentum is treated as signal, however large the estimated noise is."""


class MuonRule(Rule):
    caveat = (
        "orthogonalizes each rank's own momentum, which is noisier than with DDP: expect a higher loss despite the "
        "dual correction. A larger learning rate for it can help, up to DDP's times the square root of the number of ranks"
    )

    def accepts(self, optimizer: Any) -> bool:
        return isinstance(optimizer, torch.optim.Muon)

    def moments(self, handle: Handle, parameters: list[torch.Tensor]) -> list[Moments]:
        return [self._moments(handle, p) for p in parameters]

    def _moments(self, handle: Handle, p: torch.Tensor) -> Moments:
        state = handle.optimizer.state.get(p) or {}
        if "momentum_buffer" not in state:
            return Moments()
        scale = math.sqrt(max(p.shape)) / _adjustment(p.shape, handle.group_of(p)["adjust_lr_fn"])  # 1/u
        return Moments(state["momentum_buffer"], 1.0, None, scale)

    def before_step(self, duals: list[Dual], handle: Handle, ranks: int) -> None:
        for dual in duals:
            self._correct(dual)

    def _correct(self, dual: Dual) -> None:
        parameter = dual.parameter
        gradient = parameter.tensor.grad
        if gradient.is_sparse:  # Muon raises its own error
            return
        momentum = dual.moments().first
        scatter = dual.statistic("scatter", parameter.blocks)
        dual.progress.weight = MEMORY * dual.progress.weight + 1 - MEMORY
        for span in parameter.spans:
            with _piece(parameter, gradient, span, write=True) as g:
                dual.mean_square[span.blocks].lerp_(_mean_squares(g), 1 - MEMORY)
                g += dual.value[span.entries]
                with _piece(parameter, momentum, span) if momentum is not None else nullcontext(0.0) as m:
                    scatter[span.blocks].lerp_(_mean_squares(g - m), 1 - MEMORY)

    def write_gain(self, dual: Dual, span: Span, out: torch.Tensor) -> None:
        moments, handle = dual.moments(), dual.handle
        if handle is None or moments.first is None or "scatter" not in dual.statistics:
            out.zero_()
            return
        beta = handle.scalars.read(handle.group_of(dual.parameter.tensor)["momentum"])
        noise = dual.statistics["scatter"][span.blocks] * ((1 - beta) / 2 / dual.progress.weight)
        limit = dual.mean_square[span.blocks] / dual.progress.weight
        with _piece(dual.parameter, moments.first, span) as m:
            square = _mean_squares(m)
        signal = torch.maximum(square - noise, LEAST_SIGNAL * square)
        out.copy_(dual.factor * moments.scale * torch.minimum(signal, limit).sqrt())


@cache
@torch.no_grad()
def _adjustment(shape: torch.Size, adjust_lr_fn: str | None) -> float:
    """Return the factor by which PyTorch multiplies the learning rate of a matrix, from one step on a unit gradient."""
    probe = torch.zeros(shape, dtype=torch.float32, device="cpu")
    probe.grad = torch.zeros_like(probe)
    probe.grad[0, 0] = -1
    muon = torch.optim.Muon([probe], lr=1.0, momentum=0.0, ns_steps=0, adjust_lr_fn=adjust_lr_fn)
    step_without_hooks = inspect.unwrap(torch.optim.Muon.step)
    step_without_hooks(muon)
    return probe[0, 0].item()


def _piece(one: Exchanged, t: torch.Tensor, span: Span, write: bool = False) -> AbstractContextManager[torch.Tensor]:
    return tensors.piece(t, span.begin, span.end, one.order, one.dtype, write, one.home)


def _mean_squares(v: torch.Tensor) -> torch.Tensor:
    """Return the mean square of each block of a vector. The last block may be shorter."""
    missing = -len(v) % BLOCK
    means = torch.nn.functional.pad(v.square(), (0, missing)).view(-1, BLOCK).mean(dim=1)
    means[-1] *= BLOCK / (BLOCK - missing)
    return means
