"""The ranges of a model's tensors that the gossip treats as one row, and their share of its state.

The tensors are numbered as one vector, in which each begins a block. That vector is cut into the method's parts,
each part into equal shares for the `Siblings` of an agent, and each share into buckets.
A bucket travels as one message, and no temporary array is larger than a bucket.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import inf
from typing import Any, cast

import numpy as np
import torch

from decentral.algorithms.base import Codec
from decentral.algorithms.lt_admm_cc_adamw import Gossip, GossipState
from decentral.algorithms.parts import columns_of_part
from decentral.kernels.columns import blocks_of
from decentral.kernels.entry_gains import NEUTRAL, WORDS
from decentral.kernels.primal_dual import BLOCK
from decentral.neighborhood import Neighborhood
from decentral.torch import tensors
from decentral.torch.loop.engines.by_tensor import ByTensor
from decentral.torch.loop.model.parameters import Exchanged, Span, spans_of
from decentral.torch.loop.optimizer.dual import Dual, Shift
from decentral.torch.rows import RowPlan
from decentral.torch.views import Kept

BUCKET = 1 << 19
"""On a CPU, a bucket is filled until it holds at least this many entries."""
BUCKET_ON_GPU = 1 << 24
"""On a GPU, each bucket costs a wait for the device and dozens of launches, and a copy costs little."""
LARGE = 0.25
"""On a CPU, a tensor with this share of a bucket has its own buckets, which need no copy. Smaller ones share theirs."""
NEUTRAL_WORD = int(np.uint32(0x11111111 * NEUTRAL).view(np.int32))


@dataclass(frozen=True)
class Piece:
    """A range of a parameter, and its columns in a bucket. `number` counts the pieces of the model."""

    parameter: Exchanged
    span: Span
    columns: slice
    number: int

    @cached_property
    def blocks(self) -> slice:
        return blocks_of(self.columns)

    def entries(
        self, t: torch.Tensor, write: bool, device: torch.device | None = None
    ) -> AbstractContextManager[torch.Tensor]:
        """Yield this range of a tensor that has the parameter's shape."""
        return tensors.piece(t, self.span.begin, self.span.end, self.parameter.order, None, write, device)

    def share(self, name: str, t: torch.Tensor) -> torch.Tensor:
        """Return this piece's view of the field `name` of a `GossipState`."""
        if name == "gains":
            return t[:, self.blocks]
        if name == "exponents":
            return t[:, WORDS * self.blocks.start : WORDS * self.blocks.stop]
        return t[:, self.columns]


@dataclass
class Layer:
    """The gossip for one dual variable of each parameter of a bucket.

    A parameter has a dual variable for each optimizer that steps it, so there is rarely more than one layer. Only the
    first sends and moves the model. The others use its replicas.

    Attributes:
        gossip: A `Gossip` or a `CommonModel`.
        tensors: The fields of its state that belong to this layer, by name.
        arrays: The state for the kernels, if it is kept between exchanges.
    """

    gossip: Any
    tensors: dict[str, torch.Tensor]
    arrays: Any = None


