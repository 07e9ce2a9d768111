"""The parts of a module that a run neither keeps per agent nor saves: the modes of its layers, and shared tensors."""

from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral import logs
from decentral.errors import ProblemError

log = logs.Logger(__name__)


def _is_adapter(layer: nn.Module) -> bool:
    """Whether a layer has its own `train` and trained parameters, which it may merge into a frozen weight."""
    return type(layer).train is not nn.Module.train and any(p.requires_grad for p in layer.parameters(False))


def _frozen_layers(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the parts of a training module that stay in evaluation mode: single layers, and parts that do not learn.

    `from_pretrained` leaves a whole model in evaluation mode. So a part trains if its inner layers learn or train.
    """
    for child in module.children():
        if child.training:
            yield from _frozen_layers(child)
        elif not _is_adapter(child) and not any(map(_is_active, _inner_layers(child))):
            yield child


def _inner_layers(layer: nn.Module) -> Iterator[nn.Module]:
    for child in layer.children():
        yield from child.modules()


def _is_active(layer: nn.Module) -> bool:
    return layer.training or any(parameter.requires_grad for parameter in layer.parameters(recurse=False))


class Modes:
    """Switches a module as a plain loop does: to training mode once, and out of it only for an evaluation.

    A single layer that the user has put into evaluation mode, beside training ones, stays so.
    A layer may override `train` to do more than set its flag, as an adapter does that merges into a frozen weight.
    """

    def __init__(self, module: nn.Module):
        self._module = module
        self._layers = list(module.modules())
        self._given: list[bool] = []  # It is empty unless the training has started.
        self._in_training: list[bool] = []
        self._frozen: list[nn.Module] = []

    def _flags(self) -> list[bool]:
        return [layer.training for layer in self._layers]

    def start_training(self) -> None:
        """Call `train`, unless the module is still as that call left it."""
        if not self._given:
            self._given = self._flags()
            self._frozen = []
            if self._module.training:
                self._frozen = list(_frozen_layers(self._module))
        elif self._flags() == self._in_training:
            return
        self._train()
        self._in_training = self._flags()

    def _train(self) -> None:
        self._module.train()
        for layer in self._frozen:
            layer.eval()

    def restore(self) -> None:
        """Give each layer the mode that it had before `start_training`."""
        for layer, mode in zip(self._layers, self._given, strict=False):
            if layer.training != mode:
                layer.train(mode)
                layer.training = mode
        self._given = []

    @contextmanager
    def restored_on_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.restore()
            raise

    @contextmanager
    def switched(self, training: bool) -> Iterator[None]:
        """Enter a mode for a while. The trained parameters must be the same at both ends, so that a merge is undone."""
        with ExitStack() as afterwards:
            if not (training and self._given):
                for weight in self._mergeable_weights():  # Undoing a merge leaves rounding errors.
                    afterwards.callback(setattr, weight, "data", weight.data)
                    weight.data = weight.data.clone()
            if not self._given:
                afterwards.callback(self.restore)
            self.start_training()
            if not training:
                afterwards.callback(self._train)
                self._module.eval()
            yield

    def _mergeable_weights(self) -> Iterator[nn.Parameter]:
        """Yield the frozen weights in, or one level below, each layer with its own `train` and trained parameters."""
        for layer in self._layers:
            if _is_adapter(layer):
                for name, weight in layer.named_parameters():
                    if name.count(".") <= 1 and not weight.requires_grad and not nn.parameter.is_lazy(weight):
                        yield weight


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
