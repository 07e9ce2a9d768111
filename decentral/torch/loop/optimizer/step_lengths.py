"""Measures now and then how far an optimizer moves each parameter. What a script does between two steps has no part in that."""

from collections import defaultdict
from collections.abc import Iterable

import torch

from decentral.torch import tensors
from decentral.torch.loop.optimizer.dual import Dual
from decentral.torch.loop.optimizer.measured_gain import SAMPLES, STRIDE

INTERVAL = 32
"""Steps 1, 2, 4, … are measured, and then one in this many. A length falls by at most half from one to the next."""
STATISTIC = "step_length"


class StepLengths:
    """Parameters of one type and device are measured together, in a few launches."""

    def __init__(self) -> None:
        self._measured: list[tuple[list[Dual], torch.Tensor]] = []

    def before_step(self, duals: list[Dual]) -> None:
        alike = defaultdict(list)
        for dual in duals:
            dual.progress.steps += 1
            is_due = dual.progress.steps % INTERVAL == 0 or dual.progress.steps.bit_count() == 1
            if is_due and dual.parameter.size:
                alike[dual.parameter.tensor.dtype, dual.parameter.tensor.device].append(dual)
        for group in alike.values():
            self._measured.append((group, torch.cat([_sample(dual) for dual in group])))

    def after_step(self) -> None:
        while self._measured:
            group, before = self._measured.pop()
            samples = [_sample(dual) for dual in group]
            lengths = [dual.statistic(STATISTIC, 1)[0] for dual in group]
            step = (torch.cat(samples) - before).to(lengths[0])
            by_block = step.square().mean(dim=1).sqrt().split([len(sample) for sample in samples])
            torch._foreach_div_(lengths, 2)
            torch._foreach_maximum_(lengths, torch._foreach_norm(by_block, torch.inf))


def _sample(dual: Dual) -> torch.Tensor:
    """Return evenly spaced entries of the parameter, with about one row for each block."""
    parameter = dual.parameter
    vector = tensors.flat(parameter.tensor, parameter.order)
    if vector is None:
        vector = tensors.real(parameter.tensor).reshape(-1)
    stride = min(STRIDE, len(vector) // SAMPLES)
    if not stride:
        return vector[:1].expand(1, SAMPLES)
    rows = len(vector) // (SAMPLES * stride)
    return vector[::stride][: rows * SAMPLES].view(rows, SAMPLES)


def step_length(duals: Iterable[Dual]) -> float:
    """Return the root mean square of a recent step in a parameter's fastest block, or 0 if none was measured."""
    return sum(float(dual.statistics.get(STATISTIC, 0.0)) for dual in duals)
