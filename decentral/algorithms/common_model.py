"""The exchange "mean" of LT-ADMM-CC with AdamW: equations (10) to (14) of `lt_admm_cc_adamw`.

A part is cut into equal ranges, of which agent a averages range a. The ranges belong to agents and not to ranks, so the
results and the checkpoints do not depend on the placement.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, cast

import numpy as np
from msgspec.structs import replace

from decentral.algorithms.base import PLAIN, Codec
from decentral.algorithms.inner_dual import LocalGains
from decentral.algorithms.parts import columns_of_part, part_sizes
from decentral.compressors.eden import OMEGA, Eden
from decentral.errors import NonFiniteError
from decentral.kernels import entry_gains, namespace
from decentral.kernels.columns import blocks_of
from decentral.kernels.entry_gains import WORDS
from decentral.kernels.primal_dual import BLOCK
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.coded_mean import encodable, in_order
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
    hood: Neighborhood
    relative = True

    @cached_property
    def blocks(self) -> int:
        """The blocks of a range."""
        return -(-self.size // (BLOCK * self.hood.graph.n_agents))

    @cached_property
    def width(self) -> int:
        return min(BLOCK * self.blocks, self.size)

    @cached_property
    def count(self) -> int:
        return -(-self.size // self.width)

    @cached_property
    def nbytes(self) -> int:
        return self.count * self.codec.nbytes(self.width, self.hood.dtype)

    def cut(self, rows: Array, width: int) -> Array:
        """Return an array with a row of this width for each range of each of the rows."""
        padded: Array = namespace(rows).zeros((len(rows), self.count * width), rows.dtype)
        padded[:, : rows.shape[1]] = rows
        return padded.reshape(-1, width)

    def encode(self, v: Agents, key: Key) -> Array:
        ids = self.hood.agents[:, None] * self.count + np.arange(self.count)
        try:
            payloads = self.codec.encode(self.cut(v, self.width), replace(key, ids=self.hood.give(ids.ravel())))
        except NonFiniteError as error:
            raise NonFiniteError(sorted({row // self.count for row in error.rows})) from None
        return payloads.reshape(len(v), -1)

    def decode(self, payloads: Array) -> Array:
        """Return the entries of the consecutive ranges in each row of payloads, with their padding."""
        by_range = payloads.copy().reshape(-1, self.nbytes // self.count)
        values = self.codec.decode(by_range, self.width, self.hood.dtype)
        if type(self.codec) is Eden:  # This share minimizes the error that is fed back.
            values *= 1 / (1 + OMEGA[self.codec.bits])
        return values.reshape(len(payloads), -1)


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
        owners = hood.agents[hood.agents < ranges.count]
        residual = self._share(s.residual, k, ranges.width)[: len(owners)]

        q = hood.to_neighbors(cast(Codec, ranges), x[:, columns] - s.common[:, columns], k, t=self.number)  # (10)
        self._share(s.sent, k, ranges.nbytes)[...] = q.payload
        fields = [q.payload, ranges.cut(own.by_block[:, blocks].astype(np.float32), ranges.blocks)]
        of_owners = [residual.copy()]
        if s.exponents is not None:
            words = entry_gains.words_of(own.v, own.roots, blocks, word, own.unbias)  # (6)
            fields.append(ranges.cut(words, ranges.blocks))
            by_range = ranges.cut(s.exponents[:1, WORDS * blocks.start : WORDS * blocks.stop], WORDS * ranges.blocks)
            of_owners.append(np.take(by_range, hood.give(owners), axis=0))
        if hood.device is not None:
            on_host = hood.fetch(*fields, *of_owners)
            fields, of_owners = on_host[: len(fields)], on_host[len(fields) :]
        key = Key(hood.seed, Purpose.AGENT_MESSAGE + 16, k, owners, self.number)
        averager = Averager(ranges, key, word, *of_owners)
        wait = hood.start_by_ranges([one.reshape(hood.n, ranges.count, -1) for one in fields], averager.reply, k)

        def receive() -> None:
            payload, gains, *words = [hood.give(one.reshape(1, -1)) for one in wait()]
            count = blocks.stop - blocks.start
            self._share(s.received, k, ranges.nbytes)[...] = payload
            s.gains[:, blocks] = gains[:, :count]
            if s.exponents is not None:
                entry_gains.store_words(s.exponents.view(np.uint32), blocks, word, words[0][:, :count])
            residual[...] = hood.give(averager.residual)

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
        q = ranges.decode(self._share(s.received, k, ranges.nbytes)[:1])[:, : ranges.size]
        apart = ranges.decode(self._share(s.sent, k, ranges.nbytes))[:, : ranges.size]
        apart -= q
        if mask is not None:
            q *= mask
            apart *= mask
            owners = hood.agents[hood.agents < ranges.count]
            residual = self._share(s.residual, k, ranges.width)[: len(owners)]
            residual *= np.take(ranges.cut(mask, ranges.width), hood.give(owners), axis=0)
        if x is not None:  # (14)
            x[:, columns] -= apart
            s.common[:, columns] += q
            if s.momentum is not None:
                s.momentum[:, columns] = self.outer_momentum * s.momentum[:, columns] + q
                further = self.outer_momentum * s.momentum[:1, columns]
                x[:, columns] += further
                s.common[:, columns] += further
        exponents = None
        if s.exponents is not None:
            exponents = s.exponents[:1, WORDS * blocks.start : WORDS * blocks.stop]
        apart *= entry_gains.by_entry(s.gains[:1, blocks], exponents)[:, : ranges.size]
        dual[:, columns] += apart  # (13)

    def _ranges(self, size: int, hood: Neighborhood) -> Ranges:
        if hood.graph.n_agents == 1:  # Nothing is sent, so nothing is lost.
            return Ranges(PLAIN, size, hood)
        return Ranges(self.codec, size, hood)

    def _share(self, array: Agents, k: int, width: int) -> Agents:
        """Return the first columns of the share that belongs to the part of exchange k."""
        first = k % self.parts * (array.shape[1] // self.parts)
        return array[:, first : first + width]


@dataclass
class Averager:
    """Computes (11) and (12) on the CPU, perhaps in another thread. Its arrays are copies, with a row for each own range."""

    ranges: Ranges
    key: Key
    word: int
    residual: Array
    exponents: Array | None = None

    def reply(self, payloads: Array, gains: Array, words: Array | None = None) -> list[Array]:
        """Return the means of these fields, whose first axis has the agents, and update `residual`."""
        shape = self.residual.shape
        mean_gains = _mean(gains)  # (11)
        mean_gains[(gains == entry_gains.WITHDRAWN).any(axis=0)] = 0
        fields = [mean_gains]
        if self.exponents is not None:
            fields.append(entry_gains.mean_words(words))
            entry_gains.store_words(self.exponents.view(np.uint32), slice(None), self.word, fields[-1])
        G = entry_gains.by_entry(mean_gains.astype(self.residual.dtype), self.exponents)[:, : shape[1]]

        changes = self.ranges.decode(payloads)
        exact = _mean(changes).reshape(shape)
        limit = np.sqrt(_mean(np.square(changes, out=changes))).reshape(shape)  # A gain may fall almost to 0.
        feedback = np.divide(self.residual, G, out=np.zeros_like(exact), where=G > 0)
        payload = self.ranges.codec.encode(encodable(exact + feedback.clip(-limit, limit)), self.key)  # (12)
        self.residual += G * (exact - self.ranges.decode(payload))
        return [payload, *fields]


def _mean(rows: Array) -> Array:
    """Return the mean over the first axis, whose rounding does not depend on the other axes."""
    return in_order(rows.reshape(len(rows), -1)).reshape(rows.shape[1:]) / len(rows)
