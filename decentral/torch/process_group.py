"""This module starts `torch.distributed` under an MPI launcher, because FSDP, DDP and the training frameworks need it."""

import os
import socket
from typing import Any

import torch

from decentral import launcher
from decentral.torch.loop.ranks.job import the_job
from decentral.transport.gpu_sharing import warn_of_idle_gpus


def export_variables() -> None:
    """Set the environment variables that `torchrun` would set. The first call is collective.

    `decentral launch` sets them too, but mpirun and srun do not. MASTER_ADDR and MASTER_PORT keep the values that
    rank 0 has, if any. Without a launcher nothing is set. A worker process of a `DataLoader` inherits the variables,
    and does not start MPI.
    """
    launcher.refuse_torchrun()
    if launcher.launched() <= 1 or "DECENTRAL_EXPORTED" in os.environ:
        return
    ranks = the_job().ranks
    variables = launcher.torch_variables(ranks.hosts(), ranks.rank)
    address, port = ranks.share(lambda: _meeting_point(variables["MASTER_ADDR"]))
    os.environ.update(variables, MASTER_ADDR=address, MASTER_PORT=port, DECENTRAL_EXPORTED="1")
    if ranks.size > 1:
        visible = torch.cuda.device_count()
        warn_of_idle_gpus(ranks.comm, int(variables["LOCAL_RANK"]) % max(visible, 1), visible)


def _meeting_point(own_address: str) -> tuple[str, str]:
    """Return MASTER_ADDR and MASTER_PORT for rank 0. They default to the address of its host and a free port."""
    address = os.environ.get("MASTER_ADDR") or own_address
    with socket.socket() as probe:
        probe.bind(("", 0))
        return address, os.environ.get("MASTER_PORT") or str(probe.getsockname()[1])


def select_device() -> torch.device:
    """Make this rank's GPU the current one and return it, or return the CPU if there is no GPU. Call `export_variables` first."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    # A scheduler may show each rank only its own GPU.
    index = int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count()
    torch.cuda.set_device(index)
    return torch.device("cuda", index)


def init_process_group(backend: str | None = None, **arguments: Any) -> torch.device:
    """Start `torch.distributed` on the ranks of `mpirun` or `srun`, and select this rank's GPU. Call it on all ranks.

    `join` itself does not need a process group. Use this where the ranks of a node share a model through FSDP or DDP. Without a
    launcher the group has one rank.

    Args:
        backend: The backend of `torch.distributed`. The default is "nccl" if each rank has its own GPU, and otherwise "gloo".
        **arguments: Further arguments of `torch.distributed.init_process_group`.

    Returns:
        The device of this rank.
    """
    export_variables()
    device = select_device()
    if "RANK" not in os.environ:
        arguments = {"store": torch.distributed.HashStore(), "rank": 0, "world_size": 1} | arguments
    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group(backend or _default_backend(device), **arguments)
    return device


def _default_backend(device: torch.device) -> str:
    """NCCL refuses ranks that share a GPU. COLLECTIVE."""
    own = None
    if device.type == "cuda":
        own = str(torch.cuda.get_device_properties(device).uuid)
    gpus = [own]
    if launcher.launched() > 1:
        gpus = the_job().ranks.all_gather(own)
    if None in gpus or len(set(gpus)) < len(gpus):
        return "gloo"
    return "nccl"
