"""This module warns if the ranks of a job are spread badly over its GPUs."""

import os
from collections import defaultdict
from typing import Any

from decentral import logs

log = logs.Logger(__name__, stderr=True)


def warn_of_idle_gpus(comm: Any, number: int, visible: int) -> None:
    """Warn on rank 0 if ranks share a GPU while another GPU has no rank. This call is COLLECTIVE.

    `number` is the index of this rank's GPU, and `visible` is how many GPUs it sees, which may be 0.
    """
    # Where Slurm hides the other GPUs from a task, only SLURM_STEP_GPUS shows which ones it has.
    selection = (os.environ.get("CUDA_VISIBLE_DEVICES"), os.environ.get("SLURM_STEP_GPUS"))
    every = comm.allgather((os.uname().nodename, selection, visible, number))
    if comm.rank != 0:
        return
    groups = defaultdict(list)  # Indices are comparable only among ranks that see the same GPUs.
    for host, selection, count, index in every:
        if count:
            groups[host, selection, count].append(index)
    crowded = [host for (host, _, _), used in groups.items() if len(set(used)) < len(used)]
    idle = [host for (host, _, count), used in groups.items() if len(set(used)) < count]
    first_host = every[0][0]
    in_use = sum(len(set(used)) for (host, _, _), used in groups.items() if host == first_host)
    allocated = _gpus_of_first_host()
    if crowded and idle:
        log.warning(
            f"ranks share a GPU on {crowded[0]}, while a GPU on {idle[0]} has no rank. Start one rank per GPU on each "
            "host (in Slurm, with --ntasks-per-node), and do not give all ranks the same GPU number"
        )
    elif first_host in crowded and in_use < allocated:
        log.warning(
            f"ranks share a GPU on {first_host}: they see only {in_use} of the job's {allocated} GPUs there. Do not set "
            "CUDA_VISIBLE_DEVICES, and unset SLURM_GPUS_PER_NODE if the job has inherited it from your shell"
        )


def _gpus_of_first_host() -> int:
    """Return how many GPUs Slurm has allocated on the host of the job script, or 0 outside a job."""
    if listed := os.environ.get("SLURM_JOB_GPUS"):
        return len(listed.split(","))
    count = os.environ.get("SLURM_GPUS_ON_NODE", "")  # In a step, it counts only the GPUs of that step.
    if count.isdecimal():
        return int(count)
    return 0
