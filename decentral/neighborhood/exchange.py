"""Messages between neighbors: starting an exchange, and decoding what has arrived."""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec import Struct

from decentral.compressors.base import PIECE
from decentral.errors import ConfigError, TransportError
from decentral.kernels.columns import column_ranges
from decentral.neighborhood.local import LocalOperations
from decentral.neighborhood.message import Message
from decentral.neighborhood.references import ONLY_BY_HOOD, ArcDifferences, ArcEstimates, ArcReferences
from decentral.neighborhood.traffic import HEADER, Traffic
from decentral.neighborhood.unreliable import arcs_in
from decentral.state import Agents, Array, Known

if TYPE_CHECKING:
    from decentral.compressors import Compressor
    from decentral.compressors.base import Blocks

Messages = tuple[Message, ...]
Then = Callable[[Known], Agents]
Steps = float | tuple[float, ...]
References = Array | tuple[Array | None, ...] | None


class StartedExchange(Struct, frozen=True):
    """The result of `Neighborhood.start` and `Neighborhood.start_ahead`.

    Attributes:
        messages: The messages in flight.
        exchange: The `Exchange` that carries them, or None if the start is postponed until `finish`.
        make_message: The function that returns the message of a postponed start.
    """

    messages: tuple[Message, ...] = ()
    exchange: Any = None
    make_message: Callable[[], Message] | None = None


class Exchange:
    """A reusable exchange of a fixed sequence of messages, each with a fixed byte layout (its `Message.form`).

    This base class serves a single process, where no data has to move.

    Attributes:
        wire_bytes: The bytes that one arc carries in one exchange.
        ideal_bits: The size of the same messages in bits, without headers and padding, as papers count it.
        sent: The bytes that one exchange sends to other processes.
        under_way: Whether an exchange was started and is not finished.
        senders: With silent agents or arcs, a mask for each message of the rows that are sent, the local ones first.
    """

    sent = 0
    under_way = False
    senders: Sequence[Array] = ()

    def __init__(self, hood: Any, messages: Messages):
        self.hood = hood
        self._forms = [(*m.form, m.row_bytes) for m in messages]
        # One row is counted per arc, even if all neighbors receive the same row.
        self.wire_bytes = HEADER + sum(m.row_bytes for m in messages)
        self.ideal_bits = sum(m.ideal_bits for m in messages)

    @cached_property
    def what(self) -> str:
        """A description of the byte layout of the messages, for use in error messages."""
        return " and ".join(
            f"{kind} rows of {row_bytes} B, d = {d}, {dtype}, {compressor}, variable {stream}"
            for kind, compressor, d, dtype, stream, row_bytes in self._forms
        )

    def start(self, messages: Messages) -> None:
        """Send the messages."""

    def wait(self) -> None:
        """Wait until the messages have left and those of the other ranks have arrived. `finish` must still follow."""

    def finish(self, messages: Messages) -> list[Blocks]:
        """Wait for the other ranks, and return for each message a tuple with one (offset, encoded rows) per sender.

        The offset is the position of the first of these rows in `Layout.known`, or in `Layout.heard` for arc messages.
        """
        return [()] * len(messages)

    def free(self) -> None:
        """Release the buffers and requests of this exchange."""


class WithSilence(Exchange):
    """An exchange in two steps. The ranks tell each other which rows they will send, and then send only those."""

    def __init__(self, hood: Any, messages: Messages):
        super().__init__(hood, messages)
        self._flags: Exchange | None = None
        self._rows = Exchange(hood, messages)

    def announce(self, messages: Messages, silent: Array) -> None:
        """Set `senders` from the argument `silent` of all neighboring ranks, and wait for it."""
        hood = self.hood
        flags = []
        for m in messages:
            sends = ~silent
            if m.kind == "arcs" and _is_by_agent(messages):
                sends = sends[hood.take(hood.tail)]
            payload = hood.give(sends.astype(np.uint8)[:, None])
            flags.append(Message(m.kind, payload, m.compressor, m.d, m.dtype, m.round, m.stream))
        if self._flags is None:
            self._flags = hood.exchange_type(hood, tuple(flags))
        self._flags.start(tuple(flags))
        self.sent = self._flags.sent
        self.senders = [
            hood.take(_joined(own.payload, received))[:, 0] > 0
            for own, received in zip(flags, self._flags.finish(tuple(flags)), strict=True)
        ]

    def start(self, messages: Messages) -> None:
        self._rows = self.hood._start_rows(messages, self.senders)
        self.sent += self._rows.sent

    def wait(self) -> None:
        self._rows.wait()

    def finish(self, messages: Messages) -> list[Blocks]:
        return self._rows.finish(messages)

    def free(self) -> None:
        if self._flags is not None:
            self._flags.free()


