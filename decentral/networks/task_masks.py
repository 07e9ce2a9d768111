"""The entries of a task's parameters that never get a gradient: padding rows, and those that a gradient hook masks.

`eden` spreads its error over a whole block, and Adam would scale that up to full steps. So with this compressor, a run
puts the masked entries back after each round.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral.errors import ProblemError
from decentral.networks.task import users_code
from decentral.networks.tensors import tensor_of
from decentral.registry.seeding import seeded
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood.ranks import Ranks
    from decentral.networks.task_problem import TaskProblem

PROBED_SAMPLES = 2
"""The samples of each agent whose gradient shows whether a mask holds. BatchNorm needs two."""


@dataclass
class Mask:
    """The masked entries of one parameter.

    Attributes:
        entries: The range of the flat parameter that contains them.
        columns: The same range in a row of the model.
        is_masked: A boolean for each entry of that range.
        is_broken: Whether one of them has had a gradient. It stays on the device, so that no step waits for it.
    """

    name: str
    parameter: nn.Parameter
    entries: slice
    columns: slice
    is_masked: Tensor
    is_broken: Tensor | bool = False

    def watch(self) -> None:
        """Note whether the parameter's gradient respects the mask."""
        gradient = self.parameter.grad
        if gradient is not None and not gradient.is_sparse:
            has_gradient = gradient.reshape(-1)[self.entries].abs() > 0
            self.is_broken = (has_gradient & self.is_masked.to(gradient.device)).any() | self.is_broken

    def check(self) -> None:
        if self.is_broken:
            raise ProblemError(
                f'entries of "{self.name}" were masked at the start, and have a gradient now. With the compressor '
                '"eden", a mask must not change: use "quantize"'
            )

    def read(self, rows: Array) -> Tensor:
        return tensor_of(rows)[:, self.columns].clone()

    def write(self, rows: Array, values: Tensor) -> None:
        """Give the masked entries of the rows these results of `read`."""
        part = tensor_of(rows)[:, self.columns]
        part.copy_(torch.where(self.is_masked.to(part.device), values.to(part), part))


def find(problem: TaskProblem, ranks: Ranks) -> None:
    """Give the problem's model the masks that hold for all agents. COLLECTIVE."""
    model = problem.model

    def probe() -> dict[str, int]:
        model.masks = _declared(model.module, model.parameters)
        if model.masks:  # A padding row has a gradient if the output layer shares the embedding.
            _take_gradients(problem)
        return {mask.name: _fingerprint(mask) for mask in model.masks if not mask.is_broken}

    found = ranks.all_gather(ranks.together(probe))
    model.masks = [mask for mask in model.masks if all(own.get(mask.name) == _fingerprint(mask) for own in found)]


def _fingerprint(mask: Mask) -> int:
    return crc32(mask.is_masked.cpu().numpy().tobytes(), mask.entries.start)


def _declared(module: nn.Module, parameters: dict[str, nn.Parameter]) -> list[Mask]:
    """Return the masks that follow from the module, without any data."""
    padding_rows = {}
    for layer in module.modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.padding_idx is not None:
            padding_rows[id(layer.weight)] = layer.padding_idx
    masks = []
    first_column = 0
    for name, parameter in parameters.items():
        is_masked = _masked_by_hooks(parameter)
        if id(parameter) in padding_rows:
            is_masked[padding_rows[id(parameter)]] = True
        is_masked = is_masked.reshape(-1)
        if is_masked.any():
            begin, last = is_masked.nonzero()[[0, -1], 0].tolist()
            entries = slice(begin, last + 1)
            columns = slice(first_column + begin, first_column + last + 1)
            masks.append(Mask(name, parameter, entries, columns, is_masked[entries].clone()))
        first_column += parameter.numel()
    return masks


def _masked_by_hooks(parameter: nn.Parameter) -> Tensor:
    """Return the entries in which the hooks of a parameter turn two unrelated gradients to zero."""
    zeros = []
    given = parameter.grad
    for seed, sign in enumerate((1, -1)):
        parameter.grad = None
        with seeded(seed, parameter.device), users_code("a gradient hook"):
            parameter.backward(sign * (1 + torch.rand_like(parameter)))
        if parameter.grad is not None:
            zeros.append(parameter.grad.to_dense() == 0)
    parameter.grad = given
    if len(zeros) == 2 and zeros[0].equal(zeros[1]):
        return zeros[0]
    return torch.zeros_like(parameter, dtype=torch.bool)


def _take_gradients(problem: TaskProblem) -> None:
    """Compute a gradient of each local agent, which the masks watch."""
    model = problem.model
    for i in range(problem.n):
        [request] = problem.loss_requests(i, PROBED_SAMPLES, PROBED_SAMPLES)
        request = replace(request, indices=(request.indices * 2)[:PROBED_SAMPLES], micro_batches=(PROBED_SAMPLES,))
        [(_, batch)] = problem.reader.read([request])
        with model.modes.switched(training=True), model.holding(model.start, model.buffers.start_row, training=True):
            model.gradients(problem.terms([batch], request))
