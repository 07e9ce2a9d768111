"""The mean of the ranks' current weights, for about the bytes of one exchange of all parts.

The common model lacks the last steps, and whatever the script has done to the weights. The ranks first compare short
hashes. Each block of 256 entries then takes one of three routes:

- If it is equal on all ranks, nothing is sent.
- If it is within a few ordinary steps of the common model on all ranks, the distances are averaged with compression.
- Otherwise it is averaged without compression. So is a block with zeros that the common model lacks, or one that is partly
  equal on all ranks, because the compression error would move these entries.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.kernels.primal_dual import BLOCK
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.coded_mean import rounded_mean
from decentral.networks.tensors import tensor_of
from decentral.state import Array
from decentral.torch import tensors
from decentral.torch.loop.engines.gossip_buckets import Bucket
from decentral.torch.loop.model.parameters import Exchanged

RUNS = 4
"""A block's summary has the hashes of this many runs of trained entries, and then two further numbers."""
UNTRAINED_HASH = RUNS
IS_NEAR = RUNS + 1
PRIME = 65521
EXACT_BLOCKS = 1 << 14
"""No further bucket starts while so many blocks travel without compression, because they take several copies."""


@dataclass
class CurrentMean:
    """Averages tensors that have the shapes of the parameters, in place.

    Attributes:
        target_of: Returns the tensor for a parameter, or None to leave it out.
        reach_of: Returns how far ordinary steps take a parameter from the common model, as the root mean square in a block.
    """

    hood: Neighborhood
    compressor: Any
    target_of: Callable[[Exchanged], Tensor | None]
    reach_of: Callable[[Exchanged], float]

    def write(self, buckets: list[Bucket]) -> None:
        """This call is COLLECTIVE. The buckets travel together, so that they share their round trips."""
        summaries = [self._summary(bucket) for bucket in buckets]
        comparisons = [self._start_reduction(summary, _is_equal) for summary in summaries]
        completions = []
        exact_blocks = 0
        for bucket, summary, comparison in zip(buckets, summaries, comparisons, strict=True):
            is_compressed, is_exact = _routes(bucket, summary, comparison().astype(bool))
            if is_compressed.any():
                completions.append(self._start_compressed(bucket, torch.from_numpy(is_compressed).to(bucket.home)))
            if is_exact.any():
                completions.append(self._start_exact(bucket, torch.from_numpy(is_exact).to(bucket.home)))
                exact_blocks += is_exact.sum()
            if exact_blocks >= EXACT_BLOCKS or bucket is buckets[-1]:
                exact_blocks = 0
                while completions:
                    completions.pop(0)()

    def _read(self, bucket: Bucket) -> Tensor:
        with bucket.row(self.target_of) as row:
            return _by_block(row)

    def _store(self, bucket: Bucket, blocks: Tensor) -> None:
        with bucket.row(self.target_of, write=True) as row:
            row.copy_(blocks.view(1, -1)[:, : bucket.width])

    def _summary(self, bucket: Bucket) -> Array:
        x = self._read(bucket)
        is_trained = _is_trained(bucket)
        distance = torch.where(is_trained, x - _by_block(bucket.replicas), 0)
        reach = bucket.zeros(1, bucket.blocks)[0]
        for piece in bucket.pieces:
            reach[piece.blocks] = self.reach_of(piece.parameter)
        is_near = distance.norm(dim=1) < reach * is_trained.sum(dim=1).sqrt()
        is_near &= ~((x == 0) & (distance != 0)).any(dim=1)
        of_runs = _hashes(torch.where(is_trained, x, 0), RUNS)
        of_untrained = _hashes(torch.where(is_trained, 0, x), 1)
        return torch.cat([of_runs, of_untrained, is_near[:, None]], dim=1).cpu().numpy().astype(np.uint16)

    def _start_compressed(self, bucket: Bucket, chosen: Tensor) -> Callable[[], None]:
        distance = torch.where(_is_trained(bucket), self._read(bucket) - _by_block(bucket.replicas), 0)
        row = tensors.as_array(distance[chosen].view(1, -1))
        message = self.hood.to_neighbors(self.compressor, row, bucket.pieces[0].number, 2)
        started = self.hood.start_mean(message, back=self.compressor)

        def complete() -> None:
            mean = _by_block(bucket.replicas)[chosen] + tensor_of(self.hood.finish_mean(started)).view(-1, BLOCK)
            x = self._read(bucket)
            x[chosen] = torch.where(_is_trained(bucket)[chosen], mean, x[chosen])
            self._store(bucket, x)

        return complete

    def _start_exact(self, bucket: Bucket, chosen: Tensor) -> Callable[[], None]:
        wait = self._start_reduction(self._read(bucket)[chosen].cpu().numpy(), _exact_mean)

        def complete() -> None:
            x = self._read(bucket)
            x[chosen] = torch.from_numpy(wait()).to(x)
            self._store(bucket, x)

        return complete

    def _start_reduction(self, own: Array, reduce: Callable[[Array], Array]) -> Callable[[], Array]:
        """Start to reduce the ranks' arrays entry by entry. `reduce` gets a row for each rank, and returns one row."""
        agents = self.hood.graph.n_agents
        shape, size = own.shape, own.size
        ranges = np.pad(own.reshape(-1), (0, -size % agents)).reshape(1, agents, -1)
        wait = self.hood.start_by_ranges([ranges], lambda every: [reduce(every[:, 0])], 0)
        return lambda: wait()[0].reshape(-1)[:size].reshape(shape)


def _routes(bucket: Bucket, summary: Array, is_equal: Array) -> tuple[Array, Array]:
    """Return which blocks are averaged with compression, and which without."""
    has_entries = _is_trained(bucket).view(bucket.blocks, RUNS, -1).any(dim=2).cpu().numpy()
    equal_runs = is_equal[:, :RUNS] & has_entries
    is_partly_equal = equal_runs.any(axis=1)
    is_partly_equal[1:] |= equal_runs[:-1, -1]  # Equal rows may reach into the adjacent blocks.
    is_partly_equal[:-1] |= equal_runs[1:, 0]
    is_near = is_equal[:, IS_NEAR] & (summary[:, IS_NEAR] == 1)
    differs = ~is_equal[:, :IS_NEAR].all(axis=1)
    is_compressed = differs & is_near & is_equal[:, UNTRAINED_HASH] & ~is_partly_equal
    return is_compressed, differs & ~is_compressed


def _by_block(row: Tensor) -> Tensor:
    """Return a copy of a bucket's row with the shape (blocks, BLOCK), padded with zeros."""
    return torch.nn.functional.pad(row[0], (0, -row.shape[1] % BLOCK)).view(-1, BLOCK)


def _is_trained(bucket: Bucket) -> Tensor:
    is_left_out = bucket.zeros(1, bucket.width, torch.bool).index_fill_(1, bucket.padding, True)
    if bucket.untrained is not None:
        is_left_out |= bucket.untrained
    return _by_block(~is_left_out)


def _hashes(blocks: Tensor, runs: int) -> Tensor:
    """Return 16 bits for each run. After a collision a tensor still differs between the ranks, which `averaging` notices."""
    words = blocks.view(torch.int16).view(len(blocks), runs, -1)
    return (words * tensors.hash_factors(blocks.device)[: words.shape[2]]).sum(dim=2) % PRIME


def _is_equal(rows: Array) -> Array:
    return (rows == rows[0]).all(axis=0, keepdims=True).astype(rows.dtype)


def _exact_mean(rows: Array) -> Array:
    return np.where(_is_equal(rows), rows[:1], rounded_mean(rows))