class Exchanges(Traffic):
    """Exchanges messages along the edges of the current round."""

    exchange_type: Callable[[Any, Messages], Exchange] = Exchange
    """The subclass of `Exchange` that moves the messages between ranks."""
    in_user_loop = False
    """Whether the gradients come from a user-defined training loop, which may change x while it computes one."""
    has_silence = False
    """Whether an exchange has had the argument `silent`."""

    def exchange(
        self,
        *messages: Message,
        onto: References = None,
        step: Steps = 1.0,
        then: Then | None = None,
        silent: Array | None = None,
    ) -> Any:
        """Send messages to the neighbors and return theirs, decoded. This call is COLLECTIVE between neighboring ranks.

        All messages for one rank travel together. After an error, the neighborhood cannot be used again.

        Args:
            messages: Results of `to_neighbors` or `along_arcs`.
            onto: For messages that hold compressed differences, a reference u for each, with the shape of its result.
                If it is given, u + q is returned for the decoded rows q, and the reference is updated in place, u ← u +
                step q. With step = 1, the result is u itself.
            step: The step size of that update, or a tuple with one for each message.
            then: The method `disagreement` or `laplacian`. It is applied to the result for a message of `to_neighbors`,
                and its value is returned instead.
            silent: A boolean mask of the local agents that send nothing, shape (n,). If all messages are of
                `along_arcs`, it marks local arcs instead, shape (m,). Their rows arrive as zeros, and only the header
                counts as traffic. If one rank gives a mask, all must.

        Returns:
            One array for one message, or else a tuple of arrays. For a message of `to_neighbors`, the array has the
            decoded row of each local agent, and then that of each neighbor on another rank. For a message of
            `along_arcs`, it has one row per local arc i→j, which holds what j has sent to i.
        """
        return self.finish(self._queue(messages, silent=silent), onto, step, then)

    def exchange_in_pieces(self, message: Message, onto: Known, step: float) -> Iterator[tuple[slice, Known]]:
        """Exchange a message of `to_neighbors`, and yield ranges of columns with their part of the result.

        The arguments are those of `exchange`. A rank with one agent and a large model thus needs few temporaries.
        Otherwise there is one range. In both cases, these columns of the local agents' rows are contiguous.
        """
        yield from self.finish_in_pieces(self._queue((message,)), onto, step)

    def finish_in_pieces(self, started: StartedExchange, onto: Known, step: float) -> Iterator[tuple[slice, Known]]:
        """Complete an exchange that `start` began. The other arguments and the result are those of `exchange_in_pieces`."""
        (message,), exchange = self._in_flight(started)
        in_pieces = self._piecewise_decoder(message)
        if in_pieces is None or exchange.senders:
            yield slice(None), self.finish(StartedExchange((message,), exchange), onto, step)
            return
        (received,) = exchange.finish((message,))
        exchange.under_way = False
        yield from in_pieces(((0, message.payload), *received), onto, step)

    def _piecewise_decoder(self, message: Message) -> Any:
        """Return a function like `Eden.advance_in_pieces` if that saves memory, or None."""
        if message.d <= PIECE or self.n > 1 or self.device is not None or self.by_edge or self.has_hooks_on_arrival:
            return None
        compressor: Any = message.compressor
        if "advance_in_pieces" in vars(type(compressor)):  # A subclass may have another format.
            return compressor.advance_in_pieces
        return partial(_advance_by_sender, compressor)

    def start(self, *messages: Message, second_part: bool = False, silent: Array | None = None) -> StartedExchange:
        """Start an exchange without waiting for it, so that the caller can compute until it calls `finish`.

        Args:
            messages: Results of `to_neighbors` or `along_arcs`.
            second_part: Whether these belong to another message of the round, and travel apart only to overlap with a
                gradient. Both then count as one message, with one header.
            silent: As in `exchange`. With it, this call waits for the masks of the neighboring ranks, but not for their rows.

        Returns:
            A handle to pass to `finish`.

        Raises:
            TransportError: If an earlier exchange of messages of the same kind is not finished yet.
        """
        started = self._queue(messages, second_part, silent)
        self._hand_over()
        return started

    def stay_in_background(self) -> None:
        """Let even short messages within a host move while the caller computes, and let waits sleep.

        That suits a user-defined loop, whose ranks may be late and share their cores with data loaders.
        """

    def _queue(self, messages: Messages, second_part: bool = False, silent: Array | None = None) -> StartedExchange:
        """Pass the messages of `start` to the transport, and count their traffic."""
        k = messages[0].round
        form: Any = messages[0].form
        for other in messages[1:]:
            form += (*other.form, other.round - k)
        exchange_type = self.exchange_type
        if silent is not None:
            exchange_type, form = WithSilence, (*form, "silent")
        exchange = self._exchanges.get(form)
        if exchange is None:
            exchange = self._exchanges[form] = exchange_type(self, messages)
        if exchange.under_way:
            raise TransportError(f"an exchange of {exchange.what} was started while one like it was not finished")
        self._round = k
        if silent is not None:
            silent = self._checked_mask(messages, silent)
            assert isinstance(exchange, WithSilence)
            exchange.announce(messages, silent)
            self.has_silence = True
        exchange.start(messages)  # On a GPU it raises NonFiniteError before anything is sent.
        exchange.under_way = True
        self._count_exchange(exchange, messages, second_part, silent)
        return StartedExchange(messages, exchange)

    def _count_exchange(self, exchange: Exchange, messages: Messages, second_part: bool, silent: Array | None) -> None:
        header = 0 if second_part else HEADER
        nbytes = exchange.wire_bytes - HEADER + header
        if not second_part:
            self.begun += 1
        transmissions = self.sending
        if self.meter is not None or silent is not None:
            arcs = arcs_in(self.now.graph, self.graph)[self.arcs] if self.sending_arcs is None else self.sending_arcs
            if silent is not None:
                is_silent = self._is_silent(arcs, messages, silent)
                self.wire_bytes += header * self._transmit(arcs[is_silent], header, second_part)
                arcs = arcs[~is_silent]
            transmissions = self._transmit(arcs, nbytes, second_part)
        self.wire_bytes += transmissions * nbytes
        self.ideal_bits += transmissions * exchange.ideal_bits
        if exchange.sent:
            self._count_sent(exchange.sent)
        self.vectors += len(messages)

    def _transmit(self, arcs: Array, nbytes: int, second_part: bool) -> int:
        """Note a message on each of these arcs in the meter, and return the number of transmissions."""
        if self.meter is None:
            return len(arcs)
        return int(self.meter.send(arcs, nbytes, second_part).sum())

    def _checked_mask(self, messages: Messages, silent: Array) -> Array:
        """Return the argument `silent` on the host. Raises ConfigError."""
        mask = self.take(silent) if hasattr(silent, "shape") else np.asarray(silent)
        count, what = (self.n, "agent") if _is_by_agent(messages) else (self.m, "arc")
        if mask.dtype != bool or mask.shape != (count,):
            raise ConfigError(
                f"silent has shape {mask.shape} and type {mask.dtype}: give a boolean for each local {what}, shape ({count},)"
            )
        if any(hasattr(message, "estimate") for message in messages):
            raise ConfigError(
                "along_arcs with a step has updated the references of silent arcs too: leave out the step, and add "
                "message.decode() to the references of the arcs that send"
            )
        return mask

    def _is_silent(self, arcs: Array, messages: Messages, silent: Array) -> Array:
        """Return which of these arcs of the whole graph carry only a header."""
        if _is_by_agent(messages):
            return np.isin(self.graph.tail[arcs], self.agents[silent])
        return np.isin(arcs, arcs_in(self.now.graph, self.graph)[self.arcs[silent]])

    def _start_rows(self, messages: Messages, senders: Sequence[Array]) -> Exchange:
        """Start a single exchange that needs to move only the rows of `Exchange.senders`."""
        exchange = self.exchange_type(self, messages)
        exchange.start(messages)
        return exchange

    def start_ahead(self, make_message: Callable[[], Message]) -> StartedExchange:
        """Like `start`, before a gradient that the message does not depend on. `make_message` returns the message.

        In one process, where that saves memory, and in a user-defined loop, nothing starts until `finish`.
        """
        if self.ranks == 1 or self.in_user_loop:
            return StartedExchange(make_message=make_message)
        return self.start(make_message())

    def _in_flight(self, started: StartedExchange) -> tuple[Messages, Exchange]:
        """Start an exchange that `start_ahead` has postponed. Return the messages and the exchange of any handle."""
        if started.make_message is not None:
            started = self._queue((started.make_message(),))
        assert started.exchange is not None
        return started.messages, started.exchange

    def finish(
        self, started: StartedExchange, onto: References = None, step: Steps = 1.0, then: Then | None = None
    ) -> Any:
        """Complete an exchange that `start` began. The other arguments and the result are those of `exchange`."""
        messages, exchange = self._in_flight(started)
        received = exchange.finish(messages)
        exchange.under_way = False
        if not isinstance(step, tuple):
            step = (step,) * len(messages)
        senders = exchange.senders or (None,) * len(messages)
        if len(messages) == 1:
            u = onto[0] if isinstance(onto, tuple) else onto
            return self._read(messages[0], received[0], u, step[0], then, senders[0])
        if onto is None:
            onto = (None,) * len(messages)
        if not len(onto) == len(step) == len(messages):
            raise ValueError(f"{len(messages)} messages need as many references and steps")
        results = []
        for i, message in enumerate(messages):
            results.append(self._read(message, received[i], onto[i], step[i], then, senders[i]))
        return tuple(results)

    def wait(self) -> None:
        """Wait until no message of this round is in flight. The exchanges and means must still be finished."""
        for exchange in self._exchanges.values():
            if exchange.under_way:
                exchange.wait()

    def _read(
        self, message: Message, received: Blocks, u: Array | None, step: float, then: Then | None, senders: Array | None
    ) -> Array:
        """Decode the local rows of one message and the received ones, and return the result of `finish` for it."""
        compressor = message.compressor
        payload = message.payload
        if isinstance(message, ArcDifferences) or isinstance(u, ArcReferences):
            if not (isinstance(message, ArcDifferences) and isinstance(u, ArcReferences) and senders is None):
                raise ConfigError(ONLY_BY_HOOD)
            return self._advance_arcs(message, received, u, step, then)
        if senders is None and message.kind == "agents" and (then is not None or message.d > PIECE):
            result = self._read_by_block(message, ((0, payload), *received), u, step, then)
            if result is not None:
                return result
        payload = _joined(payload, received)
        if message.kind == "arcs":
            payload = payload.take(self.reverse, axis=0)
        if senders is not None:
            rows = self._decode_sent(message, payload, senders, u, step)
        elif u is None:
            rows = compressor.decode(payload, message.d, message.dtype)
        else:
            rows = compressor.advance(payload, u, step)
        if message.kind == "arcs" and self.seam is not None and self.has_hooks_on_arrival:
            if self.seam.has("combine"):
                self.seam.refuse("combine")
            rows = self.seam.incoming(rows.copy() if rows is u else rows)
        return rows if then is None else then(rows)

    def _advance_arcs(
        self, message: ArcDifferences, received: Blocks, u: ArcReferences, step: float, then: Then | None
    ) -> Any:
        """Do what `_read` does, for the references of the arcs of this round in both directions."""
        compressor, references = message.compressor, message.references
        terms = None
        if self.m and self._fusable(then) is LocalOperations.disagreement:  # Each arc is a sum of one term.
            sums = self.give(np.arange(self.m + 1)), self.reverse, self.weights
            terms = compressor.mix(((0, message.payload), *received), message.d, message.dtype, references, step, sums)
        result: Any
        if terms is not None:
            result = self.total(terms)
        else:
            result = ArcEstimates(compressor.advance(_joined(message.payload, received), references, step))
            if then is not None:
                result = then(result)
        u.rows[... if self.heard_slots is None else self.heard_slots] = references
        return result

    def _fusable(self, then: Then | None) -> Any:
        """Return the function of the bound method `then`, or None if a kernel may not stand in for it."""
        if self.seam is not None and self.has_hooks_on_arrival:
            return None
        return getattr(then, "__func__", None)

    def _decode_sent(self, message: Message, payload: Array, senders: Array, u: Array | None, step: float) -> Array:
        """Decode only the rows that were sent. The others count as zeros, which not every compressor can encode."""
        if message.kind == "arcs":
            senders = senders[self.take(self.reverse)]
        sent = self.give(np.flatnonzero(senders))
        if u is None:
            rows = np.zeros_like(payload, dtype=message.dtype, shape=(len(payload), message.d))
            if len(sent):
                rows[sent] = message.compressor.decode(payload[sent], message.d, message.dtype)
            return rows
        rows = u if step == 1 else u.copy()
        if len(sent):
            references = u[sent]
            rows[sent] = message.compressor.advance(payload[sent], references, step)
            u[sent] = references
        return rows

    def _read_by_block(
        self, message: Message, blocks: Blocks, u: Array | None, step: float, then: Then | None
    ) -> Array | None:
        """Do what `_read` does without a copy of all payloads. Return None and do nothing if that is not possible."""
        compressor = message.compressor
        which = self._fusable(then)
        if which in (LocalOperations.disagreement, LocalOperations.laplacian):
            weights = self.weights if which is LocalOperations.disagreement else None
            sums = compressor.mix(blocks, message.d, message.dtype, u, step, (self.ptr, self.head, weights))
            if sums is not None:
                return sums
            if u is not None and (in_pieces := self._piecewise_decoder(message)):
                sums = np.empty_like(self.own(u))
                for columns, estimate in in_pieces(blocks, u, step):
                    sums[:, columns] = self._differences(estimate, weights)
                return sums
        if u is not None and step == 1 and message.d > PIECE and self.device is None:
            for first, rows in blocks:
                compressor.advance(rows, u[first : first + len(rows)], step)
            return u if then is None else then(u)
        return None

    def swap(self, partners: Array, messages: dict[int, Array], k: int) -> dict[int, Array]:
        """Exchange raw bytes between pairs of agents. This call is COLLECTIVE between the ranks of partners.

        The length may differ between pairs and between calls, but two partners send the same number of bytes. Each
        message is added to `wire_bytes` with its header. The caller must update `vectors`.

        Args:
            partners: The partner of each agent, shape (N,), the same on all ranks.
            messages: A uint8 vector for each local agent that sends, by its local row. Its partner must send too.
            k: The round.

        Returns:
            The bytes that each of these agents has received from its partner, by local row.
        """
        return self.start_swap(partners, messages, k)()

    def start_swap(self, partners: Array, messages: dict[int, Array], k: int) -> Callable[[], dict[int, Array]]:
        """Start a `swap` with the same arguments, and return a function that waits for its result."""
        self._round = k
        self.begun += 1
        lengths = np.array([len(message) for message in messages.values()], np.int64)
        self.count_swap(self.agents[list(messages)], partners, lengths)
        by_agent = {int(self.agents[row]): message for row, message in messages.items()}
        from_other_ranks = self._swap_with_other_ranks(partners, by_agent, k)
        self._hand_over()

        def finish() -> dict[int, Array]:
            sent = by_agent | from_other_ranks()
            return {row: sent[int(partners[self.agents[row]])] for row in messages}

        return finish

    def _swap_with_other_ranks(
        self, partners: Array, messages: dict[int, Array], k: int
    ) -> Callable[[], dict[int, Array]]:
        """Start to swap the messages whose partners are on other ranks. Both dictionaries are by the sender's global id."""
        return lambda: {}


def _is_by_agent(messages: Messages) -> bool:
    """Whether a mask `silent` for these messages marks agents, and not arcs."""
    return any(message.kind == "agents" for message in messages)


def _joined(payload: Array, received: Blocks) -> Array:
    """Return the local rows of a message, followed by those of other ranks."""
    if not received:
        return payload
    return np.concatenate([payload, *(rows for _, rows in received)])


def _advance_by_sender(compressor: Compressor, blocks: Blocks, u: Known, step: float) -> Iterator[tuple[slice, Known]]:
    """Apply `Compressor.advance` to the rows of each rank, and yield ranges of columns with their part of the result."""
    estimates = [compressor.advance(rows, u[first : first + len(rows)], step) for first, rows in blocks]
    for columns in column_ranges(u):
        yield columns, np.concatenate([estimate[:, columns] for estimate in estimates])
