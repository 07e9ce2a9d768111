"""This module groups a model's parameters into buckets, each of which the method "pairs" sends as one message.

Parameters are quantized in *blocks* of 256 entries. A block's *unit* is the spacing of its quantization grid. The unit
follows from the block's *reach*, a decaying maximum of its differences from the partner. `kernels/pairs.py` describes
the arrays.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate, groupby, pairwise
from typing import Any

import numpy as np
import torch

from decentral import kernels
from decentral.kernels import pairs as passes
from decentral.kernels.primal_dual import BLOCK
from decentral.state import Array
from decentral.torch import gpus, tensors
from decentral.torch.loop.model.parameters import Exchanged, Span
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.pairs.gains import Gains
from decentral.torch.loop.ranks.link import Steps

BUCKET = 1 << 19
"""On a CPU, a bucket is filled until it holds at least this many parameter entries."""
BUCKET_ON_GPU = 3 << 23
"""On a GPU, a bucket is filled until it holds at least this many parameter entries.

Even if its last piece exceeds this limit, its message fits a 16 MiB block of CuPy's pinned memory pool.
"""
BYTES_PER_BLOCK = 4 + BLOCK // 2

Spans = list[tuple[Exchanged, Span]]


@dataclass(frozen=True)
class Piece:
    """A range of one parameter's entries, and the indices of its quantization blocks (256 entries each) in a bucket."""

    parameter: Exchanged
    span: Span
    blocks: slice


@dataclass
class Differences:
    """The data from which two partners decode the quantized difference of their parameters in one bucket (one message).

    The fields are the first arguments of `kernels.pairs.apply`: both ranks' 4-bit codes, each block's row in `repaired` or
    -1, the integer differences of the blocks that needed more bits, and each block's quantization step.
    """

    codes: Array
    other_codes: Array
    rows: Array
    repaired: Array
    unit: Array


