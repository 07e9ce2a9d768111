"""The problem and the graph that the benchmarks share."""

import time
from typing import Any

import numpy as np

from decentral.estimators import Oracle
from decentral.experiment.graphs import topologies
from decentral.graph import Graph
from decentral.problems import Logistic
from decentral.state import Agents, Array


def workload(own: Array, d: int = 100, samples: int = 1000, seed: int = 1, dtype: str = "float64") -> Logistic:
    """Return logistic regression with l2 = 0.01 for the agents `own`. Each has its own feature mean and true model."""
    w = np.random.default_rng(seed).normal(size=d) / np.sqrt(d)
    X, y = [], []
    for agent in own:
        rng = np.random.default_rng((seed, int(agent)))
        mine = w + 0.4 * rng.normal(size=d) / np.sqrt(d)
        rows = rng.normal(size=(samples, d)) + 1.5 * rng.normal(size=d) / np.sqrt(d)
        X.append(rows)
        y.append(np.where(rows @ mine + 0.5 * rng.normal(size=samples) > 0, 1.0, -1.0))
    return Logistic(np.concatenate(X).astype(dtype), np.concatenate(y), np.arange(len(own) + 1) * samples, l2=0.01)


def ring(agents: int) -> Graph:
    """A ring; two agents are a pair."""
    return topologies.build("ring", agents)


class TimedOracle(Oracle):
    """An oracle that adds the seconds of each call to `spent`."""

    spent = 0.0

    def __call__(self, memory: Any, x: Agents, k: int, t: int = 0) -> Agents:
        start = time.perf_counter()
        g = super().__call__(memory, x, k, t)
        self.spent += time.perf_counter() - start
        return g
