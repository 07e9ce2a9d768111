"""The entries of a task's parameters that never get a gradient: padding rows, and those that a gradient hook masks.

`eden` spreads its error over a whole block, and Adam would scale that up to full steps. So with this compressor, a run
puts the masked entries back after each round.
"""

from dataclasses import dataclass
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral.errors import ProblemError
from decentral.networks.task import users_code
from decentral.networks.tensors import tensor_of
from decentral.registry.seeding import seeded
from decentral.state import Array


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

    @property
    def fingerprint(self) -> int:
        return crc32(self.is_masked.cpu().numpy().tobytes(), self.entries.start)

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


def declared(module: nn.Module, parameters: dict[str, nn.Parameter]) -> list[Mask]:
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
