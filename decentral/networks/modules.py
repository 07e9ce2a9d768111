"""Build the module of `problem.model`, and find the type of its inputs."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.networks.keys import function_of, in_words
from decentral.registry import own_files
from decentral.registry.seeding import call_seeded


def build_module(name: str, sizes: Sequence[int], params: dict[str, Any], seed: int) -> nn.Module:
    """Call the model function with the numbers of features and outputs. Raises ConfigError."""
    make = call_seeded(seed, lambda: function_of(name, "model"))
    try:
        with own_files.running(name):
            module = call_seeded(seed, lambda: make(*sizes, **deepcopy(params)))
    except Exception as error:  # User code may raise anything.
        raise ConfigError(f'problem.model = "{name}" failed: {in_words(error)}') from error
    if not isinstance(module, nn.Module):
        raise ConfigError(f'problem.model = "{name}" returned {type(module).__name__}: return a torch.nn.Module')
    return module


def module_digest(module: nn.Module) -> str:
    """Hash the parameters and buffers, and which of them are trained."""
    digest = sha256()
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if not nn.parameter.is_lazy(tensor):
            digest.update(f"{name} {tuple(tensor.shape)} {tensor.requires_grad}".encode())
            digest.update(tensor.detach().cpu().to_dense().contiguous().view(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


@contextmanager
def evaluation_mode(*modules: nn.Module) -> Iterator[None]:
    """Put all layers into evaluation mode, and give each its own mode back afterwards."""
    training = [layer for module in modules for layer in module.modules() if layer.training]
    for layer in training:
        layer.training = False
    try:
        yield
    finally:
        for layer in training:
            layer.training = True


def dry_run(module: nn.Module, X: Tensor) -> bool:
    """Call the module in evaluation mode, and return whether it accepts X.

    This initializes lazy layers, and renews the weights that hooks compute, such as that of `weight_norm`.
    """
    accepted = False
    with evaluation_mode(module), suppress(Exception), torch.no_grad():  # The checks of the problem report it.
        module(X.clone())
        accepted = True
    return accepted


def takes_integers(module: nn.Module, X: Tensor) -> bool:
    """Whether the module accepts the samples only as int64, as an embedding does, and X holds such values exactly."""
    if dry_run(module, X[:2]) or not X.is_floating_point():
        return False
    is_exact = X.equal(X.round()) and X.abs().max().item() < 2 / torch.finfo(X.dtype).eps
    return is_exact and dry_run(module, X[:2].long())
