"""The mean of gradients over the ranks, as `compress` computes it. It takes two sums:

1. Unquantized: the vectors, the norms from which `gradient_scales` computes the scales of the matrices, and the votes and
   factors of `gradient_history`.
2. Quantized by `eden` between the nodes: the scaled matrices.

In both, each node receives one slice from all others, adds its own, and sends the sum to all. So all ranks get the same bits.
These two hops send as many entries as a ring of the N nodes, whose 2 (N − 1) hops would each queue behind other buckets.
"""

import math
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from functools import reduce
from typing import Protocol

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from decentral import kernels
from decentral.compressors import rotated
from decentral.errors import ConfigError, TransportError
from decentral.torch import gpus, tensors
from decentral.torch.ddp.gradient_history import Finding, GradientHistory
from decentral.torch.ddp.gradient_scales import Scale, norms_of
from decentral.torch.ddp.nodes import Nodes, Transfer, kept_alive

Stages = Iterator[None]
"""A generator that yields while a collective call is in flight."""
PIECE = 1 << 24
"""A piece is full with this many entries. That bounds the float32 copies when DDP's first bucket holds the whole model."""


class State(Protocol):
    bits: int
    bytes_sent: int
    bytes_uncompressed: int


@dataclass
class _Piece:
    """Gradients that are averaged together."""

    matrices: list[Tensor] = field(default_factory=list)
    vectors: list[Tensor] = field(default_factory=list)
    entries: int = 0


class QuantizedMean:
    """Replaces a buffer by its mean over the ranks, and counts the bytes in `state`.

    Args:
        histories: Those of the matrices that have one, by the matrix's id.
    """

    def __init__(self, state: State, nodes: Nodes, histories: dict[int, GradientHistory] | None = None):
        self.histories = histories or {}
        self.state = state
        self.nodes = nodes
        self.slices = nodes.lanes * nodes.count

    def stages(self, buffer: Tensor, views: list[Tensor]) -> Stages:
        """Average the buffer. `views` covers it with matrices, which are quantized, and vectors, or is empty."""
        self.state.bytes_uncompressed += self._ring_bytes(buffer)
        if all(view.ndim == 1 for view in views):
            yield from self._all_reduce(buffer)
            return
        _prepare_device(buffer)
        for piece in _pieces(views):
            yield from self._average(piece.matrices, piece.vectors)

    def _average(self, matrices: list[Tensor], vectors: list[Tensor]) -> Stages:
        followed = [(matrix, self.histories[id(matrix)]) for matrix in matrices if id(matrix) in self.histories]
        factors = [history.take_out_last_mean(matrix) for matrix, history in followed]
        parts = [*map(norms_of, matrices), *(vector.float() for vector in vectors)]
        parts.append(_votes([history for _, history in followed], like=parts[0]))
        parts += [factor for factor in factors if factor is not None]
        exact = yield from self._unquantized_mean(torch.cat(parts))
        means = iter(torch.split(exact, [len(part) for part in parts]))
        scales = [Scale.from_norms(next(means), matrix) for matrix in matrices]
        for vector in vectors:
            vector.copy_(next(means))
        if not matrices:
            return
        for (_, history), shares in zip(followed, next(means).view(-1, len(Finding)), strict=True):
            history.count_votes(shares, self.nodes.ranks)

        masked = [matrix for matrix, history in followed if Finding.MASKED in history.agreed]
        zeros = yield from self._common_zeros(masked)
        messages = yield from self._quantized_sum(matrices, scales, self._seeds(exact))
        slices, by_matrix = self._new_slices(matrices)
        _decode(messages, self.state.bits, out=slices)
        for matrix, scale, scaled in zip(matrices, scales, by_matrix, strict=True):
            scale.multiply(scaled, out=matrix)
        for matrix, is_zero in zip(masked, zeros, strict=True):
            matrix.masked_fill_(is_zero.view(matrix.shape), 0)
        for (matrix, history), factor in zip(followed, factors, strict=True):
            history.add_last_mean(matrix, None if factor is None else next(means))

    def _common_zeros(self, matrices: list[Tensor]) -> Generator[None, None, tuple[Tensor, ...]]:
        """Return which entries of each matrix are zero on all ranks. That takes one bit for each."""
        if not matrices:
            return ()
        sizes = [matrix.numel() for matrix in matrices]
        nonzero = torch.cat([matrix.bool().view(-1) for matrix in matrices]).view(torch.uint8)
        planes = torch.nn.functional.pad(nonzero, (0, -len(nonzero) % (8 * self.slices))).view(8, -1)
        packed = _union(plane << bit for bit, plane in enumerate(planes))
        lane = yield from self.nodes.collect(packed.view(self.slices, -1), _union)
        terms = yield from self._exchange(lane)
        if len(terms):
            lane[:] = _union(terms)
        lane = yield from self._exchange(lane)
        packed = (yield from self.nodes.spread(lane)).view(-1)
        unpacked = torch.cat([packed & (1 << bit) for bit in range(8)])
        return torch.split(unpacked[: sum(sizes)].logical_not(), sizes)

    def _unquantized_mean(self, values: Tensor) -> Transfer:
        padded = torch.nn.functional.pad(values / self.nodes.ranks, (0, -len(values) % self.slices))
        lane = yield from self.nodes.collect(padded.view(self.slices, -1))
        terms = yield from self._exchange(lane)
        lane[:] = terms.sum(dim=0)
        lane = yield from self._exchange(lane)
        slices = yield from self.nodes.spread(lane)
        return slices.view(-1)[: len(values)]

    def _quantized_sum(self, matrices: list[Tensor], scales: list[Scale], seeds: Tensor) -> Transfer:
        """Return the sum of the scaled matrices over the ranks, as a message for each slice."""
        bits = self.state.bits
        carriers = self.nodes.carriers
        lane = yield from self.nodes.collect(self._scaled(matrices, scales))
        outgoing = lane.new_zeros(len(carriers), rotated.row_bytes(lane.shape[1], bits), dtype=torch.uint8)
        if carriers:
            own = carriers.index(self.nodes.rank)
            _encode(lane[:own], seeds[:own], bits, out=outgoing[:own])
            _encode(lane[own + 1 :], seeds[own + 1 :], bits, out=outgoing[own + 1 :])
            total = lane[own, None].clone()
        del lane  # It would stay in memory while the messages travel.
        incoming = yield from self._exchange(outgoing)
        if carriers:
            for other in range(len(carriers)):
                if other != own:
                    _decode(incoming[other, None], bits, out=total, add=True)
            _encode(total, seeds[own, None], bits, out=outgoing[:1])
            outgoing[1:] = outgoing[0]
        del incoming
        sums = yield from self._exchange(outgoing)
        return (yield from self.nodes.spread(sums))

    def _scaled(self, matrices: list[Tensor], scales: list[Scale]) -> Tensor:
        slices, by_matrix = self._new_slices(matrices)
        for matrix, scale, scaled in zip(matrices, scales, by_matrix, strict=True):
            scale.divide(matrix, self.nodes.ranks, out=scaled)
        return slices

    def _new_slices(self, matrices: list[Tensor]) -> tuple[Tensor, tuple[Tensor, ...]]:
        """Return room for the matrices, as slices of whole blocks that are padded with zeros, and its view for each matrix."""
        sizes = [matrix.numel() for matrix in matrices]
        entries = sum(sizes)
        width = rotated.BLOCK * math.ceil(entries / (self.slices * rotated.BLOCK))
        slices = matrices[0].new_empty(self.slices, width, dtype=torch.float32)
        slices.view(-1)[entries:].zero_()
        return slices, torch.split(slices.view(-1)[:entries], sizes)

    def _seeds(self, exact: Tensor) -> Tensor:
        """Return a seed for each node. They are a checksum of the gradients, so no counter must be saved to resume."""
        checksum = exact.view(torch.int32).sum()
        numbers = self.nodes.rank * self.nodes.count + torch.arange(self.nodes.count, device=exact.device)
        return ((checksum + numbers) % 2**31).int()

    def _exchange(self, rows: Tensor) -> Transfer:
        self.state.bytes_sent += rows[1:].nbytes  # One row stays here.
        return self.nodes.exchange(rows)

    def _all_reduce(self, values: Tensor) -> Stages:
        """Replace the values by their mean. Like DDP, it divides first, so that 16-bit sums do not overflow."""
        self.state.bytes_sent += self._ring_bytes(values)
        values.div_(self.nodes.ranks)
        work = kept_alive(dist.all_reduce(values, group=self.nodes.group, async_op=True))
        yield
        work.wait()

    def _ring_bytes(self, values: Tensor) -> int:
        """Return this rank's share of the bytes that leave its node in a ring all-reduce."""
        ranks = self.nodes.ranks
        if values.is_sparse:  # These are all-gathered.
            by_node = (ranks - 1) * (values._values().nbytes + values._indices().nbytes)
        else:
            by_node = 2 * (ranks - 1) * values.nbytes // ranks
        return by_node // len(self.nodes.local)


