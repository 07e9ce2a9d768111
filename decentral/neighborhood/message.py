"""This module defines a message: compressed rows, and the information needed to decode them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from decentral.state import Array

if TYPE_CHECKING:
    from decentral.compressors import Compressor


class Message:
    """A message holds the compressed rows of one variable in one round. It owns its bytes, so its source may change.

    Attributes:
        kind: This is "agents" if one row goes to all neighbors of an agent, or "arcs" if each neighbor gets its own
            row.
        payload: These are the bytes that are sent, as uint8 of shape (rows, row_bytes).
        d: This is the width of the decoded rows.
        dtype: This is the type of the decoded rows.
        round: This is the round in which the message was made.
        stream: This is the number of the method's variable that it holds.
        form: This is a key that is equal for messages with the same byte layout.
        estimate: This is the updated estimate u + q, if `Neighborhood.along_arcs` was given a `step`.
    """

    __slots__ = ("compressor", "d", "dtype", "estimate", "form", "kind", "payload", "round", "stream")
    estimate: Array

    def __init__(
        self, kind: str, payload: Array, compressor: Compressor, d: int, dtype: Any, round: int = 0, stream: int = 0
    ):
        self.kind, self.payload, self.compressor = kind, payload, compressor
        self.d, self.dtype, self.round, self.stream = d, dtype, round, stream
        self.form = kind, compressor, d, dtype, stream

    @property
    def row_bytes(self) -> int:
        """Return the size of one encoded row in bytes."""
        return int(self.payload.shape[1])

    @property
    def ideal_bits(self) -> float:
        """Return the size of one row in bits, as papers count it."""
        return self.compressor.ideal_bits(self.d, self.dtype)

    def decode(self) -> Array:
        """Return the rows as every receiver decodes them, shape (rows, d)."""
        return self.compressor.decode(self.payload, self.d, self.dtype)
