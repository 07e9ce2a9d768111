"""What a round costs, and its price in seconds. Every modelled second comes from `price`."""

from dataclasses import dataclass

from decentral.state import Array
from decentral.timing.timeline import Timeline


@dataclass(frozen=True)
class RoundCost:
    """The work and the messages of one round.

    Attributes:
        computing: The seconds of each agent's gradients, or of all alike.
        arc_bytes: The bytes on each arc of the graph, or None without an exchange between neighbors.
        latencies: How often the messages of each arc, or of all alike, wait for the latency of their path.
        up_bytes, down_bytes: What one agent sends to a mean, and what it gets back.
        clients: The mask of the agents that take part in that mean, or None for all.
    """

    computing: Array | float
    arc_bytes: Array | None = None
    latencies: Array | float = 1.0
    up_bytes: float = 0.0
    down_bytes: float = 0.0
    clients: Array | None = None


def price(timeline: Timeline, cost: RoundCost) -> float:
    """Add a round to the timeline, and return the time at which its last agent is done."""
    timeline.compute(cost.computing)
    if cost.up_bytes or cost.down_bytes:
        timeline.average(cost.up_bytes, cost.down_bytes, cost.clients)
    if cost.arc_bytes is not None and cost.arc_bytes.any():
        timeline.exchange(cost.arc_bytes, cost.latencies)
    return timeline.now
