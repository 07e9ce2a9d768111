"""The interventions behind the keys network.delay and network.noise."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.interventions.base import Context, Intervention
from decentral.state import Agents, Arcs, Array, blend


@dataclass
class Queue:
    """The last messages of one variable on each arc. Message number c is in place c modulo the number of places.

    Attributes:
        vectors: The messages, side by side.
        due: The round in which each arrives.
        count: The number of messages that the arc has carried.
    """

    vectors: Arcs
    due: Arcs
    count: Arcs


@dataclass
class Queues:
    variables: list[Queue]


@dataclass(frozen=True)
class Delay(Intervention):
    """A message takes from `least` to `most` rounds, and overtakes no other. An arc delivers the newest that has arrived.

    The first message of an arc arrives at once, so that its receiver always has one.
    """

    least: int
    most: int
    name = "network.delay"

    def init(self, x: Agents, hood: Any) -> Queues:
        places = self.most + 1

        def empty_queue() -> Queue:
            vectors = np.zeros((hood.m, places * x.shape[1]), x.dtype)
            return Queue(vectors, np.zeros((hood.m, places), np.int64), np.zeros((hood.m, 1), np.int64))

        return Queues([empty_queue() for _ in range(hood.seam.variables)])

    def incoming(self, v: Array, at: Context) -> Array:
        places = self.most + 1
        queues = at.state.variables
        if at.step >= len(queues) or queues[at.step].vectors.shape[1] != places * v.shape[1]:
            raise ConfigError(
                f"network.delay keeps as many models for each arc as the attribute `vectors` says, and {at.hood.seam.label} "
                "mixes more vectors, or others: leave out network.delay"
            )
        queue = queues[at.step]
        count = queue.count.take(at.rows)
        first = at.rows * places
        newest = first + count % places
        vectors = queue.vectors.reshape(-1, v.shape[1])
        vectors[newest] = v
        queue.count.put(at.rows, count + 1)

        due = at.round + self.least + at.key.words(1)[:, 0] % (self.most - self.least + 1)
        due = np.maximum(due, queue.due.take(first + (count - 1) % places))
        queue.due.put(newest, due * (count > 0))
        in_flight = np.add.reduce(queue.due.take(at.rows, axis=0) > at.round, axis=1)
        return vectors.take(first + (count - in_flight) % places, axis=0, out=v, mode="wrap")


@dataclass(frozen=True)
class Noise(Intervention):
    """Each entry of a delivered vector gets Gaussian noise with the standard `deviation`."""

    deviation: float
    name = "network.noise"

    def incoming(self, v: Array, at: Context) -> Array:
        return blend(1.0, v, self.deviation, at.normal(v.shape[1]), out=v)
