"""The modelled time of a step of all-reduce and of gossip, without any training."""

from functools import cache

import numpy as np

from decentral.graph import Graph
from decentral.timing.cost import RoundCost, price
from decentral.timing.network import Network
from decentral.timing.timeline import Pace, Timeline

SCHEMES = ("all-reduce", "ring", "one-peer ring", "one-peer exponential")
ROUNDS = 840
"""A multiple of the period of each scheme, up to 256 agents."""


def neighbors_by_turn(scheme: str, agents: int) -> list[list[np.ndarray]]:
    """For each round of a period, arrays with one neighbor of each agent."""
    agent = np.arange(agents)
    if scheme == "ring":
        return [[(agent + 1) % agents, (agent - 1) % agents]]
    if scheme == "one-peer ring":
        side = (-1) ** agent
        return [[(agent + side) % agents], [(agent - side) % agents]]
    return [[agent ^ 2**bit] for bit in range(int(np.log2(agents)))]


@cache
def step_seconds(scheme: str, agents: int, network: str, gradient: float, nbytes: float, overlaps: bool) -> float:
    """The mean seconds of a step with a gradient of so many seconds and messages of so many bytes."""
    if scheme == "all-reduce":
        graph = Graph(agents, [], [], connected=False)
        costs = [RoundCost(gradient, up_bytes=nbytes, down_bytes=nbytes)]
    else:
        turns = neighbors_by_turn(scheme, agents)
        heads = np.concatenate(turns).ravel()
        graph = Graph(agents, np.arange(len(heads)) % agents, heads)
        used = [np.any(np.array(turn)[:, graph.tail] == graph.head, axis=0) for turn in turns]
        costs = [RoundCost(gradient, nbytes * arcs) for arcs in used]
    links = Network.parse(network).links(range(agents), (), agents)
    timeline = Timeline(graph, Pace(overlap=float(overlaps)), links)
    for k in range(ROUNDS):
        price(timeline, costs[k % len(costs)])
    return timeline.now / ROUNDS