@dataclass(eq=False)
class Bucket:
    """Pieces of one part. Their arrays have the type `dtype`, and are on the device `home`. Only the rank `lane` of an agent has layers.

    Attributes:
        untrained: Which entries of the `replicas` stay out of the exchange, or None if none do. See `Announcements`.
    """

    dtype: torch.dtype
    home: torch.device
    lane: int
    pieces: list[Piece] = field(default_factory=list)
    layers: list[Layer] = field(default_factory=list)
    untrained: torch.Tensor | None = None
    _weights: Kept[RowPlan] = field(default_factory=Kept)
    _dual_plans: dict[int, DualPlan] = field(default_factory=dict)

    @property
    def width(self) -> int:
        return int(self.pieces[-1].columns.stop)

    @property
    def blocks(self) -> int:
        return -(-self.width // BLOCK)

    @property
    def replicas(self) -> torch.Tensor:
        return self.layers[0].tensors["xh"]

    @cached_property
    def padding(self) -> torch.Tensor:
        """The columns between the pieces."""
        is_padding = np.ones(self.width, bool)
        for piece in self.pieces:
            is_padding[piece.columns] = False
        return torch.from_numpy(np.flatnonzero(is_padding)).to(self.home)

    def add(self, parameter: Exchanged, span: Span, number: int) -> None:
        begin = BLOCK * self.blocks if self.pieces else 0
        self.pieces.append(Piece(parameter, span, slice(begin, begin + span.size), number))

    def zeros(self, rows: int, columns: int, dtype: torch.dtype | None = None) -> torch.Tensor:
        with torch.inference_mode(False):
            return torch.zeros(rows, columns, dtype=dtype or self.dtype, device=self.home)

    @cached_property
    def parameters(self) -> list[Exchanged]:
        """The parameter of each piece."""
        return [piece.parameter for piece in self.pieces]

    @cached_property
    def block_sizes(self) -> torch.Tensor:
        """The entries of each block, without the padding."""
        sizes = np.full(self.blocks, BLOCK, np.int32)
        for piece in self.pieces:
            sizes[piece.blocks.stop - 1] -= -piece.span.size % BLOCK
        return torch.from_numpy(sizes).to(self.home)

    def row(
        self, tensor_of: Callable[[Exchanged], torch.Tensor | None], write: bool = False
    ) -> AbstractContextManager[torch.Tensor]:
        """Yield the pieces' entries of tensors with the shapes of their parameters, as a row of shape (1, width).

        The row is a view if it can be. Padding is zero, and so are the entries of a tensor that is None.
        """
        return self.planned_row(list(map(tensor_of, self.parameters)), Kept(), write)

    @contextmanager
    def planned_row(
        self, by_piece: list[torch.Tensor | None], kept: Kept[RowPlan], write: bool = False
    ) -> Iterator[torch.Tensor]:
        """Like `row`, given the tensor of each piece. `kept` has the plan of earlier calls."""
        first, last = self.pieces[0], self.pieces[-1]
        if first.parameter is last.parameter and (t := by_piece[0]) is not None:
            order = first.parameter.order
            with tensors.piece(t, first.span.begin, last.span.end, order, self.dtype, write, self.home) as entries:
                yield entries[None]
            return
        plan = kept.get(by_piece, lambda: self._plan(by_piece), write)
        row = plan.read()
        with ExitStack() as stack:
            copies = [
                (row[self.pieces[k].columns], stack.enter_context(self.pieces[k].entries(t, write, self.home)))
                for k in plan.missing
                if (t := by_piece[k]) is not None
            ]
            for columns, copy in copies:
                columns.copy_(copy)
            yield row[None]
            if write:
                plan.write(row)
                for columns, copy in copies:
                    copy.copy_(columns)

    def _plan(self, by_piece: list[torch.Tensor | None]) -> RowPlan:
        vectors = [piece.parameter.view(t, piece.span) for piece, t in zip(self.pieces, by_piece, strict=True)]
        return RowPlan(vectors, [piece.columns for piece in self.pieces], self.dtype, self.home)

    def weights(self, write: bool = False) -> AbstractContextManager[torch.Tensor]:
        return self.planned_row([one.tensor for one in self.parameters], self._weights, write)

    def plan_of(self, number: int, duals: list[Dual | None]) -> DualPlan:
        """Return the plan for the dual variables of a layer, of which each piece has one or None."""
        if number not in self._dual_plans or self._dual_plans[number].duals != duals:
            with torch.inference_mode(False):
                self._dual_plans[number] = DualPlan(self, duals)
        return self._dual_plans[number]

    def add_layer(self, gossip: Gossip, hood: Neighborhood, message: int) -> None:
        """Allocate a layer. The models of all agents must be equal."""
        rows = len(hood.known)
        state = {"gains": self.zeros(rows, self.blocks)}
        ranges = {}
        if not self.layers:
            with self.weights() as x:
                state["xh"] = self.zeros(rows, self.width).copy_(x)
            ranges = {piece.number: piece.columns for piece in self.pieces}
        if gossip.has_penalty or (gossip.mixing and not self.layers):
            state["b"] = self.zeros(1, self.width)
        if gossip.has_exponents:
            state["exponents"] = self.zeros(rows, WORDS * self.blocks, torch.int32).fill_(NEUTRAL_WORD)
        codec = cast(Codec, ByTensor(cast(Any, gossip.codec), message, ranges=ranges))
        self.layers.append(Layer(replace(gossip, codec=codec, parts=1), state))

    def state(self, layer: Layer) -> Any:
        """Return the arrays of a layer for the kernels. A b that the method never reads is temporary."""
        own = layer.tensors
        b = own["b"] if "b" in own else self.zeros(1, self.width)
        exponents = None
        if "exponents" in own:
            exponents = tensors.as_array(own["exponents"]).view(np.uint32)
        replicas = tensors.as_array(self.replicas)
        return GossipState(replicas, tensors.as_array(b), tensors.as_array(own["gains"]), exponents)

    def receive(self, wait: Callable[[], None]) -> None:
        """Wait for the messages of a layer, which advance the replicas."""
        if self.untrained is None:
            wait()
            return
        before = self.replicas.clone()
        wait()
        torch.where(self.untrained, before, self.replicas, out=self.replicas)

    def pull(self, layer: Layer, hood: Neighborhood) -> torch.Tensor:
        """Apply the received messages of a layer to the parameters, and return the change of its dual variables."""
        is_first = layer is self.layers[0]
        if layer.gossip.has_penalty:  # `Dual.value` is λ + p, and the pull replaces p.
            change = -layer.tensors["b"]
        else:
            change = self.zeros(1, self.width)
        with self.weights(write=is_first) as x:
            moved = x if is_first else x.clone()
            layer.gossip.pull(self.state(layer), tensors.as_array(moved), tensors.as_array(change), 0, hood)
        if layer.gossip.has_penalty:
            change.add_(layer.tensors["b"])
        return change


class DualPlan:
    """Where the dual variables of a layer lie in their bucket.

    Attributes:
        mean_squares: The plan of the row that has `Dual.mean_square` for each block.
        seconds: That of the optimizer's second moments.
    """

    def __init__(self, bucket: Bucket, duals: list[Dual | None]):
        self.duals = duals
        pairs = list(zip(bucket.pieces, duals, strict=True))
        present = [(piece, dual) for piece, dual in pairs if dual]
        spans, columns = [piece.span for piece, _ in present], [piece.columns for piece, _ in present]
        self._shift = Shift([dual for _, dual in present], spans, columns, bucket.width)
        squares = [
            dual.mean_square[piece.span.blocks] if dual and dual.parameter.home == bucket.home else None
            for piece, dual in pairs
        ]
        self.mean_squares = RowPlan(squares, [piece.blocks for piece in bucket.pieces], bucket.dtype, bucket.home)
        self.seconds = Kept[RowPlan]()

    def shift(self, change: torch.Tensor) -> None:
        """Add a row of the bucket to the dual variables."""
        self._shift.apply(change[0])


@dataclass(frozen=True)
class Cuts:
    """The sizes that decide which entries share a bucket.

    Attributes:
        bucket: A bucket is filled until it holds this many entries.
        large: A tensor of this size has its own buckets.
        pieces: The largest size of each parameter's pieces, by its name.
    """

    bucket: int
    large: float
    pieces: dict[str, int]

    @classmethod
    def suiting(cls, parameters: list[Exchanged], home: torch.device) -> Cuts:
        pieces = {one.name: one.longest_span for one in parameters}
        if home.type == "cuda":
            return cls(BUCKET_ON_GPU, inf, pieces)
        return cls(BUCKET, LARGE * BUCKET, pieces)


def divide(
    parameters: list[Exchanged], parts: int, lanes: int, cuts: Cuts, new_bucket: Callable[[int], Bucket]
) -> list[list[Bucket]]:
    """Return the buckets of each part, without layers. `new_bucket` makes an empty one for a lane."""
    buckets: list[list[Bucket]] = [[] for _ in range(parts)]
    filling: dict[tuple[int, Exchanged | None], Bucket] = {}
    ends = _ends_of_shares(BLOCK * sum(one.blocks for one in parameters), parts, lanes)
    for number, (share, one, span) in enumerate(_ranges(parameters, cuts, ends)):
        part, lane = divmod(share, lanes)
        key = share, one if one.size >= cuts.large else None
        if key not in filling or filling[key].width >= cuts.bucket:
            filling[key] = new_bucket(lane)
            buckets[part].append(filling[key])
        filling[key].add(one, span, number)
    return buckets


def _ends_of_shares(d: int, parts: int, lanes: int) -> list[int]:
    ends = []
    for part in range(parts):
        columns = columns_of_part(d, parts, part)
        for lane in range(lanes):
            ends.append(columns.start + columns_of_part(columns.stop - columns.start, lanes, lane).stop)
    return ends


def _ranges(parameters: list[Exchanged], cuts: Cuts, ends: list[int]) -> Iterator[tuple[int, Exchanged, Span]]:
    """Yield the parameters' spans with the number of their share. A span is cut where a share ends."""
    offset = 0
    for one in parameters:
        for span in spans_of(one.size, cuts.pieces.get(one.name, one.longest_span)):
            begin = span.begin
            while begin < span.end:
                share = bisect_right(ends, offset + begin)
                end = min(span.end, ends[share] - offset)
                yield share, one, Span(begin, end)
                begin = end
        offset += BLOCK * one.blocks