def _votes(histories: list[GradientHistory], like: Tensor) -> Tensor:
    if any(history.votes for history in histories):
        return like.new_tensor([finding in history.votes for history in histories for finding in Finding])
    return like.new_zeros(len(histories) * len(Finding))  # This needs no copy to a GPU.


def _union(bits: Iterable[Tensor]) -> Tensor:
    return reduce(torch.bitwise_or, bits)


def _pieces(views: list[Tensor]) -> list[_Piece]:
    pieces = [_Piece()]
    for view in views:
        if pieces[-1].entries >= PIECE and view.numel():
            pieces.append(_Piece())
        piece = pieces[-1]
        piece.entries += view.numel()
        if view.ndim == 2:
            piece.matrices.append(view)
        else:
            piece.vectors.append(view)
    return pieces


def _prepare_device(buffer: Tensor) -> None:
    if buffer.device.type != "cpu" and not tensors.on_device(buffer):
        from decentral.kernels.devices import install_advice

        raise ConfigError(
            f"compress needs a CPU, or CUDA with CuPy, for gradients on {buffer.device}: {install_advice()}"
        )
    tensors.select_device(buffer)


def _encode(rows: Tensor, seeds: Tensor, bits: int, out: Tensor) -> None:
    if not len(rows):
        return
    with gpus.using(tensors.gpu_of(rows)):
        values = tensors.as_array(rows)
        backend = kernels.eden_of(values) or rotated
        backend.eden_encode(tensors.as_array(seeds).view(np.uint32), values, None, tensors.as_array(out), bits)


def _decode(messages: Tensor, bits: int, out: Tensor, add: bool = False) -> None:
    """Write the decoded messages to the rows of `out`, or add them."""
    with gpus.using(tensors.gpu_of(out)):
        rows = tensors.as_array(out)
        payload = tensors.as_array(messages)
        backend = kernels.eden_of(payload) or rotated
        if not backend.eden_decode(payload, rows if add else None, None if add else rows, bits, 1.0):
            raise TransportError("a compressed gradient is damaged: run the same version of decentral on all ranks")
