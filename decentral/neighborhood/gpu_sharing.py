"""This module warns if the ranks of a job are spread badly over its GPUs."""

from __future__ import annotations

import os
from collections import defaultdict
from typing import Any

from decentral import logs

log = logs.Logger(__name__, stderr=True)


def warn_of_idle_gpus(comm: Any, number: int, visible: int) -> None:
    """Warn on rank 0 if ranks share a GPU while another GPU has no rank. This call is COLLECTIVE.

    `number` is the index of this rank's GPU, and `visible` is how many GPUs it sees, which may be 0.
    """
    own = (os.uname().nodename, os.environ.get("CUDA_VISIBLE_DEVICES"), visible, number)
    groups = defaultdict(list)  # Indices are comparable only among ranks that see the same GPUs.
    for host, selection, count, index in comm.allgather(own):
        if count:
            groups[host, selection, count].append(index)
    crowded = [host for (host, _, _), used in groups.items() if len(set(used)) < len(used)]
    idle = [host for (host, _, count), used in groups.items() if len(set(used)) < count]
    if crowded and idle and comm.rank == 0:
        log.warning(
            f"ranks share a GPU on {crowded[0]}, while a GPU on {idle[0]} has no rank. Start one rank per GPU on each "
            "host (in Slurm, with --ntasks-per-node), and do not give all ranks the same GPU number"
        )
