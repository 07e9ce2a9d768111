"""The traffic of each arc in a round, and the retransmissions that lossy links add to it."""

import math

import numpy as np

from decentral.neighborhood.unreliable import LOSSES
from decentral.random import Key, Purpose
from decentral.state import Array


class Meter:
    """Counts what the local agents send on each of the M arcs of the whole graph.

    Args:
        loss: The share of the transmissions that are lost and repeated.
        burst: The mean number of consecutive lost transmissions of an arc, or 0 for independent losses.

    Attributes:
        attempts: How often each arc must transmit a message of this round until it arrives, shape (M,).
        transmissions, nbytes: The traffic of this round, with all attempts, shape (M,).
        up_bytes, down_bytes: What the local agents have sent to means in this round, and have received from them.
    """

    def __init__(self, n_arcs: int, loss: float = 0.0, burst: float = 0.0) -> None:
        self.loss = loss
        self.burst = burst
        # Gilbert's chain makes a step with each transmission. A round finds it in the good state, because the
        # previous message has arrived. So the rounds are independent, and a checkpoint needs no state.
        self._first_lost = loss / (burst * (1 - loss)) if burst else loss
        self._lost_again = 1 - 1 / burst if burst else loss
        self._arcs = np.arange(n_arcs)
        self.attempts = np.ones(n_arcs, np.int64)
        self.transmissions = np.zeros(n_arcs, np.int64)
        self.nbytes: Array = np.zeros(n_arcs, np.int64)
        self.up_bytes = 0
        self.down_bytes = 0

    def turn(self, seed: int, k: int) -> None:
        """Begin round k. Without bursts, a first attempt fails exactly where `Unreliable` loses a message."""
        self.transmissions.fill(0)
        self.nbytes.fill(0)
        self.up_bytes = 0
        self.down_bytes = 0
        if not self._first_lost:
            return
        draws = Key(seed, Purpose.NETWORK, k, self._arcs, LOSSES).uniform(1)[:, 0]
        lost = draws < self._first_lost
        self.attempts = 1 + lost.astype(np.int64)
        if self._lost_again:  # The number of further losses is geometric, and is drawn by inversion.
            uniform = np.maximum(draws[lost] / self._first_lost, 2.0**-32)
            self.attempts[lost] += (np.log(uniform) / math.log(self._lost_again)).astype(np.int64)

    def send(self, arcs: Array, nbytes: int | Array, second_part: bool = False) -> Array:
        """Count one message, or its `second_part`, on each of these distinct arcs. Return the number of attempts of each."""
        attempts: Array = self.attempts[arcs]
        if not second_part:
            self.transmissions[arcs] += attempts
        self.nbytes[arcs] += attempts * nbytes
        return attempts
