"""The ranks of one host that each hold the whole model of their agent, and keep their copies identical.

They step with the same gradient, so they can divide the exchange. Each sends a share, and hands its result to the others.
They talk through `torch.distributed`, so that GPUs use NCCL. Their group does not depend on a default process group, which
the script remains free to create and destroy.
"""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from decentral.launcher import launched_rank
from decentral.neighborhood.ranks import Ranks
from decentral.transport.progress import rest
from decentral.transport.watchdog import watch

NO_TIMEOUT = timedelta(days=7)
EXTRA_SECONDS = 10
"""The group's timeout is this much longer than that of `join`. Only it can end a transfer that is stuck on the GPUs."""


class Siblings:
    """The group of such ranks. Creating it is COLLECTIVE among them. By default, a rank is alone.

    Attributes:
        lane: The number of this rank among them.
    """

    def __init__(self, ranks: Ranks | None = None, device: torch.device | None = None):
        self.ranks = ranks or Ranks()
        self.lane = self.ranks.rank
        self.size = self.ranks.size
        self._device = device
        self._group: Any = None
        if device is not None and self.size > 1:
            self._group = _process_group(self.ranks, device)

    def meet(self) -> None:
        """Wait for the others before a transfer. One may be waiting for the network, which the group's timeout must not count."""
        request = self.ranks.comm.Ibarrier()
        begun = time.monotonic()
        with watch("within its agent"):
            while not request.Test():
                rest(time.monotonic() - begun)

    def broadcast(self, t: Tensor, lane: int) -> None:
        """Overwrite a contiguous tensor with that of one rank."""
        if self.size > 1 and t.numel():
            with self._beside_model(t) as moved:
                self._group.broadcast(moved.view(torch.uint8), lane).wait()

    def average(self, t: Tensor) -> None:
        """Overwrite a contiguous tensor with its mean."""
        with self._beside_model(t) as moved:
            self._group.allreduce([moved.div_(self.size)]).wait()

    @contextmanager
    def _beside_model(self, t: Tensor) -> Iterator[Tensor]:
        moved = t.to(self._device)
        with watch("within its agent"):
            yield moved
        if moved is not t:
            t.copy_(moved)

    def largest(self, numbers: list[Any]) -> Any:
        """Return the largest of each of the ranks' integers. Unlike in MPI's blocking calls, a waiting rank leaves its core."""
        from decentral.transport.mpi import MPI  # It starts MPI.

        largest = np.array(numbers, np.int32)
        request = self.ranks.comm.Iallreduce(MPI.IN_PLACE, largest, op=MPI.MAX)
        begun = time.monotonic()
        while not request.Test():
            waited = time.monotonic() - begun
            if 0 < watch.limit < waited:
                watch.end(
                    f"decentral: rank {launched_rank()} has waited {waited:.0f} s for the gradients of its host. With "
                    f'agent="host", all ranks of a host must make the same steps. {watch.limit_text()}'
                )
            rest(waited)
        return largest.tolist()

    def close(self) -> None:
        if hasattr(self._group, "shutdown"):
            self._group.shutdown()
        self._group = None


def _process_group(ranks: Ranks, device: torch.device) -> Any:
    timeout = NO_TIMEOUT
    if 0 < watch.limit < NO_TIMEOUT.total_seconds():
        timeout = timedelta(seconds=watch.limit + EXTRA_SECONDS)
    path = ""
    if ranks.rank == 0:
        descriptor, path = tempfile.mkstemp(prefix="decentral-agent-")  # The store removes it.
        os.close(descriptor)
    store = dist.FileStore(ranks.all_gather(path)[0], ranks.size)
    if device.type == "cuda" and dist.is_nccl_available():
        gpus = ranks.all_gather(str(torch.cuda.get_device_properties(device).uuid))
        if len(set(gpus)) == ranks.size:  # NCCL refuses ranks that share a GPU.
            return dist.ProcessGroupNCCL(store, ranks.rank, ranks.size, timeout)
    return dist.ProcessGroupGloo(store, ranks.rank, ranks.size, timeout)
