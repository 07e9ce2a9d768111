"""The buffers of a task's module. Each agent has its own, as one row of s numbers in the method's state."""

import torch
from torch import Tensor, nn

from decentral.errors import ProblemError
from decentral.state import Array


class Buffers:
    """Copies the buffers of a module's `state_dict` from and to rows. It is the training mode of a task.

    Attributes:
        places: The columns of each buffer. One whose values the run's type cannot hold, such as a table of hashes, is
            left out, and so is shared by the agents of a rank.
        start: The initial row, shape (s,).
        start_row: The same as a tensor, on the run's device.
        norms: The names of the layers that compute statistics over a batch.
    """

    reason = "a task"

    def __init__(self, module: nn.Module, dtype: torch.dtype):
        """The module must be in training mode."""
        self.module = module
        self.places: dict[str, slice] = {}
        persistent = module.state_dict().keys()
        end = 0
        for name, buffer in module.named_buffers():
            if name in persistent and _fits(buffer, dtype):
                self.places[name] = slice(end, end + buffer.numel())
                end += buffer.numel()
        self.start_row = torch.empty(end, dtype=dtype)
        self.save(self.start_row)
        self.start: Array = self.start_row.numpy()
        layers = dict(module.named_modules())
        self.norms = [name for name, layer in layers.items() if _takes_batch_statistics(layer)]
        self._variances = [
            name
            for name in self.places
            if name.endswith("running_var")
            and isinstance(layers[name.rpartition(".")[0]], nn.modules.batchnorm._NormBase)
        ]
        self.running_columns = [
            (self.places[name.removesuffix("var") + "mean"], self.places[name]) for name in self._variances
        ]

    @torch.no_grad()
    def save(self, row: Tensor) -> None:
        """Copy the module's buffers into a row."""
        for buffers, places in self._groups():
            values = torch.cat([buffer.reshape(-1) for buffer in buffers]).to(row)
            targets = [row[place] for place in places]
            torch._foreach_copy_(targets, values.split([len(target) for target in targets]))

    def load(self, row: Tensor) -> None:
        """Copy a row into the module's buffers."""
        for buffers, places in self._groups():
            values = row.to(buffers[0].device)
            if not buffers[0].is_floating_point():
                values = values.round()
            targets = [buffer.new_empty(buffer.numel()) for buffer in buffers]
            torch._foreach_copy_(targets, [values[place] for place in places])
            for buffer, target in zip(buffers, targets, strict=True):
                buffer.data = target.view(buffer.shape)

    def _groups(self) -> list[tuple[list[Tensor], list[slice]]]:
        """Return the buffers and their columns by type and device. A GPU copies such a group in a few launches."""
        groups: dict[tuple[torch.dtype, torch.device], tuple[list[Tensor], list[slice]]] = {}
        for name, place in self.places.items():
            buffer = self._buffer(name)
            buffers, places = groups.setdefault((buffer.dtype, buffer.device), ([], []))
            buffers.append(buffer)
            places.append(place)
        return list(groups.values())

    def _buffer(self, name: str) -> Tensor:
        buffer = self.module.get_buffer(name)
        if buffer.numel() != self.places[name].stop - self.places[name].start:
            raise ProblemError(f'the buffer "{name}" changes its size: if it is a cache, give it persistent=False')
        return buffer

    def beside_batch_norm(self) -> dict[str, slice]:
        """Return the `places` of the buffers that are not running statistics of BatchNorm."""
        norms = {name.rpartition(".")[0] for name in self._variances}
        return {name: place for name, place in self.places.items() if name.rpartition(".")[0] not in norms}


def _takes_batch_statistics(layer: nn.Module) -> bool:
    if not isinstance(layer, nn.modules.batchnorm._BatchNorm):
        return False
    return layer.training or layer.running_mean is None


def _fits(buffer: Tensor, dtype: torch.dtype) -> bool:
    if buffer.layout != torch.strided or buffer.is_complex():
        return False
    return buffer.dtype == dtype or bool(buffer.to(dtype).to(buffer.dtype).equal(buffer))
