"""The routes of `compress`: a sum over the ranks that crosses the network once per node.

A vector is cut into *lanes*, as many as the smallest node has ranks. Rank l of each node *carries* lane l: it collects its node's
sum of that lane, exchanges it with the lane's carriers on the other nodes, and spreads the result over its node.

Every transfer is an all-to-all call on the model's own process group, with empty messages for the ranks that it does not concern.
New groups would need the help of all ranks of the job, also of those that do not train this model.
"""

import hashlib
import os
import socket
from collections import deque
from collections.abc import Callable, Generator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.host import ranks_by

Transfer = Generator[None, None, Tensor]
"""A generator that yields while a collective call is in flight, and returns what has arrived."""
_recent_calls: deque[Any] = deque(maxlen=8)


def kept_alive(work: Any) -> Any:
    """Keep the last collective calls alive. Gloo's thread may otherwise free their tensors while Python exits, and abort."""
    _recent_calls.append(work)
    return work


def _sum(terms: Tensor) -> Tensor:
    return terms.sum(dim=0)


class Nodes:
    """This rank's place among the nodes of a process group. On a single node, each rank counts as a node. COLLECTIVE.

    Attributes:
        count: The number of nodes.
        lanes: The number of lanes.
        local: The ranks of this node.
        carriers: The ranks that carry this rank's lane, in ascending order. It is empty if this rank carries none.
    """

    def __init__(self, group: Any, device: torch.device):
        self.group = group
        self.rank = dist.get_rank(group)
        self.ranks = dist.get_world_size(group)
        # Containers on different machines can have one host name, but torchrun numbers them.
        name = f"{socket.gethostname()} {os.environ.get('GROUP_RANK')}"
        by_name = ranks_by(gather(hash_of(name), group, device))
        nodes = list(by_name.values())
        if len(nodes) == 1:
            nodes = [[rank] for rank in range(self.ranks)]
        self.count = len(nodes)
        self.lanes = min(map(len, nodes))
        self.local = next(node for node in nodes if self.rank in node)
        lane = self.local.index(self.rank)
        self.carriers = sorted(node[lane] for node in nodes) if lane < self.lanes else []

    def collect(self, slices: Tensor, total: Callable[[Tensor], Tensor] = _sum) -> Transfer:
        """Sum (lanes · count, width) over this node. Return this rank's lane, with a row for each of `carriers`."""
        if self.count == self.ranks:
            return slices
        width = slices.shape[1]
        senders = self.local if self.carriers else []
        terms = yield from self._transfer(slices.view(self.lanes, -1), self.local[: self.lanes], senders)
        if not senders:
            return terms.view(0, width)
        return total(terms.view(len(senders), len(self.carriers), width))

    def exchange(self, rows: Tensor) -> Transfer:
        """Send a row to each of `carriers`, and return a row from each."""
        return self._transfer(rows, self.carriers, self.carriers)

    def spread(self, lane: Tensor) -> Transfer:
        """Send this rank's lane to its node, and return all lanes, (lanes · count, width)."""
        if self.count == self.ranks:
            return lane
        width = lane.shape[1]
        receivers = self.local if self.carriers else []
        copies = lane.repeat(len(receivers), 1).view(len(receivers), self.count * width)
        lanes = yield from self._transfer(copies, receivers, self.local[: self.lanes])
        return lanes.view(-1, width)

    def _transfer(self, outgoing: Tensor, receivers: list[int], senders: list[int]) -> Transfer:
        incoming = outgoing.new_empty(len(senders), outgoing.shape[1])
        rows_in = self._one_row_each(senders)
        rows_out = self._one_row_each(receivers)
        work = kept_alive(
            dist.all_to_all_single(incoming, outgoing, rows_in, rows_out, group=self.group, async_op=True)
        )
        yield
        work.wait()  # With NCCL the current stream waits, and the host does not.
        return incoming

    def _one_row_each(self, ranks: list[int]) -> list[int]:
        rows = [0] * self.ranks
        for rank in ranks:
            rows[rank] = 1
        return rows


def hash_of(text: str) -> int:
    """Return a hash that fits into an int64, and is the same in all processes."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "little")


def gather(number: int, group: Any, device: Any) -> list[int]:
    """Return the number of each rank. COLLECTIVE."""
    numbers = torch.zeros(dist.get_world_size(group), dtype=torch.int64, device=device)
    numbers[dist.get_rank(group)] = number
    kept_alive(dist.all_reduce(numbers, group=group, async_op=True)).wait()
    return list(numbers.tolist())
