"""This package adds decentralized training to a PyTorch training loop, in place of DistributedDataParallel.

    peers = decentral.torch.join(model, optimizer)
    for x, y in loader:                              # each rank has data of its own
        optimizer.zero_grad()
        loss_fn(model(x), y).backward()
        optimizer.step()                             # also exchanges with the other ranks
    mean_model = peers.average()

The package `loop` implements `join`. `ddp` implements `compress`, which keeps DistributedDataParallel and quantizes its
gradients. Both use `tensors`, `gpus` and `sharding`. `pruning` stands alone.
`Task` describes a model and its data for a configured run, which needs no training loop.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from decentral.errors import ConfigError, install_command

if TYPE_CHECKING:
    from decentral.networks.task import Task
    from decentral.torch.ddp.compression import CompressionState, compress, compression_hook
    from decentral.torch.loop.peers import Peers, join
    from decentral.torch.process_group import init_process_group
    from decentral.torch.pruning import prune

__all__ = ["CompressionState", "Peers", "Task", "compress", "compression_hook", "init_process_group", "join", "prune"]
_MODULES = {"Peers": "loop.peers", "join": "loop.peers", "init_process_group": "process_group", "prune": "pruning"}
_MODULES |= dict.fromkeys(("CompressionState", "compress", "compression_hook"), "ddp.compression")


def __getattr__(name: str) -> Any:
    """Import a public name on first use, so that `pruning` can be imported without PyTorch."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name == "Task":
        return import_module("decentral.networks.task").Task
    try:
        import greenlet  # noqa: F401
        import torch  # noqa: F401
    except ImportError as error:
        raise ConfigError(
            f"decentral.torch needs PyTorch and greenlet ({error}): {install_command('torch', 'greenlet')}"
        ) from None
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
