"""A 4-bit hook of DistributedDataParallel, kept for programs written against 0.3.0. Use `decentral.torch.compress`."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch
import torch.distributed as dist

from decentral.algorithms.primal_dual import FOUR_BITS
from decentral.random import Key, Purpose


class FourBitAllReduce:
    """Each rank gets one slice of all quantized gradients, and returns their quantized mean to all.

    A thread reduces the buckets in their order, so that this overlaps the backward pass.
    """

    def __init__(self) -> None:
        self._worker = ThreadPoolExecutor(1)
        self.bytes_sent = 0

    def reduce(self, gradient: torch.Tensor) -> torch.Tensor:
        ranks = dist.get_world_size()
        width = -(-len(gradient) // ranks)
        slices = torch.nn.functional.pad(gradient, (0, ranks * width - len(gradient))).view(ranks, width)
        outgoing = _encode(slices.numpy())
        incoming = torch.empty_like(outgoing)
        dist.all_to_all_single(incoming, outgoing)
        mean = FOUR_BITS.decode(incoming.numpy(), width, np.float32).mean(axis=0, keepdims=True)
        dist.all_gather(list(incoming.split(1)), _encode(mean))
        self.bytes_sent += 2 * (ranks - 1) * outgoing.shape[1]
        means = torch.from_numpy(FOUR_BITS.decode(incoming.numpy(), width, np.float32))
        return gradient.copy_(means.reshape(-1)[: len(gradient)])

    def start(self, gradient: torch.Tensor) -> torch.futures.Future[torch.Tensor]:
        submitted = torch.futures.Future()
        self._worker.submit(self.reduce, gradient).add_done_callback(submitted.set_result)
        return submitted.then(lambda done: done.value().result())


def _encode(rows: np.ndarray) -> torch.Tensor:
    return torch.from_numpy(FOUR_BITS.encode(rows, Key(0, Purpose.AGENT_MESSAGE, 0, np.arange(len(rows)))))


def hook(state: FourBitAllReduce, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """DistributedDataParallel reads these annotations, so they must not be strings."""
    return state.start(bucket.buffer())
