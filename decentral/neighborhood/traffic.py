"""The counters of what the agents send."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from decentral.neighborhood.encoding import Encoding
from decentral.state import Array
from decentral.transport import overhead

HEADER = 16
"""The header of one message between two neighbors has this many bytes. It is counted in `wire_bytes`."""


class Traffic(Encoding):
    """Counts bytes, bits and vectors. `Neighborhood` describes the counters."""

    _is_counting = True

    def count_from(
        self,
        wire_bytes: int = 0,
        ideal_bits: float = 0.0,
        vectors: int = 0,
        sent: int = 0,
        saturated: Any = 0,
        down_bytes: int = 0,
    ) -> None:
        """Set the traffic counters, for example to the values in a checkpoint."""
        self.wire_bytes, self.ideal_bits, self.vectors, self.down_bytes = wire_bytes, ideal_bits, vectors, down_bytes
        self.begun, self.sent = 0, sent
        self._clipped = saturated

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Let the messages of this block count as overhead of the metrics, and not as traffic of the method."""
        counters = self.wire_bytes, self.ideal_bits, self.vectors, self.sent, self._clipped, self.down_bytes
        others = self.begun, self._round, self.meter, self.tally, self.seam, self._is_counting
        self.meter, self.tally, self.seam, self._is_counting = None, None, None, False
        try:
            yield
        finally:
            self.count_from(*counters)
            self.begun, self._round, self.meter, self.tally, self.seam, self._is_counting = others

    @property
    def saturated(self) -> int:
        """Return how many entries of local messages the compressors have clipped. This may wait for the device."""
        return self._clipped if isinstance(self._clipped, int) else int(self.take(self._clipped))

    def count_swap(self, senders: Array, partners: Array, nbytes: int | Array) -> None:
        """Count a message with a payload of `nbytes` from each sender, given by its global id, to its partner."""
        attempts = np.ones(len(senders), np.int64)
        if self.meter is not None:
            attempts = self.meter.send(self.graph.arcs_between(senders, partners[senders]), HEADER + nbytes)
        self.wire_bytes += int((attempts * (HEADER + nbytes)).sum())
        self.ideal_bits += 8 * int((attempts * nbytes).sum())

    def _count_sent(self, nbytes: int) -> None:
        """Count bytes of the method that go to other ranks, outside of MPI's collective calls."""
        self.sent += nbytes
        if self._is_counting:
            overhead.add_trial(nbytes)
        else:
            overhead.add(nbytes)

    def _count(self, nbytes: Any, bits: Any, down: bool = False) -> None:
        """Count one message from each participating local agent, or to each if `down`. Sizes are scalars or one per row."""
        if self.graph.n_agents == 1:  # A single agent sends nothing.
            return
        if isinstance(nbytes, np.ndarray):
            nbytes, bits = self.awake_rows(nbytes).sum().item(), self.awake_rows(bits).sum().item()
        else:
            nbytes, bits = nbytes * len(self.awake), bits * len(self.awake)
        self.wire_bytes += nbytes
        self.ideal_bits += bits
        if down:
            self.down_bytes += nbytes
        if self.meter is not None and down:
            self.meter.down_bytes += nbytes
        elif self.meter is not None:
            self.meter.up_bytes += nbytes

    def _hand_over(self) -> None:
        """Let the queued messages move in the background. A caller that waits at once is faster without this."""
