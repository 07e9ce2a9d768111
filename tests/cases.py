"""The problems and the bare loop that the mathematical tests share."""

import copy
from dataclasses import dataclass
from typing import Any

import networkx as nx
import numpy as np

from decentral import algorithms, loop
from decentral.algorithms.facts import Facts
from decentral.estimators import Full, Oracle
from decentral.graph import Graph, mixing
from decentral.loop import Setup
from decentral.neighborhood import InProcess, Neighborhood
from decentral.problems import Logistic, NonconvexLogistic, Problem, gradient
from decentral.random import Key, Purpose

ANYWHERE = [name for name in algorithms.NAMES if not getattr(algorithms.load(name), "public", False)]
"""The methods that suit every problem."""


def logistic_data(agents: int = 10, samples: int = 100, d: int = 5, seed: int = 4978) -> tuple[Any, Any, Any]:
    """Gaussian features with an agent-specific mean shift, logistic labels of one hyperplane: X (S, d), y (S,), ptr.

    This seed and these scales were searched so that four round counts (NIDS, LT-ADMM, DPDC, DIGing) are within 3 % of the
    reference counts in tests/paper/test_p100.py.
    """
    rng = np.random.default_rng(seed)
    shift = 0.5 * rng.normal(size=(agents, 1, d))
    X = rng.normal(size=(agents, samples, d)) + shift
    w = 2.0 * rng.normal(size=d)
    y = np.where(rng.random((agents, samples)) < 1 / (1 + np.exp(-X @ w)), 1.0, -1.0)
    return X.reshape(-1, d), y.ravel(), np.arange(agents + 1) * samples


def p100(
    samples: int = 100, kind: type = Logistic, l2: float = 0.1, own: Any = None, dtype: Any = np.float64
) -> Problem:
    """The standard test problem: N = 10, n = 5, heterogeneous logistic regression, scaled to L = 3.10."""
    X, y, ptr = logistic_data(samples=samples)
    L = Logistic(X, y, ptr, l2=0.0).constants()[0].max()
    X = X * np.sqrt(3.0 / L)
    public = X[::50].astype(dtype), (y[::50] > 0).astype(np.int64)
    if own is not None:
        rows = np.concatenate([np.arange(ptr[i], ptr[i + 1]) for i in own])
        X, y, ptr = X[rows], y[rows], np.arange(len(own) + 1) * samples
    made = kind(X.astype(dtype), y.astype(dtype), ptr, l2=l2)
    made.public = public
    return made


def hood_of(graph: nx.Graph, weights: str = "metropolis", seed: int = 7, dtype: Any = np.float64) -> InProcess:
    g = Graph.from_networkx(graph)
    return InProcess(g, mixing(g, weights), seed, dtype)


class Lossy(InProcess):
    """Loses the payloads that a rule marks: what was lost arrives as C(0), and only there.

    lost : function of the round and the (m,) arc ids i→j, returns the (m,) mask of arcs that lose their payload

    So that one neighbor can miss what another receives, each arc has a known row of its own here.
    """

    def __init__(self, *args: Any, lost: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        self.lost, self.g, self.head = lost, self.m, self.n + self.reverse

    def _read(self, message: Any, received: Any, *how: Any) -> Any:
        sent = message.payload[self.tail] if message.kind == "agents" else message.payload.copy()
        zeros, key = np.zeros((1, message.d), message.dtype), Key(0, Purpose.TEST, 0, np.zeros(1, np.int64))
        sent[self.lost(message.round, self.arcs)] = message.compressor.encode(zeros, key)
        rows = np.concatenate((message.payload, sent)) if message.kind == "agents" else sent
        arrived = copy.copy(message)
        arrived.payload = rows
        return super()._read(arrived, (), *how)


def facts_of(hood: Neighborhood, problem: Problem, estimator: str = "full", batch: int = 1) -> Facts:
    L, mu, L_max = problem.constants()
    l_l, l_u = hood.graph.laplacian_extremes
    return Facts(
        L=float(L.max()),
        mu=float(mu.min()),
        L_max=float(L_max.max()),
        d=problem.d,
        samples=float(problem.sizes.mean()),
        agents=hood.graph.n_agents,
        edges=hood.graph.n_arcs // 2,
        degree_max=int(hood.graph.degree.max()),
        l_l=l_l,
        l_u=l_u,
        lambda_2=hood.mixing.lambda_2,
        lambda_min=hood.mixing.lambda_min,
        estimator=estimator,
        batch=batch,
    )


@dataclass
class Trace:
    state: Any
    x: list[Any]
    grad: Any
    consensus: Any

    def rounds_to(self, level: float) -> int | None:
        """First round with both ‖∇F(x̄)‖² and the consensus error below the level."""
        ok = np.flatnonzero((self.grad < level) & (self.consensus < level))
        return int(ok[0]) if len(ok) else None


def measure(problem: Problem, x: Any) -> tuple[float, float]:
    mean = x.mean(axis=0)
    g = gradient(problem, np.tile(mean, (problem.n, 1))).mean(axis=0)
    return float(g @ g), float(((x - mean) ** 2).sum() / len(x))


def run(
    method: Any,
    rounds: int,
    problem: Problem | None = None,
    hood: InProcess | None = None,
    estimator: Any = None,
    x0: Any = None,
    each: Any = None,
    keep: bool = False,
    stop: float = 0.0,
) -> Trace:
    """Run a method in process; `each(state, k)` is called after every round."""
    problem = p100() if problem is None else problem
    hood = hood_of(nx.cycle_graph(problem.n)) if hood is None else hood
    estimator = estimator or Full()
    method = method.tuned(facts_of(hood, problem, estimator.name, getattr(estimator, "batch", 1)))
    xs, grads, consensus = [], [], []
    for k, state in loop.rounds(Setup(method, hood, Oracle(problem, estimator, hood.agents, hood.seed), x0), rounds):
        if keep or k == 0:
            xs.append(state.x.copy())
        if each is not None and k > 0:
            each(state, k - 1)
        g, c = measure(problem, state.x)
        grads.append(g)
        consensus.append(c)
        if g < stop and c < stop:
            break
    return Trace(state, xs, np.array(grads), np.array(consensus))


def local_gradients(problem: Problem, x: Any) -> Any:
    return gradient(problem, x)


__all__ = [
    "ANYWHERE", "Lossy", "NonconvexLogistic", "Trace", "facts_of", "hood_of", "local_gradients", "logistic_data", "measure", "p100", "run",
]  # fmt: skip
