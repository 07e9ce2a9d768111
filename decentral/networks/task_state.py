"""The parts of a module that a run neither keeps per agent nor saves: the modes of its layers, and shared tensors."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral import logs
from decentral.errors import ProblemError

log = logs.Logger(__name__)


class Modes:
    """Remembers which layers of a module are in training mode."""

    def __init__(self, module: nn.Module):
        self._module = module
        self._was_training = module.training
        self._layers = [(layer, layer.training) for layer in module.modules()]

    @contextmanager
    def switched(self, training: bool) -> Iterator[None]:
        """Call `train(training)`, and afterwards give each layer its remembered mode again."""
        self._module.train(training)
        try:
            yield
        finally:
            if any(layer.training != mode for layer, mode in self._layers):
                self._module.train(self._was_training)  # A layer may override it to do more than set the flag.
                for layer, mode in self._layers:
                    layer.training = mode


class StateGuard:
    """Notices when the user's code changes such tensors, or trained parameters.

    It compares version counters in every step, and contents in steps 1, 2, 4, 8 and so on.

    A change through `.data` does not show in a version counter.
    """

    def __init__(self, module: nn.Module, trained: Collection[str], own_buffers: Collection[str]):
        self.module = module
        self._trained = trained
        self._own_buffers = own_buffers
        self._steps = 0
        self._has_warned = False
        self._fixed: dict[str, int] = {}  # the checksums of the other tensors before the first step

    @contextmanager
    def step(self) -> Iterator[None]:
        """Watch one forward and backward pass."""
        self._steps += 1
        if self._steps == 1:
            self._fixed = self._checksums(of_trained=False)
        compares_contents = self._steps.bit_count() == 1 and not self._has_warned
        trained = {}
        if compares_contents:
            trained = self._checksums(of_trained=True)
        versions = self._versions()
        yield
        for name, version in self._versions().items():
            if version != versions.get(name) and name in self._trained:
                raise ProblemError(
                    f'the forward pass changes the parameter "{name}", as Embedding(max_norm=...) does, but only the '
                    "method may: compute with a copy"
                )
            if version != versions.get(name):
                self._warn_of_fixed(name)
        if compares_contents:
            for name, checksum in self._checksums(of_trained=True).items():
                if checksum != trained[name]:
                    self._warn(f'the forward pass changes the parameter "{name}", but only the method may')
            self.check_fixed()

    def check_fixed(self) -> None:
        """Warn if a frozen parameter or a shared buffer has changed since the first step."""
        if self._fixed and not self._has_warned:
            for name, checksum in self._checksums(of_trained=False).items():
                if checksum != self._fixed.get(name):
                    self._warn_of_fixed(name)

    def _tensors(self) -> dict[str, Tensor]:
        tensors = [*self.module.named_parameters(), *self.module.named_buffers()]
        return {name: tensor for name, tensor in tensors if name not in self._own_buffers}

    def _versions(self) -> dict[str, tuple[int, int]]:
        return {name: (id(tensor), tensor._version) for name, tensor in self._tensors().items()}

    def _checksums(self, of_trained: bool) -> dict[str, int]:
        checksums = {}
        for name, tensor in self._tensors().items():
            is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
            if (name in self._trained) == of_trained and is_plain and not (tensor.is_quantized or tensor.is_meta):
                checksums[name] = crc32(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
        return checksums

    def _warn_of_fixed(self, name: str) -> None:
        self._warn(
            f'the forward pass changes "{name}", which the agents of a rank share, and checkpoints and exports leave '
            "out: unless it is a cache, make it a persistent buffer of the model's type"
        )

    def _warn(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(message)
