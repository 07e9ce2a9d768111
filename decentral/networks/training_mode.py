"""What a PyTorch module does only in training: BatchNorm updates, random layers, and crops and flips of its inputs.

The agents of a rank share one module, which keeps nothing between calls: `TrainingMode.prepare` gives it the mode and
the running statistics for each use. An agent's statistics are one row of s numbers. It holds the running means of all
layers, then their running variances, then the number of batches that each layer has seen.
"""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn

from decentral.errors import ConfigError, ProblemError
from decentral.networks.models import image
from decentral.registry.seeding import torch_seeded
from decentral.state import Array

BUFFERS = ("running_mean", "running_var", "num_batches_tracked")
PROBES = 32
"""A module that draws random numbers is called this many times, to see whether they change its loss."""


class TrainingMode:
    """The behavior of a module in training. Layers that are given in evaluation mode stay frozen.

    Attributes:
        crop, flip: The keys of `TorchLoss`.
        norms: The names of the layers with running statistics.
        start: The initial statistics, shape (s,).
        reason: Why training differs from evaluation, as a phrase for messages, or "" if no layer or key shows it.
    """

    def __init__(self, module: nn.Module, X: Array, crop: int, flip: bool):
        self.crop = crop
        self.flip = flip
        self.reason = ""
        if crop or flip:
            self.reason = "problem.crop" if crop else "problem.flip"
            _check_images(X, crop, self.reason)
        self.norms: list[str] = []
        layers = {name: layer for name, layer in module.named_modules() if layer.training}
        for name, layer in layers.items():
            described = f'layer "{name}" ({type(layer).__name__})'
            if isinstance(layer, nn.modules.batchnorm._NormBase) and layer.track_running_stats:
                self.norms.append(name)
                self.reason = self.reason or described
            elif isinstance(layer, nn.modules.batchnorm._BatchNorm):
                raise ProblemError(
                    f"{described} keeps no statistics to evaluate with: set track_running_stats=True, or use GroupNorm"
                )
            elif isinstance(layer, nn.modules.dropout._DropoutNd) and layer.p:
                self.reason = self.reason or described
        self._unfrozen = set(layers)
        self.start: Array = self.statistics(module).numpy() if self.norms else np.zeros(0, np.float32)
        channels = (len(self.start) - len(self.norms)) // 2
        self.running_columns = [(slice(channels), slice(channels, 2 * channels))]

    def _buffers(self, module: nn.Module) -> list[Tensor]:
        layers = [module.get_submodule(name) for name in self.norms]
        return [getattr(layer, buffer) for buffer in BUFFERS for layer in layers]

    def statistics(self, module: nn.Module) -> Tensor:
        """Return a copy of the statistics that the module holds, shape (s,)."""
        return torch.cat([buffer.reshape(-1) for buffer in self._buffers(module)])

    def prepare(self, module: nn.Module, statistics: Tensor | None, train: bool = False) -> None:
        """Set the module's mode, and copy statistics into it. Without any, BatchNorm uses those of each batch."""
        training = self._unfrozen if train else set()
        if statistics is None:
            training = training | set(self.norms)
        else:
            buffers = self._buffers(module)
            parts = statistics.detach().split([buffer.numel() for buffer in buffers])
            for buffer, part in zip(buffers, parts, strict=True):
                buffer.data = part.to(buffer, copy=True).view(buffer.shape)
        for name, layer in module.named_modules():
            layer.training = name in training

    def augmented(self, X: Tensor, words: Array) -> Tensor:
        """Return the flat images X (B, p) cropped and flipped, as three random integers per image (B, 3) decide."""
        if not (self.crop or self.flip):
            return X
        colours, side = image(X.shape[1])
        draws = torch.from_numpy(words.astype(np.int64)).to(X.device)
        corners = draws[:, :2] % (2 * self.crop + 1)
        padded = nn.functional.pad(X.view(-1, colours, side, side), [self.crop] * 4)
        windows = padded.unfold(2, side, 1).unfold(3, side, 1)
        images = windows[torch.arange(len(X), device=X.device), :, corners[:, 0], corners[:, 1]]
        if self.flip:
            mirrored = draws[:, 2] % 2 == 1
            images = torch.where(mirrored.view(-1, 1, 1, 1), images.flip(-1), images)
        return images.reshape(X.shape)


def _check_images(X: Array, crop: int, key: str) -> None:
    if X.dtype.kind != "f":
        raise ConfigError(f"{key} needs images, but the data are text: leave it out")
    try:
        _, side = image(X.shape[1])
    except ValueError as error:
        raise ConfigError(f"{key} needs images, but {error}: leave it out") from None
    if not 0 <= crop < side:
        raise ConfigError(f"problem.crop = {crop}: give the pixels of padding around the image, from 0 to {side - 1}")


@torch.no_grad()
def is_random(loss: Callable[[Tensor], Tensor], start: Tensor) -> bool:
    """Whether a loss depends on PyTorch's generator, as with the dropout inside an LSTM or an attention layer."""
    with torch_seeded(0, start.device):
        point = torch.randn_like(start).mul_(0.01).add_(start)  # A layer of zeros would hide the noise before it.
        before = torch.get_rng_state()
        first = loss(point)
        if torch.equal(before, torch.get_rng_state()):
            return False
        return any(not torch.equal(first, loss(point)) for _ in range(PROBES))
