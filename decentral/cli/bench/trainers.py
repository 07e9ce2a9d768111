"""One training loop under DistributedDataParallel, its communication hooks and `decentral.torch.join`."""

import atexit
import gc
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from decentral.neighborhood.ranks import Ranks, fail_together
from decentral.state import Array
from decentral.torch import compress, join
from decentral.transport.collectives import all_gather_values

ALONE, DDP, FP16, FOUR_BITS, POWER_SGD = "alone", "DDP", "DDP, fp16", "DDP, 4 bits", "DDP, PowerSGD"
COMPRESSED = {FOUR_BITS: 4, "DDP, 2 bits": 2}
"""The bits of the variants that use `compress`."""
JOINS: dict[str, dict[str, Any]] = {
    "join, default": {},
    "join, common model": {
        "algorithm": "lt-admm-cc",
        "compressor": "eden:2",
        "exchange": "mean",
        "parts": 6,
        "delay": 2,
    },
    "join": {"algorithm": "pairs"},
    "join, delay=True": {"algorithm": "pairs", "delay": True},
    "join, primal-dual": {"algorithm": "primal-dual"},
}
VARIANTS = (ALONE, DDP, FP16, *COMPRESSED, POWER_SGD, *JOINS)
UNCOMPRESSED = 2
"""Steps before PowerSGD begins to compress: the fewest that PyTorch allows with error feedback."""
TIMEOUT = timedelta(minutes=5)


@contextmanager
def process_group() -> Iterator[Any]:
    """Start gloo on the ranks of the launcher, with one thread each, and yield their MPI communicator. COLLECTIVE.

    Rank 0 takes a free port and broadcasts it with its host name. Set GLOO_SOCKET_IFNAME on hosts whose own name resolves to a
    loopback address.
    """
    comm = Ranks.start().comm.comm
    fail_together()
    torch.set_num_threads(1)
    hosts = all_gather_values(comm, socket.gethostname())
    host = hosts[0] if len(set(hosts)) > 1 else "127.0.0.1"
    if comm.rank == 0:
        store = dist.TCPStore(host, 0, comm.size, is_master=True, timeout=TIMEOUT, wait_for_workers=False)
        all_gather_values(comm, store.port)
    else:
        store = dist.TCPStore(host, all_gather_values(comm, None)[0], comm.size, timeout=TIMEOUT)
    dist.init_process_group("gloo", store=store, rank=comm.rank, world_size=comm.size, timeout=TIMEOUT)
    gc.freeze()  # no variant pays for a scan of the objects that the imports have made
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as leaks.
    yield comm
    comm.Barrier()  # not after an error, where the other ranks may never arrive
    dist.destroy_process_group()


def model_bytes(model: torch.nn.Module) -> int:
    """The size of one copy of the parameters."""
    return sum(p.nbytes for p in model.parameters())


@dataclass
class Trainer:
    """A trainer of a language model that communicates as `variant` says: not at all, by DistributedDataParallel or by `join`.

    Use it inside the context `process_group`. All ranks must call each method.
    """

    variant: str
    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    join_keys: dict[str, Any] | None = None
    """The arguments of `join` for a variant that is not in `JOINS`."""

    def __post_init__(self) -> None:
        self._forward, self._steps = self.model, 0
        keys = JOINS.get(self.variant, self.join_keys)
        self.peers = None
        if keys is not None:
            self.peers = join(self.model, self.optimizer, **keys)
        if self.variant not in (DDP, FP16, *COMPRESSED, POWER_SGD):
            return
        # Six buckets or more overlap the backward pass. PowerSGD gets one: with several, gloo may order its all-reduces
        # differently on different ranks.
        whole = model_bytes(self.model) / 2**20
        bucket = 2 * whole if self.variant == POWER_SGD else min(8, whole / 6)
        self._forward = torch.nn.parallel.DistributedDataParallel(
            self.model, gradient_as_bucket_view=True, bucket_cap_mb=bucket
        )
        if self.variant == FP16:
            self._forward.register_comm_hook(None, default_hooks.fp16_compress_hook)
        elif self.variant in COMPRESSED:
            compress(self._forward, COMPRESSED[self.variant])
        elif self.variant == POWER_SGD:
            self._power = powerSGD_hook.PowerSGDState(
                None, matrix_approximation_rank=4, start_powerSGD_iter=UNCOMPRESSED
            )
            self._forward.register_comm_hook(self._power, powerSGD_hook.powerSGD_hook)

    def step(self, x: torch.Tensor, y: torch.Tensor) -> None:
        """Make one optimizer step on the cross-entropy of predicting the tokens y from x."""
        torch.nn.functional.cross_entropy(self._forward(x).flatten(0, 1), y.flatten()).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self._steps += 1

    def close(self) -> None:
        """Complete the exchange that is still under way."""
        if self.peers is not None:
            self.peers.close(average=False)

    def bytes_per_step(self) -> float:
        """The payload that this rank sends: counted for `join` and `compress`, and otherwise that of a ring all-reduce."""
        if self.peers is not None:
            return self.peers.metrics()["bytes_sent"] / self._steps
        if self.variant in COMPRESSED:
            return self._forward.compression_state.bytes_sent / self._steps
        if self.variant == POWER_SGD:
            reduced = 4 * self._power.total_numel_after_compression / (self._steps - UNCOMPRESSED)
        else:
            reduced = model_bytes(self.model) * {ALONE: 0, DDP: 1, FP16: 0.5}[self.variant]
        return float(2 * reduced * (1 - 1 / dist.get_world_size()))


class Stopwatch:
    """Times from a common start, without synchronizing the ranks in between. COLLECTIVE, except `mark`."""

    def __init__(self, comm: Any):
        self._comm, self._marks = comm, list[float]()
        comm.Barrier()
        self._start = time.perf_counter()

    def mark(self) -> None:
        """Note the time on this rank."""
        self._marks.append(time.perf_counter() - self._start)

    def slowest(self) -> Array:
        """For each mark, the seconds after which the last rank reached it."""
        seconds: Array = np.max(all_gather_values(self._comm, self._marks), axis=0)
        return seconds
