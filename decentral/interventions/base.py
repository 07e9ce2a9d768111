"""The base class of interventions, and what their hooks are told."""

from dataclasses import dataclass
from functools import cache
from statistics import NormalDist
from typing import Any, ClassVar

import numpy as np

from decentral.random import Key
from decentral.state import Agents, Array

HOOKS = ("gradient", "outgoing", "incoming", "combine")
QUANTILES = 1 << 16


@dataclass(slots=True)
class Context:
    """Where a hook is called. Its arrays have one entry for each row that the hook gets.

    Attributes:
        round: The number of the round, from 0.
        step: For `gradient`, the local step. For the other hooks, how often the round has called the hook before.
        senders: The agent that has computed or sent each row.
        receivers: The agent that gets each row. For a gradient, or a message to all neighbors, it is the sender.
        from_attacker: Whether the sender is in network.attackers, as a column of shape (rows, 1).
        rows: The index of each row in an array of `state`. That has `Agents` rows for a gradient or a message to all
            neighbors, and otherwise `Arcs` rows.
        key: The random key of these rows. Its draws depend neither on the ranks nor on a resume.
        state: The result of `Intervention.init`. Update its arrays in place.
        hood: The neighborhood of this rank. In `combine`, ``hood.total`` sums the rows of each agent.
    """

    round: int
    step: int
    senders: Array
    receivers: Array
    from_attacker: Array
    rows: Array
    key: Key
    state: Any
    hood: Any

    def normal(self, count: int) -> Array:
        """Return standard normal numbers of shape (rows, count), each of which is one of 65,536 quantiles."""
        halves = self.key.words((count + 1) // 2).view(np.uint16)
        return _normal_quantiles(self.hood.dtype).take(halves[:, :count], mode="wrap")

    def by_agent(self, rows: Array) -> list[Array]:
        """In `combine`, split the rows into those of each local agent. An agent without neighbors has none."""
        return np.split(rows, self.hood.ptr[1:-1])


class Intervention:
    """Base class of changes to the gradients and messages of a method, which knows nothing of them.

    A subclass is a dataclass whose fields are its configuration keys. It overrides any of the four hooks. Each hook gets
    a new array with the rows of this rank, which it may change in place, and a `Context`.
    """

    name: ClassVar[str] = "intervention"

    def init(self, x: Agents, hood: Any) -> Any:
        """Return None, or a dataclass with `Agents` and `Arcs` arrays, which checkpoints save. `x` has the starting points."""
        return None

    def gradient(self, g: Array, at: Context) -> Array:
        """Return the local gradients that the method gets in place of `g`."""
        return g

    def outgoing(self, v: Array, at: Context) -> Array:
        """Return the vectors that the agents send in place of `v`. They are compressed afterwards."""
        return v

    def incoming(self, v: Array, at: Context) -> Array:
        """Return the vector that each arc delivers in place of `v`, which its receiver has decoded. The sender is not told."""
        return v

    def combine(self, differences: Array, weights: Array, at: Context) -> Agents:
        """Return a row for each local agent i in place of Σ_j w_ij (x_i − x_j).

        Args:
            differences: x_i − x_j for each arc of this round, sorted by i, shape (m, d).
            weights: w_ij, shape (m, 1).
        """
        total: Agents = at.hood.total(weights * differences)
        return total


def hooks_of(intervention: Intervention) -> list[str]:
    """Return the names of the hooks that an intervention overrides."""
    return [hook for hook in HOOKS if getattr(type(intervention), hook) is not getattr(Intervention, hook)]


@cache
def _normal_quantiles(dtype: Any) -> Array:
    """A lookup in this table takes a tenth of the time of `Key.normal`, which would exceed that of a whole round."""
    quantile = NormalDist().inv_cdf
    return np.array([quantile((index + 0.5) / QUANTILES) for index in range(QUANTILES)], dtype)
