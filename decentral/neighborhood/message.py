"""This module defines a message: compressed rows, and the information needed to decode them."""

from typing import TYPE_CHECKING, Any

from decentral.state import Array

if TYPE_CHECKING:
    from decentral.compressors import Compressor


class Message:
    """A message holds the compressed rows of one variable in one round. Changing the original array does not affect it.

    Attributes:
        kind: "agents" if one row goes to all neighbors of an agent, or "arcs" if each neighbor gets its own row.
        payload: The bytes that are sent, as uint8 of shape (rows, row_bytes).
        d: The width of the decoded rows.
        dtype: The type of the decoded rows.
        round: The round in which the message was made.
        stream: A number from 0 to 15 that identifies the method's variable, and selects the compressor's random numbers.
        form: A key that is equal for messages with the same byte layout.
        estimate: The reference u plus the decoded rows q. It is set only if `Neighborhood.along_arcs` was given the
            reference as `minus`, and a `step`.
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
        """Return the size of one encoded row in bits, without headers and padding, as papers count it."""
        return self.compressor.ideal_bits(self.d, self.dtype)

    def decode(self) -> Array:
        """Return the rows as every receiver decodes them, shape (rows, d)."""
        return self.compressor.decode(self.payload, self.d, self.dtype)
