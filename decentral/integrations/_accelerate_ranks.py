"""These helpers let `Trainer` and `Accelerator` use the MPI ranks as Accelerate's processes, and keep them in lockstep."""

import math
import os
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from accelerate import DistributedType

from decentral import launcher
from decentral.errors import ConfigError
from decentral.integrations._peers import check_options
from decentral.torch import Peers
from decentral.torch.loop.choice.options import Options, names_transport_key
from decentral.torch.loop.ranks.job import the_job
from decentral.torch.process_group import export_variables

OTHER_ENGINES = (DistributedType.DEEPSPEED, DistributedType.FSDP, DistributedType.MEGATRON_LM, DistributedType.XLA)


def announce() -> None:
    """Set the environment variables from which Accelerate learns the ranks.

    Call it before Accelerate creates its state. This call is COLLECTIVE.
    """
    export_variables()
    if launcher.launched() > 1 and not (torch.cuda.is_available() or torch.xpu.is_available()):
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")  # without it, each process on a CPU trains alone


def checked_join(arguments: Mapping[str, Any] | None) -> dict[str, Any]:
    """Validate and return the keyword arguments for `join`.

    It raises a DecentralError if they are invalid, or would let a rank skip steps.
    """
    if not isinstance(arguments, Mapping | None):
        raise ConfigError(f"join = {arguments!r:.40}: give the arguments of join as a dict, as in join=dict(every=4)")
    keys = dict(arguments or {})
    every, config, overlap = keys.pop("every", None), keys.pop("config", ""), keys.pop("overlap", False)
    agent = keys.pop("agent", None)
    options = Options(
        has_optimizer=True, hooked=True, every=every, config=config, keys=keys, overlap=overlap, agent=agent
    )
    check_options(options, the_job().ranks.size, "Trainer or Accelerate")
    return dict(arguments or {})


def with_timeout(arguments: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Give the arguments of `join` the timeout of the framework's process group, unless they or their file decide it."""
    if arguments.get("config") or names_transport_key(arguments, "timeout"):
        return arguments
    return arguments | {"timeout": seconds}


def refuse_engines(given: Mapping[str, Any]) -> None:
    """Raise ConfigError if any value in `given` is set.

    Its keys name other distributed backends, such as DeepSpeed or FSDP.
    """
    for name, value in given.items():
        if value:
            raise ConfigError(
                f"{name} reduces the gradients itself, so it cannot be combined with decentral: leave it out. To shard a "
                "model, use fully_shard and decentral.torch.join in a plain loop"
            )


def check_processes(accelerator: Any) -> None:
    """Raise ConfigError unless Accelerate's processes match the MPI ranks, and each holds an unsharded model.

    This call is COLLECTIVE.
    """
    kind = accelerator.distributed_type
    refuse_engines({kind.value: kind in OTHER_ENGINES, "parallelism_config": accelerator.parallelism_config})
    ranks = the_job().ranks

    def check() -> None:
        if (accelerator.process_index, accelerator.num_processes) != (ranks.rank, ranks.size):
            raise ConfigError(
                f"the job has {ranks.size} ranks, but Accelerate counts {accelerator.num_processes}, so it would not shard the "
                "data. Import decentral.integrations.transformers or decentral.integrations.accelerate before anything "
                "creates TrainingArguments, an Accelerator or a PartialState. On CPUs, give PartialState cpu=True"
            )

    ranks.together(check)


def is_open(peers: Peers) -> bool:
    """Return whether the training has not been closed, so that each rank still has its own version of the model."""
    return not peers._training.closed


def is_averaged(peers: Peers) -> bool:
    """Return whether this rank is inside `peers.averaged()`."""
    return peers._training.is_averaged


def share_overflow(all_peers: list[Peers], scaler: Any, optimizers: Iterable[Any]) -> None:
    """Make the gradients of an optimizer overflow on all ranks if they do on one, as an all-reduce does.

    This call is COLLECTIVE. So every rank's GradScaler skips the same steps, and their scales and schedules stay equal.
    """
    if scaler is None or not scaler.is_enabled():
        return
    for peers in all_peers:
        peers._training.hooks.ranks_skip_together = True
    peers = all_peers[0]
    if peers.ranks == 1:
        return
    for optimizer in optimizers:
        gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        total = sum(gradient.sum(dtype=torch.float32) for gradient in gradients)
        if peers.mean(not math.isfinite(total)) and gradients:
            gradients[0].mul_(math.inf)
