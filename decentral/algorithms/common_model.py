"""The exchange "mean" of LT-ADMM-CC with AdamW: equations (10) to (14) of `lt_admm_cc_adamw`.

A part is cut into equal ranges, of which agent a averages range a. The ranges belong to agents and not to ranks, so the
results and the checkpoints do not depend on the placement.

The array operations here define the results. With `eden`, kernels/common_model.h and cuda/common_model.cu compute each pass
without temporaries. On a GPU, all arrays stay there.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

import numpy as np
from msgspec.structs import replace

from decentral import kernels
from decentral.algorithms.base import PLAIN, Codec
from decentral.algorithms.inner_dual import LocalGains
from decentral.algorithms.parts import columns_of_part, part_sizes
from decentral.compressors.eden import OMEGA, Eden
from decentral.errors import NonFiniteError, damaged
from decentral.kernels import entry_gains, namespace
from decentral.kernels.columns import blocks_of
from decentral.kernels.entry_gains import WORDS
from decentral.kernels.primal_dual import BLOCK
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.coded_mean import encodable, in_order
from decentral.neighborhood.error_tally import ErrorTally, squared_norms
from decentral.random import Key, Purpose
from decentral.state import Agents, Array


@dataclass(kw_only=True)
class CommonState:
    """What the exchange remembers. The last three arrays have an equal share of their columns for each part.

    Attributes:
        common, momentum: c and u. The latter is None without an outer momentum.
        gains, exponents: The means of (11). The latter is None with block gains.
        residual: r, for the ranges that the agent averages.
        sent, received: The payloads of q_i and q, which are kept until they are applied.
    """

    common: Agents
    momentum: Agents | None = None
    gains: Agents
    exponents: Agents | None = None
    residual: Agents
    sent: Agents
    received: Agents


@dataclass(frozen=True)
class Ranges:
    """Compresses rows of `size` entries in ranges of whole blocks, at most one for each agent. The last is padded."""

    codec: Codec
    size: int
    agents: int
    dtype: Any
    relative = True

    @cached_property
    def blocks(self) -> int:
        """The blocks of a range."""
        return -(-self.size // (BLOCK * self.agents))

    @cached_property
    def width(self) -> int:
        return min(BLOCK * self.blocks, self.size)

    @cached_property
    def count(self) -> int:
        return -(-self.size // self.width)

    @cached_property
    def nbytes(self) -> int:
        return self.count * self.codec.nbytes(self.width, self.dtype)

    @cached_property
    def share(self) -> float:
        """The share of a decoded message that minimizes the error that is fed back."""
        if type(self.codec) is Eden:
            return 1 / (1 + OMEGA[self.codec.bits])
        return 1.0

    @property
    def bits(self) -> int:
        return cast(Eden, self.codec).bits

    def has_kernels(self, rows: Array) -> bool:
        """Return whether the fused kernels can work on this array."""
        if type(self.codec) is not Eden or self.width % BLOCK or rows.strides[1] != rows.dtype.itemsize:
            return False
        return not isinstance(rows, np.ndarray) or (kernels.eden is not None and rows.flags.aligned)

    def cut(self, rows: Array, width: int) -> Array:
        """Return an array with a row of this width for each range of each of the rows."""
        padded: Array = namespace(rows).zeros((len(rows), self.count * width), rows.dtype)
        padded[:, : rows.shape[1]] = rows
        return padded.reshape(-1, width)

    def encode(self, v: Agents, key: Key) -> Array:
        try:
            payloads = self.codec.encode(self.cut(v, self.width), self._key_of_ranges(key))
        except NonFiniteError as error:
            raise NonFiniteError(sorted({row // self.count for row in error.rows})) from None
        return payloads.reshape(len(v), -1)

    def encode_difference(self, x: Agents, common: Agents, key: Key) -> Array:
        if not self.has_kernels(x):
            return self.encode(x - common, key)
        payloads: Array = namespace(x).empty((len(x), self.count, self.nbytes // self.count), np.uint8)
        if device := kernels.device_of(x):
            device.common_send(*key.constants, key.ids, x, common, payloads, self.bits)
            return payloads.reshape(len(x), -1)
        seeds = self._key_of_ranges(key).words(1).reshape(len(x), self.count)
        refused = []
        for i in range(len(x)):
            if not kernels.eden.common_send(seeds[i], x[i], common[i], payloads[i], self.width, self.bits):
                refused.append(i)
        if refused:
            raise NonFiniteError(refused)
        return payloads.reshape(len(x), -1)

    def _key_of_ranges(self, key: Key) -> Key:
        numbers = namespace(key.ids).asarray(np.arange(self.count))
        return replace(key, ids=(key.ids[:, None] * self.count + numbers).reshape(-1))

    def decode(self, payloads: Array, d: int | None = None, dtype: Any = None) -> Array:
        """Return the entries of the consecutive ranges in each row of payloads: the first d, or all with their padding."""
        by_range = payloads.copy().reshape(-1, self.nbytes // self.count)
        values = self.codec.decode(by_range, self.width, self.dtype)
        if self.share != 1:
            values *= self.share
        return values.reshape(len(payloads), -1)[:, :d]


@dataclass(frozen=True)
class CommonModel:
    """Equations (10) to (14), for any local step. The first four attributes are those of `Gossip`.

    Attributes:
        number: It selects the random numbers, if several instances serve one model.
    """

    codec: Codec
    gain_factor: float
    has_exponents: bool
    parts: int
    outer_momentum: float
    number: int = 0

    def layout(self, d: int, hood: Neighborhood) -> dict[str, tuple[int, Any]]:
        """Return the columns and the type of each array of a `CommonState` that starts at zero."""
        ranges = [self._ranges(size, hood) for size in set(part_sizes(d, self.parts))]
        payloads = self.parts * max(one.nbytes for one in ranges), np.uint8
        blocks = -(-d // BLOCK)
        arrays: dict[str, tuple[int, Any]] = {"gains": (blocks, hood.dtype), "sent": payloads, "received": payloads}
        arrays["residual"] = self.parts * max(one.width for one in ranges), hood.dtype
        if self.has_exponents:
            arrays["exponents"] = WORDS * blocks, np.int32
        if self.outer_momentum:
            arrays["momentum"] = d, hood.dtype
        return arrays

    def send(self, s: CommonState, x: Agents, own: LocalGains, k: int, hood: Neighborhood) -> Callable[[], None]:
        """Start exchange k. The returned function waits for it, and stores its result for `pull`."""
        columns = columns_of_part(x.shape[1], self.parts, k)
        blocks = blocks_of(columns)
        ranges = self._ranges(columns.stop - columns.start, hood)
        word = entry_gains.word_of(k // self.parts)
        owners = hood.give(hood.agents[hood.agents < ranges.count])
        residual = self._share(s.residual, k, ranges.width)[: len(owners)]

        q = hood.to_neighbors(cast(Codec, ranges), x[:, columns], k, minus=s.common[:, columns], t=self.number)  # (10)
        self._share(s.sent, k, ranges.nbytes)[...] = q.payload
        fields = [q.payload, ranges.cut(own.by_block[:, blocks].astype(np.float32), ranges.blocks)]
        of_owners = [residual]
        if s.exponents is not None:
            words = entry_gains.words_of(own.v, own.roots, blocks, word, own.unbias)  # (6)
            fields.append(ranges.cut(words, ranges.blocks))
            by_range = ranges.cut(s.exponents[:1, WORDS * blocks.start : WORDS * blocks.stop], WORDS * ranges.blocks)
            of_owners.append(np.take(by_range, owners, axis=0))
        key = Key(hood.seed, Purpose.AGENT_MESSAGE + 16, k, owners, self.number)
        averager = Averager(ranges, key, word, *of_owners, tally=hood.tally)
        wait = hood.start_by_ranges([one.reshape(hood.n, ranges.count, -1) for one in fields], averager.reply, k)

        def receive() -> None:
            payload, gains, *words = [one.reshape(1, -1) for one in wait()]
            count = blocks.stop - blocks.start
            self._share(s.received, k, ranges.nbytes)[...] = payload
            s.gains[:, blocks] = gains[:, :count]
            if s.exponents is not None:
                entry_gains.store_words(s.exponents.view(np.uint32), blocks, word, words[0][:, :count])

        return receive

    def pull(
        self, s: CommonState, x: Agents | None, dual: Agents, k: int, hood: Neighborhood, mask: Array | None = None
    ) -> None:
        """Apply exchange k, which has been received, to the dual variable, and to the models unless x is None.

        `mask` is a row of zeros and ones for the part. Where it is 0, nothing changes.
        """
        columns = columns_of_part(dual.shape[1], self.parts, k)
        blocks = blocks_of(columns)
        ranges = self._ranges(columns.stop - columns.start, hood)
        if mask is not None:
            owners = hood.agents[hood.agents < ranges.count]
            residual = self._share(s.residual, k, ranges.width)[: len(owners)]
            residual *= np.take(ranges.cut(mask, ranges.width), hood.give(owners), axis=0)
        part = Pull(
            ranges=ranges,
            received=self._share(s.received, k, ranges.nbytes)[:1],
            sent=self._share(s.sent, k, ranges.nbytes),
            gains=s.gains[:1, blocks],
            mask=mask,
            common=s.common[:, columns],
            dual=dual[:, columns],
            outer_momentum=self.outer_momentum,
        )
        if s.exponents is not None:
            part.exponents = s.exponents[:1, WORDS * blocks.start : WORDS * blocks.stop]
        if x is not None:
            part.x = x[:, columns]
        if s.momentum is not None:
            part.momentum = s.momentum[:, columns]
        if ranges.has_kernels(dual) and (x is None or ranges.has_kernels(x)):
            part.apply_fused()
        else:
            part.apply()

    def _ranges(self, size: int, hood: Neighborhood) -> Ranges:
        codec = self.codec
        if hood.graph.n_agents == 1:  # Nothing is sent, so nothing is lost.
            codec = PLAIN
        return Ranges(codec, size, hood.graph.n_agents, hood.dtype)

    def _share(self, array: Agents, k: int, width: int) -> Agents:
        """Return the first columns of the share that belongs to the part of exchange k."""
        first = k % self.parts * (array.shape[1] // self.parts)
        return array[:, first : first + width]


@dataclass(kw_only=True)
class Pull:
    """Equations (13) and (14), on views of one part. What is equal for all agents and is only read has one row."""

    ranges: Ranges
    received: Array
    sent: Agents
    gains: Array
    exponents: Array | None = None
    mask: Array | None
    x: Agents | None = None
    common: Agents
    momentum: Agents | None = None
    dual: Agents
    outer_momentum: float

    def apply(self) -> None:
        size = self.ranges.size
        q = self.ranges.decode(self.received)[:, :size]
        apart = self.ranges.decode(self.sent)[:, :size]
        apart -= q
        if self.mask is not None:
            q *= self.mask
            apart *= self.mask
        if self.x is not None:  # (14)
            self.x -= apart
            self.common += q
            if self.momentum is not None:
                self.momentum[...] = self.outer_momentum * self.momentum + q
                further = self.outer_momentum * self.momentum[:1]
                self.x += further
                self.common += further
        apart *= entry_gains.by_entry(self.gains, self.exponents)[:, :size]
        self.dual += apart  # (13)

    def apply_fused(self) -> None:
        ranges = self.ranges
        received = self.received.reshape(ranges.count, -1)
        if device := kernels.device_of(self.dual):
            inputs = self.sent, received, self.gains, self.exponents, self.mask
            models = self.x, self.common, self.momentum, self.dual
            device.common_pull(*inputs, *models, ranges.bits, ranges.share, self.outer_momentum)
            return
        shared = self.gains[0], _words(self.exponents, 0), _row(self.mask, 0)
        numbers = ranges.width, ranges.bits, ranges.share, self.outer_momentum
        for i, sent in enumerate(self.sent):
            own = _row(self.x, i), self.common[i], _row(self.momentum, i), self.dual[i]
            if not kernels.eden.common_pull(received, sent.reshape(ranges.count, -1), *shared, *own, *numbers):
                raise damaged("a scale is out of range")


@dataclass
class Averager:
    """Computes (11) and (12), perhaps in another thread and on another CUDA stream.

    Its arrays have a row for each own range. Nothing else may use them until the exchange has been received.
    """

    ranges: Ranges
    key: Key
    word: int
    residual: Array
    exponents: Array | None = None
    tally: ErrorTally | None = field(default=None, kw_only=True)

    def reply(self, payloads: Array, gains: Array, words: Array | None = None) -> list[Array]:
        """Return the means of these fields, whose first axis has the agents, and update `residual`."""
        is_fused = self.ranges.has_kernels(self.residual) and self.tally is None
        if is_fused and kernels.device_of(payloads):
            return self._reply_on_gpu(payloads, gains, words)
        mean_gains, *mean_words = self.means(gains, words)
        average = self._average_fused if is_fused else self.average
        return [average(payloads, mean_gains.astype(self.residual.dtype)), mean_gains, *mean_words]

    def means(self, gains: Array, words: Array | None) -> list[Array]:
        """Return the means (11), and store that of the words in `exponents`."""
        mean_gains = _mean(gains)
        np.copyto(mean_gains, 0, where=(gains == entry_gains.WITHDRAWN).max(axis=0))
        if self.exponents is None:
            return [mean_gains]
        mean_words = entry_gains.mean_words(words)
        entry_gains.store_words(self.exponents.view(np.uint32), slice(None), self.word, mean_words)
        return [mean_gains, mean_words]

    def average(self, payloads: Array, gains: Array) -> Array:
        shape = self.residual.shape
        G = entry_gains.by_entry(gains, self.exponents)[:, : shape[1]]
        changes = self.ranges.decode(payloads)
        exact = _mean(changes).reshape(shape)
        changes *= changes
        limit = np.sqrt(_mean(changes)).reshape(shape)  # A gain may fall almost to 0.
        feedback = np.zeros_like(exact)
        with np.errstate(divide="ignore", invalid="ignore"):
            np.copyto(feedback, self.residual / G, where=G > 0)
        v = encodable(exact + np.minimum(np.maximum(feedback, -limit), limit))
        payload = self.ranges.codec.encode(v, self.key)  # (12)
        q = self.ranges.decode(payload)
        self.residual += G * (exact - q)
        if self.tally is not None:
            errors = squared_norms(v - q)
            if device := kernels.device_of(errors):
                errors = device.namespace.asnumpy(errors)
            self.tally.of_agents[: len(v)] += errors
        return payload

    def _reply_on_gpu(self, payloads: Array, gains: Array, words: Array | None) -> list[Array]:
        device = kernels.device_of(payloads)
        fields = payloads, gains, words
        means = [None if one is None else device.empty(one.shape[1:], one.dtype) for one in fields]
        numbers = self.word, self.ranges.bits, self.ranges.share
        device.common_average(
            *self.key.constants, self.key.ids, *fields, self.exponents, self.residual, *means, *numbers
        )
        return [one for one in means if one is not None]

    def _average_fused(self, payloads: Array, gains: Array) -> Array:
        replies = np.empty(payloads.shape[1:], np.uint8)
        for i, seed in enumerate(self.key.words(1).ravel().tolist()):
            inputs = np.ascontiguousarray(payloads[:, i]), gains[i], _words(self.exponents, i)
            numbers = seed, self.ranges.bits, self.ranges.share
            if not kernels.eden.common_average(*inputs, self.residual[i], replies[i], *numbers):
                raise damaged("a scale is out of range")
        return replies


def _row(rows: Array | None, i: int) -> Any:
    if rows is None:
        return None
    return rows[i]


def _words(exponents: Array | None, i: int) -> Any:
    if exponents is None:
        return None
    return exponents[i].view(np.uint32)


def _mean(rows: Array) -> Array:
    """Return the mean over the first axis, whose rounding does not depend on the other axes."""
    return in_order(rows.reshape(len(rows), -1)).reshape(rows.shape[1:]) / len(rows)