class Bucket:
    """A bucket holds consecutive ranges of parameters on one device, whose quantized values are sent as one message.

    Attributes:
        reaches: A decaying maximum of the differences from the partner, which determines the quantization step. It has
            a column for each block of 256 entries, and a row (`slot`) for each matching of the graph, that is, for
            each of the pairings of ranks that the exchanges cycle through.
    """

    def __init__(self, spans: Spans, reaches: torch.Tensor):
        self.pieces = []
        self.blocks = 0
        for parameter, span in spans:
            count = span.block_count
            self.pieces.append(Piece(parameter, span, slice(self.blocks, self.blocks + count)))
            self.blocks += count
        self.gpu = spans[0][0].gpu
        self.reaches = reaches

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Array:
        with gpus.using(self.gpu):
            return (np.empty if self.gpu is None else kernels.device.empty)(shape, dtype)

    def empty_differences(self, repairs: int) -> Differences:
        codes = [self.empty((self.blocks, BLOCK // 2), np.uint8) for _ in range(2)]
        rows = self.empty((self.blocks,), np.int32)
        repaired = self.empty((repairs, BLOCK), np.int32)
        return Differences(codes[0], codes[1], rows, repaired, self.empty((self.blocks,), np.uint16))

    def to_host(self, array: Array) -> Array:
        with gpus.using(self.gpu):
            return array if self.gpu is None else kernels.device.fetch(array)[0]

    def to_home(self, array: Array) -> Array:
        with gpus.using(self.gpu):
            return array if self.gpu is None else kernels.device.give(array)

    def download(self, array: Array) -> Steps[Array]:
        """Copy an array to the host in a coroutine that yields until the copy is complete, so that other buckets and MPI can progress."""
        if self.gpu is None:
            return array
        with gpus.using(self.gpu):
            copy = kernels.device.start_fetch(array)
            event = gpus.record_event(self.gpu)
        while not event.query():  # type: ignore[no-untyped-call]
            yield
        return copy

    def propose(self, slot: int, unit: Array) -> None:
        """Write into `unit` the quantization step that this rank proposes for each block of 256 entries.

        `slot` is the index of the matching (the pairing of ranks) that this exchange uses.
        """
        reach = tensors.as_array(self.reaches[slot])
        for piece in self.pieces:
            with piece.parameter.array(piece.parameter.tensor, piece.span) as x:
                passes.propose(x, reach[piece.blocks], unit[piece.blocks])

    def split(self, message: Array) -> tuple[Array, Array]:
        """Return views of the packed 4-bit codes and of the per-block checksums in a message."""
        return message[4 * self.blocks :].reshape(self.blocks, BLOCK // 2), message[: 4 * self.blocks].view(np.uint32)

    def encode(self, unit: Array, dither: Array) -> Array:
        """Quantize the bucket's parameters, and return the message with their checksums and 4-bit codes on the bucket's device.

        `unit` is the quantization step of each block, and `dither` holds the random rounding offsets of both partners.
        """
        message = self.empty((self.blocks * BYTES_PER_BLOCK,), np.uint8)
        codes, sums = self.split(message)
        for piece in self.pieces:
            with piece.parameter.array(piece.parameter.tensor, piece.span) as x:
                passes.encode(x, unit[piece.blocks], dither, codes[piece.blocks], sums[piece.blocks])
        return message

    def integers(self, chosen: Array, unit: Array, dither: Array) -> Array:
        """Return the quantized values of the blocks `chosen` as whole integers, of which `encode` keeps only four bits.

        The result has shape (len(chosen), 256). The indices in `chosen` must be ascending and on the CPU.
        """
        out = self.empty((len(chosen), BLOCK), np.int32)
        starts = np.array([piece.blocks.start for piece in self.pieces])
        their_pieces = np.searchsorted(starts, chosen, side="right") - 1
        within = self.to_home(chosen - starts[their_pieces])
        for piece in self.pieces:
            begin, end = np.searchsorted(chosen, [piece.blocks.start, piece.blocks.stop]).tolist()
            if begin < end:
                with piece.parameter.array(piece.parameter.tensor, piece.span) as x:
                    passes.integers(x, within[begin:end], unit[piece.blocks], dither, out[begin:end])
        return out

    def mix(self, found: Differences, slot: int, weight: float) -> None:
        """Move the parameters toward the partner's by `weight` times their difference, without changing the dual variables.

        This also updates row `slot` of `reaches`, the decaying maximum of the differences.
        """
        with gpus.using(self.gpu):
            for piece in self.pieces:
                self._mix(piece, found, slot, weight, None, None, None, 0.0)

    def update(self, found: Differences, slot: int, weight: float | None, correction: Correction, gains: Gains) -> None:
        """Update the dual variables from the differences to the partner, with the step sizes `gains`.

        If `weight` is not None, the same kernel call also does the work of `mix`: it moves the parameters toward the
        partner's, and updates the decaying maximum of the differences.
        """
        with gpus.using(self.gpu):
            for piece in self.pieces:
                one, span = piece.parameter, piece.span
                to_mix = weight
                for label, edge_gain in gains[one.name].items():
                    dual = correction.duals[one.name][label]
                    gain, value = tensors.as_array(edge_gain[span.blocks]), tensors.as_array(dual.value[span.entries])
                    moments = dual.moments()
                    with one.array(moments.first, span, write=True) as moment:
                        self._mix(piece, found, slot, to_mix, gain, value, moment, moments.carry)
                    to_mix = None
                if to_mix is not None:
                    self._mix(piece, found, slot, to_mix, None, None, None, 0.0)

    def _mix(
        self,
        piece: Piece,
        found: Differences,
        slot: int,
        weight: float | None,
        gain: Any,
        dual: Any,
        moment: Any,
        carry: float,
    ) -> None:
        one, blocks = piece.parameter, piece.blocks
        reach = tensors.as_array(self.reaches[slot, blocks])
        agreed = found.codes[blocks], found.other_codes[blocks], found.rows[blocks], found.repaired, found.unit[blocks]
        gain = np.zeros_like(reach) if gain is None else gain
        if weight is None:
            passes.apply(*agreed, gain, None, None, dual, moment, 0.0, carry)
            return
        with one.array(one.tensor, piece.span, write=True) as x:
            passes.apply(*agreed, gain, x, reach, dual, moment, weight, carry)


class Segment:
    """A group of consecutive buckets (messages) on one device, whose quantization step sizes are copied to the host at once."""

    def __init__(self, groups: list[Spans], slots: int):
        first = groups[0][0][0]
        tensors.select_device(first.tensor)
        sizes = [sum(span.block_count for _, span in spans) for spans in groups]
        self._reaches = first.zeros(slots * sum(sizes), torch.float32).view(slots, sum(sizes))
        self._bounds = list(pairwise(accumulate(sizes, initial=0)))
        self.buckets = [
            Bucket(spans, self._reaches[:, begin:end]) for spans, (begin, end) in zip(groups, self._bounds, strict=True)
        ]

    def propose(self, slot: int) -> list[Array]:
        """Return, for each bucket, a host array of the quantization steps that this rank proposes to its partner.

        `slot` is the index of the matching (the pairing of ranks) that this exchange uses.
        """
        first = self.buckets[0]
        with gpus.using(first.gpu):
            passes.begin(tensors.as_array(self._reaches), slot)
            units = first.empty((self._reaches.shape[1],), np.uint16)
            for bucket, (begin, end) in zip(self.buckets, self._bounds, strict=True):
                bucket.propose(slot, units[begin:end])
            units = first.to_host(units)
        return [units[begin:end] for begin, end in self._bounds]

    def synchronize(self) -> None:
        """Wait until the device has done the work on its current stream."""
        if (number := self.buckets[0].gpu) is not None:
            with gpus.using(number):
                kernels.device.fetch()


def divide(parameters: Iterable[Exchanged], slots: int) -> list[Segment]:
    """Split the parameters into buckets of one message each, and return the buckets grouped by device.

    `slots` is the number of matchings of the graph, that is, of the pairings of ranks that the exchanges cycle through.
    """
    by_device = groupby((one for one in parameters if one.spans), key=lambda one: one.tensor.device)
    return [Segment(_fill(group, device), slots) for device, group in by_device]


def _fill(parameters: Iterable[Exchanged], device: torch.device) -> list[Spans]:
    """Distribute the parameters' entries over buckets of one message each, and return each bucket's (parameter, range) pairs.

    On a GPU, adjacent ranges of a parameter are merged to save kernel launches.
    """
    groups: list[Spans] = []
    room = 0
    for one in parameters:
        for span in one.spans:
            if room <= 0:
                groups.append([])
                room = BUCKET_ON_GPU if device.type == "cuda" else BUCKET
            spans = groups[-1]
            if one.gpu is not None and spans and spans[-1][0] is one:
                spans[-1] = one, Span(spans[-1][1].begin, span.end)
            else:
                spans.append((one, span))
            room -= span.size
    return groups
