"""A small run of PowerGossip."""

from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np

from decentral.algorithms.power_gossip import PowerGossip

GRAPH = nx.erdos_renyi_graph(10, 0.4, seed=1)
LAYERS = [[(slice(0, 60), (3, 20)), (slice(60, 63), (3,))], [(slice(63, 79), (4, 2, 2))]]
START = np.random.default_rng(0).normal(size=(10, 79))


class Shrinking:
    """An oracle for the loss slope · ‖x‖²/2."""

    problem = SimpleNamespace(d=79, layers=LAYERS)
    init = begin = staticmethod(lambda *_: None)

    def __init__(self, slope: float):
        self.slope = slope

    def __call__(self, memory: None, x: Any, k: int) -> Any:
        return self.slope * x


def gossip(hood: Any, rounds: int, slope: float = 0.0, start: Any = START, iterations: int = 1) -> Any:
    method = PowerGossip(step_size=0.1, iterations=iterations)
    oracle: Any = Shrinking(slope)
    s = method.init(hood.give(start[hood.agents].astype(hood.dtype)), hood, oracle)
    for k in range(rounds):
        s = method.round(s, k, hood, oracle)
    return s
