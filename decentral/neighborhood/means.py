"""Means over all agents, as a server would compute them. They use no edges."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from decentral.compressors import Compressor
from decentral.neighborhood.coded_mean import encodable, in_order, sum_decoded
from decentral.neighborhood.encoding import IDENTITY, PURPOSE
from decentral.neighborhood.error_tally import squared_norms
from decentral.neighborhood.exchange import Messages
from decentral.neighborhood.message import Message
from decentral.neighborhood.traffic import HEADER, Traffic
from decentral.random import Key
from decentral.state import Agents, Array

Pending = Callable[[], Array]
"""A function that waits for an array, and returns it."""
Summation = Callable[[Message, Agents | None], Pending]


@dataclass(frozen=True)
class StartedMean:
    """The result of `Neighborhood.start_mean`. Each of the `results` waits for the mean of one message, and returns it."""

    results: list[Pending]


class Means(Traffic):
    """Averages or gathers the messages of the agents that take part. A subclass moves them between ranks."""

    def mean(self, *messages: Message, weights: Agents | None = None, back: Compressor = IDENTITY) -> Any:
        """Return the mean of the decoded rows of the participating agents: all agents, unless `take_part` has selected some.

        This call is COLLECTIVE over all ranks. The graph is not used. Rows are summed in the order of the agents, so
        the result does not depend on the placement. Traffic is counted as with a server: one message from each
        participating agent, and one back.

        Args:
            messages: Results of `to_neighbors`.
            weights: The weights of the local agents, shape (n, 1). By default all agents have equal weight.
            back: The compressor that the server applies to the mean, once for all agents.

        Returns:
            An array of shape (1, d) for one message, or else a tuple of them. It is the same on all ranks.
        """
        return self.finish_mean(self._queue_mean(messages, weights, back, self._sum_now))

    def start_mean(self, *messages: Message, weights: Agents | None = None, back: Compressor = IDENTITY) -> StartedMean:
        """Start a `mean` with the same arguments, so that the caller can compute until it calls `finish_mean`.

        This call is COLLECTIVE over all ranks, and counts the traffic. It waits for the other ranks' `weights`, if any.
        With a compressor whose rows vary in length, it waits for the whole mean.

        Returns:
            A handle to pass to `finish_mean`. Several means may be in flight.
        """
        started = self._queue_mean(messages, weights, back, self._queue_sum)
        self._hand_over()
        return started

    def _queue_mean(
        self, messages: Messages, weights: Agents | None, back: Compressor, summation: Summation
    ) -> StartedMean:
        """Begin the `summation` of each message, and count the traffic of their mean."""
        self._round = messages[0].round
        whole: Any = self.taking_part
        if weights is not None:
            whole = in_order(self.everybody(weights))
        results = [self._reply(message, weights, whole, back, summation) for message in messages]
        sizes = [m.compressor.sizes(m.payload, m.d, m.dtype) for m in messages]
        up = HEADER + sum(nbytes for nbytes, _ in sizes) + (0 if weights is None else weights.dtype.itemsize)
        self._count(up, sum(bits for _, bits in sizes))
        self._count(HEADER, 0, down=True)
        self.vectors += len(messages)
        self.begun += 1
        return StartedMean(results)

    def _reply(
        self, message: Message, weights: Agents | None, whole: Any, back: Compressor, summation: Summation
    ) -> Pending:
        """Count a server's reply to a message now, and return that reply: the sum / `whole`, compressed by `back`."""
        k, stream = message.round, message.stream  # The result does not keep the payload alive.
        if back.varying:  # The traffic depends on the result.
            mean = self.tell(back, summation(message, weights)() / whole, k, stream)
            return lambda: mean
        if (tally := self.tally) is not None and back.name != "identity":
            with tally.aside(), self.uncounted():  # The reply may come later, and in ranges from several ranks.
                exact = self.sum_rows(message, weights) / whole
            self._note_server_error(back, exact, k, stream)
        dtype = message.dtype
        if not isinstance(whole, int):
            dtype = np.promote_types(dtype, whole.dtype)
        self._count(back.nbytes(message.d, dtype), back.ideal_bits(message.d, dtype), down=True)
        if divided := self._queue_divided_mean(message, weights, whole, back):
            return divided
        total = summation(message, weights)

        def result() -> Array:
            received, _ = self._from_server(back, total() / whole, k, stream)
            return received

        return result

    def _queue_divided_mean(
        self, message: Message, weights: Agents | None, whole: Any, back: Compressor
    ) -> Pending | None:
        """Begin a reply of which each rank computes a range of columns, or return None if that would save no bytes."""
        return None

    def _server_key(self, k: int, stream: int, ids: Array) -> Key:
        return Key(self.seed, PURPOSE["agents"] + 16 * stream, k, ids)

    def finish_mean(self, started: StartedMean) -> Any:
        """Wait for a mean that `start_mean` began, and return the result of `mean`."""
        means = [result() for result in started.results]
        if len(means) == 1:
            return means[0]
        return tuple(means)

    def start_by_ranges(
        self, fields: list[Array], reduce: Callable[..., list[Array]], k: int
    ) -> Callable[[], list[Array]]:
        """Start a reduction in which agent a receives range a of all messages, and sends its result to all agents.

        This call is COLLECTIVE over all ranks, and counts the traffic as `mean` does. All arrays are on the device of
        `fields`. On a GPU, `reduce` may run on another stream, after the work that was queued before this call.

        Args:
            fields: The contents of the local agents' messages. Each has the shape (n, ranges, width), with at most N ranges.
            reduce: It gets each field with the shape (N, own ranges, width), and returns each as (own ranges, width).
                It may run in another thread.
            k: The round.

        Returns:
            A function that waits for the reduced fields, each with the shape (ranges, width).
        """
        types = [field.dtype for field in fields]
        ends = list(accumulate(field.shape[2] * field.dtype.itemsize for field in fields))

        def pack(arrays: list[Array]) -> Array:
            return np.concatenate([array.view(np.uint8) for array in arrays], axis=-1)

        def unpack(packed: Array) -> list[Array]:
            places = zip(pairwise([0, *ends]), types, strict=True)
            return [packed[..., begin:end].copy().view(dtype) for (begin, end), dtype in places]

        messages = pack(fields)
        self._round = k
        wait = self._queue_ranges(messages, lambda packed: pack(reduce(*unpack(packed))))  # A GPU may refuse them.
        for down in False, True:
            self._count(HEADER + messages[0].nbytes, 8 * messages[0].nbytes, down)
        self.vectors += 1
        self.begun += 1
        self._hand_over()
        return lambda: unpack(wait())

    def sending_ahead(self) -> AbstractContextManager[None]:
        """Return a context in which `start_by_ranges` does not wait for a GPU. It needs one agent on each rank.

        A message that the device refuses is replaced by zeros, and `check_sent` raises the error.
        """
        return nullcontext()

    def check_sent(self) -> None:
        """Wait until the device has written the messages of `sending_ahead`, and raise the errors of `fetch`."""

    def _queue_ranges(self, messages: Array, reduce: Callable[[Array], Array]) -> Pending:
        """Begin `start_by_ranges` for one field of bytes."""
        with np.errstate(over="ignore", invalid="ignore"):
            replies = reduce(messages)
        return lambda: replies

    def gather(self, message: Message) -> Array:
        """Return the decoded rows of all participating agents, in agent order. This call is COLLECTIVE over all ranks.

        This suits sparse messages, whose mean would be dense. Traffic is counted as with a server: one message from
        each agent, and the N − 1 others back. An all-gather without a server sends (N − 1)/N of that.
        """
        batches = list(self.gather_payloads(message))
        return message.compressor.decode(np.concatenate(batches), message.d, message.dtype)

    def gather_payloads(self, message: Message) -> Iterator[Array]:
        """Like `gather`, but yield batches of compressed rows as they arrive. All ranks must exhaust the iterator."""
        self._round = message.round
        compressor, d, dtype = message.compressor, message.d, message.dtype
        nbytes, bits = compressor.sizes(message.payload, d, dtype)
        all_bytes = 0 if compressor.varying else nbytes * self.taking_part
        all_bits = 0 if compressor.varying else bits * self.taking_part
        for payloads in self._payload_batches(message):
            if compressor.varying:
                batch_bytes, batch_bits = compressor.sizes(payloads, d, dtype)
                all_bytes += batch_bytes.sum()
                all_bits += batch_bits.sum()
            yield payloads
        self._count(HEADER + nbytes, bits)
        self._count(HEADER + all_bytes - nbytes, all_bits - bits, down=True)
        self.vectors += 1
        self.begun += 1

    def tell(self, compressor: Compressor, x: Array, k: int, stream: int = 0) -> Array:
        """Simulate a server's broadcast of x, shape (1, d), and return x as the agents would decode it after compression.

        All ranks must pass the same x, and nothing is actually sent. The traffic counters grow by one row, without a
        header, for each participating agent. The compressor's random numbers are independent of those of the agents.
        """
        received, sizes = self._from_server(compressor, x, k, stream)
        self._count(*sizes, down=True)
        self._note_server_error(compressor, x, k, stream)
        return received

    def _note_server_error(self, compressor: Compressor, x: Array, k: int, stream: int) -> None:
        """Add the error of a server's compression of x to the `tally`, if there is one."""
        if self.tally is None:
            return
        with self.tally.aside():
            x = self.give(encodable(self.take(x)))
            received, _ = self._from_server(compressor, x, k, stream)
            self.tally.of_server += float(self.take(squared_norms(x - received))[0])

    def _from_server(self, compressor: Compressor, x: Array, k: int, stream: int) -> tuple[Array, tuple[Any, Any]]:
        """Return the result of `tell`, and the bytes and ideal bits of its row."""
        d, dtype = x.shape[1], x.dtype
        sizes: tuple[Any, Any] = compressor.nbytes(d, dtype), compressor.ideal_bits(d, dtype)
        if compressor.name != "identity":
            payload = compressor.encode(x, self._server_key(k, stream, self._ids["nobody"]))
            x, sizes = compressor.decode(payload, d, dtype), compressor.sizes(payload, d, dtype)
            if compressor.varying:
                sizes = sizes[0].item(), sizes[1].item()
        return x, sizes

    def sum_rows(self, message: Message, weights: Agents | None) -> Array:
        """Return Σ_i w_i q_i over the agents selected by `take_part`, added in agent order, shape (1, d).

        q_i is agent i's decoded row of `message`, and w_i its weight, or 1 if `weights` is None. This call is COLLECTIVE
        over all ranks.
        """
        factors = self._all_weights(weights)
        return sum_decoded(message.compressor, message.d, message.dtype, self._payload_batches(message), factors)

    def _sum_now(self, message: Message, weights: Agents | None) -> Pending:
        total = self.sum_rows(message, weights)
        return lambda: total

    def _queue_sum(self, message: Message, weights: Agents | None) -> Pending:
        """Begin `sum_rows`. A transport that can move the rows in the background does not wait for them."""
        return self._sum_now(message, weights)

    def _all_weights(self, weights: Agents | None) -> Array | None:
        if weights is None:
            return None
        return self.everybody(weights)

    def _payload_batches(self, message: Message) -> Iterator[Array]:
        """Yield the encoded rows of the participating agents, in agent order. This call is COLLECTIVE over all ranks."""
        yield self.everybody(message.payload)

    def everybody(self, rows: Agents) -> Array:
        """All-gather the rows of the agents selected by `take_part`, in agent order. This call is COLLECTIVE over all ranks."""
        return self.awake_rows(rows)
