"""Rows become compressed messages. Rows that are not finite are noticed here, or when they leave the device."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from decentral.compressors import Compressor
from decentral.compressors.identity import Identity
from decentral.errors import ConfigError, NonFiniteError, listed
from decentral.neighborhood.error_tally import ErrorTally, squared_norms
from decentral.neighborhood.local import LocalOperations
from decentral.neighborhood.message import Message
from decentral.neighborhood.references import ArcDifferences, ArcReferences
from decentral.neighborhood.unreliable import arcs_in
from decentral.random import Key, Purpose
from decentral.state import Agents, Arcs, Array, Known

# These are plain integers because arithmetic on an enumeration is slow.
PURPOSE = {"agents": int(Purpose.AGENT_MESSAGE), "arcs": int(Purpose.ARC_MESSAGE)}
IDENTITY = Identity()
STREAMS = 16
"""A method can send this many variables with independent random streams."""


class Encoding(LocalOperations):
    """Compresses rows, with random numbers that depend on the agent or arc and not on the rank."""

    defer_errors = False
    """If true, rows that are not finite are sent as zeros and set `deferred_error`, instead of raising NonFiniteError."""
    deferred_error: tuple[int, str] | None = None
    """The round and the message of the first NonFiniteError that `defer_errors` has suppressed."""
    tally: ErrorTally | None = None
    """It collects the errors of the compressions, in a round whose `compression_error` is recorded."""
    _clipped: Any = 0  # This becomes a device array once a device has counted.

    @contextmanager
    def holding_errors(self) -> Iterator[None]:
        """Note the errors of messages in `deferred_error` or on the device within this block, and forget them afterwards."""
        self.defer_errors = True
        if self.device is not None:  # Rows that are not finite are sent as they are, so their receivers flag them too.
            self.device.holds_errors = True
        try:
            yield
        finally:
            self.defer_errors = False
            self.deferred_error = None
            if self.device is not None:
                self.device.clear_errors()
                self.device.holds_errors = False

    def reseed(self, seed: int) -> None:
        """Give the compressors and the network other random numbers from now on."""
        self.seed = seed

    def to_neighbors(
        self, compressor: Compressor, v: Agents, k: int, stream: int = 0, minus: Known | None = None, t: int = 0
    ) -> Message:
        """Compress one vector per local agent into a message for all its neighbors. Nothing is sent yet.

        Args:
            compressor: The compressor C.
            v: The vectors, one row per local agent, shape (n, d). For a `mean`, the rows of the participating agents
                suffice.
            k: The number of the round.
            stream: A number from 0 to 15. Give each variable of a method its own, so that their compression draws
                independent random numbers.
            minus: A reference u to subtract, with one row per local agent and then one per neighbor on another rank. If
                it is given, the message holds C(v_i − u_i) instead of C(v_i).
            t: The local step within the round, which also selects the random numbers.

        Returns:
            The message, to be passed to `exchange`, `mean` or `gather`.

        Raises:
            NonFiniteError: If a row holds NaN or infinity.
        """
        if self.seam is not None:
            v = self.seam.outgoing(v, "agents")
        if isinstance(minus, ArcReferences):
            references = self._in_use(minus)
            payload = self._encode("arcs", compressor, self.spread(v), k, stream, references[: self.m], t).payload
            message = ArcDifferences("arcs", payload, compressor, v.shape[1], v.dtype, k, stream)
            message.references = references
            return message
        return self._encode("agents", compressor, v, k, stream, minus if minus is None else minus[: self.n], t)

    def along_arcs(
        self,
        compressor: Compressor,
        v: Arcs,
        k: int,
        stream: int = 0,
        minus: Arcs | None = None,
        step: float | None = None,
    ) -> Message:
        """Compress one row per local arc i→j into a message for neighbor j alone. Nothing is sent yet.

        Args:
            compressor: The compressor C.
            v: The rows, shape (m, d).
            k: The round.
            stream: A number from 0 to 15 that gives each variable of a method its own random numbers.
            minus: A reference u to subtract, shape (m, d). If given, the message holds q = C(v_ij − u_ij).
            step: If given, the message's `estimate` is u + q, and the reference is updated in place, u ← u + step q.

        Returns:
            The message, to be passed to `exchange`.

        Raises:
            NonFiniteError: If a row holds NaN or infinity.
        """
        if self.seam is not None:
            v = self.seam.outgoing(v, "arcs")
        message = self._encode("arcs", compressor, v, k, stream, minus)
        if step is not None and minus is not None:
            message.estimate = compressor.advance(message.payload, minus, step)
        return message

    def _encode(
        self, kind: str, compressor: Compressor, v: Array, k: int, stream: int, u: Array | None, t: int = 0
    ) -> Message:
        if not 0 <= stream < STREAMS:
            raise ConfigError(f"stream = {stream}: give an integer from 0 to {STREAMS - 1}")
        ids = self._ids[kind]
        key = Key(self.seed, PURPOSE[kind] + 16 * stream, k, ids if len(v) == len(ids) else ids[self.awake], t)
        if self.device is not None:
            self.device.round = k
        if not compressor.relative:
            self._clipped = self._clipped + compressor.saturated(v if u is None else v - u)
        try:
            payload = compressor.encode(v, key) if u is None else compressor.encode_difference(v, u, key)
            if self.device is not None and self.defer_errors and self.ranks > 1 and not self.device.holds_errors:
                self.device.fetch()  # It raises the error while zeros can still be sent. Sending waits for it anyway.
        except NonFiniteError as error:
            if not self.defer_errors:
                raise self._diverged(kind, error, k, v, u) from None
            self.deferred_error = self.deferred_error or (k + self.first, str(self._diverged(kind, error, k, v, u)))
            payload = compressor.encode(np.zeros_like(v), key)
        message = Message(kind, payload, compressor, v.shape[1], v.dtype, k, stream)
        if self.tally is not None and type(compressor) is not Identity:
            with self.tally.aside():
                exact = v if u is None else v - u
                self.note_errors(kind, squared_norms(exact - message.decode()))
        return message

    def note_errors(self, kind: str, errors: Array) -> None:
        """Add ‖v − C(v)‖² of each row of a message to the `tally`. Agents that sleep or sit out compress nothing."""
        assert self.tally is not None
        errors = self.take(errors)
        if kind == "agents":
            senders = self.awake
            errors = self.awake_rows(errors)
        else:
            senders = self.take(self.tail)
            if self.asynchronous and self.sending_arcs is not None:  # The layout also has the unused arcs.
                errors = np.where(
                    np.isin(arcs_in(self.now.graph, self.graph)[self.arcs], self.sending_arcs), errors, 0.0
                )
        if self.asleep is not None:
            errors = np.where(self.asleep[senders], 0.0, errors)
        np.add.at(self.tally.of_agents, senders, errors)

    def _diverged(
        self, kind: str, error: NonFiniteError, k: int, v: Array | None = None, u: Array | None = None
    ) -> NonFiniteError:
        """Return an error that names the agents whose rows of v, or of v − u, are not finite."""
        own = self.agents if v is None or len(v) == self.n else self.agents[self.awake]
        agents = own[error.rows] if kind == "agents" else np.unique(self.now.graph.tail[self.arcs[error.rows]])
        who = listed(self.graph.ids[agents].tolist(), 5)
        count = ""
        if isinstance(v, np.ndarray):
            with np.errstate(invalid="ignore"):
                rows = v[error.rows] if u is None else v[error.rows] - u[error.rows]
            count = f" ({np.count_nonzero(~np.isfinite(rows)):,} of {rows.size:,})"
        what = f"round {k + self.first}: agent {who} would send NaN or infinite entries{count}"
        message = f"{what}: the method diverged"
        return type(error)(error.rows, message)

    def take(self, rows: Array) -> Array:
        """Return an array on the host. A device array is copied with `fetch`, and a host array is returned unchanged."""
        return rows if self.device is None or isinstance(rows, np.ndarray) else self.fetch(rows)[0]

    def fetch(self, *arrays: Array) -> list[Array]:
        """Wait for the device, copy arrays to the host, and raise the errors that its kernels have recorded.

        Raises:
            NonFiniteError: If an agent tried to send NaN or infinity. The message names the agent.
            TransportError: If a received payload was invalid.
        """
        assert self.device is not None
        try:
            return self.device.fetch(*arrays)
        except NonFiniteError as error:
            if self.device.refused_of not in (self.n, self.m):  # Each agent has encoded several ranges.
                rows = sorted({row * self.n // self.device.refused_of for row in error.rows})
                raise self._diverged("agents", NonFiniteError(rows), self.device.round) from None
            # An array of n rows belongs to agents, and one of m rows to arcs. If n = m, arc a leaves agent a.
            kind = "agents" if self.device.refused_of == self.n else "arcs"
            raise self._diverged(kind, error, self.device.round) from None
