"""The costs of rounds of which only the totals are known, from a stored trace or from a few trial rounds."""

import math
from dataclasses import dataclass

import numpy as np

from decentral.algorithms.extrapolation import SUM_BYTES, sums_after
from decentral.state import Array
from decentral.timing.cost import RoundCost, price
from decentral.timing.timeline import Timeline
from decentral.timing.turns import Turns

WINDOW = 240
"""Of many rounds, about twice this number are computed. The second half then repeats itself."""


@dataclass(frozen=True)
class Traffic:
    """The sizes that `Turns` leaves open.

    Attributes:
        gradients: The sample gradients per unit of `Turns.work`.
        nbytes: The bytes of a round on an arc that is used, or to and from an agent of a mean.
        down_share: The share of them that come back from a mean.
    """

    gradients: float
    nbytes: float
    down_share: float = 0.0

    @classmethod
    def of(cls, turns: Turns, first: int, count: int, gradients: float, nbytes: float, down_share: float) -> Traffic:
        """Divide the gradients and the bytes of all agents in `count` rounds among those who took part."""
        work, messages = turns.totals(first, count)
        return cls(gradients / (work or 1), nbytes / (messages or 1), down_share)


@dataclass(frozen=True)
class Replay:
    """Advances a timeline by rounds in which all messages are equally long.

    Attributes:
        t_g: The seconds of a sample gradient on each agent, or on all alike.
    """

    timeline: Timeline
    turns: Turns
    t_g: Array | float

    def rounds(self, first: int, count: int, traffic: Traffic) -> Array:
        """Add `count` rounds from round `first` on, and return the time after each."""
        period = self.turns.period or 1
        window = period * math.ceil(WINDOW / period)
        repeats = max(0, count // window - 2)
        computed = count - repeats * window
        times = np.array([price(self.timeline, self._cost(first + k, traffic)) for k in range(computed)])
        if not repeats:
            return times
        duration = times[-1] - times[-1 - window]
        later = times[-window:] + duration * np.arange(1, repeats + 1)[:, None]
        self.timeline.sent += repeats * duration
        self.timeline.done += repeats * duration
        self.timeline.earlier += repeats * duration
        return np.concatenate([times, later.ravel()])

    def _cost(self, k: int, traffic: Traffic) -> RoundCost:
        turns = self.turns
        clients = turns.clients(k)
        computing = traffic.gradients * turns.work * clients * self.t_g
        if turns.averages:
            down_bytes = traffic.nbytes * traffic.down_share
            return RoundCost(computing, up_bytes=traffic.nbytes - down_bytes, down_bytes=down_bytes, clients=clients)
        transmissions = turns.transmissions(k)
        latencies = transmissions * self.timeline.pace.messages
        sum_bytes = SUM_BYTES if sums_after(k + 1, turns.extrapolate_every) else 0
        return RoundCost(computing, traffic.nbytes * transmissions, latencies, up_bytes=sum_bytes, down_bytes=sum_bytes)
