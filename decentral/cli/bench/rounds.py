"""In process: rounds per second of four methods, a loop over agents beside them, and where the time of a round goes.

    decentral bench rounds

The loop is the same rounds as a plain program: Python over agents, NumPy on the row of each.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from decentral import loop
from decentral.algorithms import load
from decentral.cli.bench.workload import TimedOracle, ring
from decentral.compressors import Quantize
from decentral.estimators import SAGA, Estimator, Full, Oracle
from decentral.graph.weights import mixing
from decentral.loop import Setup
from decentral.neighborhood import InProcess
from decentral.problems import Logistic
from decentral.state import Array

SIZES = ((10, 5), (10, 100), (100, 100), (1000, 100), (100, 10_000))
METHODS = ("lt-admm-cc", "lead", "choco-sgd", "d-psgd")
STEPS: dict[str, dict[str, Any]] = {
    "lt-admm-cc": {"local_steps": 5, "dual_step": 0.02, "reference_step": 1.0, "relaxation": 0.5, "form": "A"},
    "lead": {"mixing_step": 0.9, "reference_step": 0.5},
    "choco-sgd": {"mixing_step": 0.9},
}


def problem_of(own: Array, d: int, samples: int, seed: int = 1) -> Logistic:
    """Heterogeneous logistic regression, `samples` of d features for each of the agents `own`."""
    X, y = [], []
    w = np.random.default_rng(seed).normal(size=d)
    for agent in own:
        rng = np.random.default_rng((seed, int(agent)))
        rows = (rng.normal(size=(samples, d)) + 0.5 * rng.normal(size=d)) / np.sqrt(d)
        X.append(rows)
        y.append(np.where(rows @ w + 0.1 * rng.normal(size=samples) > 0, 1.0, -1.0))
    return Logistic(np.concatenate(X), np.concatenate(y), np.arange(len(own) + 1) * samples, l2=0.01)


class Clock:
    """Seconds spent inside wrapped calls."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    def wrap(self, owner: Any, method: str, name: str) -> None:
        call: Callable[..., Any] = getattr(owner, method)

        def timed(*args: Any, **kwargs: Any) -> Any:
            start = time.perf_counter()
            out = call(*args, **kwargs)
            self.seconds[name] = self.seconds.get(name, 0.0) + time.perf_counter() - start
            return out

        setattr(owner, method, timed)


def race(bodies: list[Callable[[], Any]], seconds: float, windows: int = 5) -> list[float]:
    """Calls per second of each body, measured in turns on a shared machine: the best of its windows."""
    best = [0.0] * len(bodies)
    for body in bodies:
        body()  # warm
    for _ in range(windows):
        for i, body in enumerate(bodies):
            start, count = time.perf_counter(), 0
            while (spent := time.perf_counter() - start) < seconds / windows or not count:
                body()
                count += 1
            best[i] = max(best[i], count / spent)
    return best


class AgentByAgent:
    """The same rounds as a plain program on a ring: a Python loop over agents, NumPy on the row of each.

    A compressed message has one byte per entry and a scale. It is packed once, and unpacked wherever it is read. LT-ADMM-CC
    has form A and reference_step = 1. tests/cli/bench checks that the iterates match those of the library.
    """

    def __init__(self, method: Any, estimator: Any, problem: Logistic):
        n, d = problem.n, problem.d
        self.method, self.batch, self.l2 = method, getattr(estimator, "batch", 0), problem.l2
        self.bits = getattr(getattr(method, "compressor", None), "bits", 0)
        self.X, self.y = problem.X.reshape(n, -1, d), problem.y.reshape(n, -1)
        self.around = [((i - 1) % n, (i + 1) % n) for i in range(n)]
        self.x, self.h, self.dual, self.mean = (np.zeros((n, d)) for _ in range(4))
        self.z, self.s, self.r = (np.zeros((n, 2, d)) for _ in range(3))  # arcs to the left and to the right
        self.table = -self.y / 2
        for i in range(n):
            self.mean[i] = self.table[i] @ self.X[i] / len(self.y[i])
        self.rng = np.random.default_rng(0)
        rounds = {"lt-admm-cc": self.lt_admm_cc, "lead": self.lead, "choco-sgd": self.choco_sgd, "d-psgd": self.d_psgd}
        self.step = rounds[method.name]

    def __call__(self) -> None:
        self.step(self.method, range(len(self.x)))

    def gradient(self, i: int) -> Array:
        X, y, x = self.X[i], self.y[i], self.x[i]
        if not self.batch:
            return (-y / (1 + np.exp(y * (X @ x)))) @ X / len(y) + self.l2 * x
        b = self.rng.permutation(len(y))[: self.batch]  # faster than `choice` without replacement
        X, y = X[b], y[b]
        new = -y / (1 + np.exp(y * (X @ x)))
        change = (new - self.table[i, b]) @ X
        g = change / self.batch + self.mean[i] + self.l2 * x
        self.table[i, b] = new
        self.mean[i] += change / self.y.shape[1]
        return g

    def pack(self, v: Array) -> tuple[float, Array]:
        if not self.bits:
            return 1.0, v.copy()
        s, levels = max(v.max(), -v.min()), (1 << self.bits - 1) - 1
        u = self.rng.random(len(v), dtype=np.float32)
        return s / levels, np.floor(v * (levels / s if s else 0.0) + u).astype(np.int8)

    def unpack(self, q: tuple[float, Array]) -> Array:
        return q[1] * q[0]

    def difference(self, v: Array | list[Array], i: int) -> Array:
        """Σ_j w_ij (v_i − v_j)."""
        left, right = self.around[i]
        return ((v[i] - v[left]) + (v[i] - v[right])) / 3

    def lt_admm_cc(self, m: Any, agents: range) -> None:
        qx, qz = [], []
        for i in agents:
            c = m.dual_step * (m.penalty * 2 * self.x[i] - (self.z[i, 0] + self.z[i, 1]))
            for _ in range(m.local_steps):
                self.x[i] -= m.step_size * self.gradient(i) + c
            qx.append(self.pack(self.x[i] - self.h[i]))
            qz.append([self.pack(self.z[i, side] - self.s[i, side]) for side in (0, 1)])
        for i in agents:
            self.h[i] += self.unpack(qx[i])
        for i in agents:
            for side, j in enumerate(self.around[i]):
                self.s[i, side] += self.unpack(qz[i][side])
                self.r[i, side] += self.unpack(qz[j][1 - side])
                self.z[i, side] = (self.s[i, side] - self.r[i, side]) / 2 + m.penalty * self.h[j]

    def lead(self, m: Any, agents: range) -> None:
        eta, q, yh = m.step_size, [], []
        for i in agents:
            self.x[i] -= eta * self.gradient(i)
            q.append(self.pack(self.x[i] - eta * self.dual[i] - self.h[i]))
        for i in agents:
            received = self.unpack(q[i])
            yh.append(self.h[i] + received)
            self.h[i] += m.reference_step * received
        for i in agents:
            self.dual[i] += m.mixing_step / (2 * eta) * self.difference(yh, i)
            self.x[i] -= eta * self.dual[i]

    def choco_sgd(self, m: Any, agents: range) -> None:
        q = []
        for i in agents:
            self.x[i] -= m.step_size * self.gradient(i)
            q.append(self.pack(self.x[i] - self.h[i]))
        for i in agents:
            self.h[i] += self.unpack(q[i])
        for i in agents:
            self.x[i] -= m.mixing_step * self.difference(self.h, i)

    def d_psgd(self, m: Any, agents: range) -> None:
        g = [self.gradient(i) for i in agents]
        known = [self.unpack(self.pack(self.x[i])) for i in agents]
        for i in agents:
            self.x[i] -= self.difference(known, i)
            self.x[i] -= m.step_size * g[i]


def rows(seconds: float) -> list[dict[str, Any]]:
    """The rows of the table."""
    table = []
    for agents, d in SIZES:
        graph = ring(agents)
        hood = InProcess(graph, mixing(graph))
        problem = problem_of(hood.agents, d, 100 if d <= 100 else 20)
        for name in METHODS:
            method, estimator = bench_method(name)
            under_way = loop.rounds(Setup(method, hood, Oracle(problem, estimator, hood.agents)))
            rate, plain = race([partial(next, under_way), AgentByAgent(method, estimator, problem)], seconds)
            row: dict[str, Any] = {"method": method.label, "agents": agents, "d": d, "rounds/s": rate}
            row["x loop over agents"] = rate / plain
            row.update(shares(method, estimator, problem, seconds))
            table.append(row)
    return table


def bench_method(name: str, bits: int = 8) -> tuple[Any, Estimator]:
    """Return a method and its estimator: SAGA with batch 8 for LT-ADMM-CC, else full gradients. 0 bits means no compression."""
    p: dict[str, Any] = {"step_size": 0.1, **STEPS.get(name, {})}
    if bits and hasattr(load(name), "compressor"):
        p["compressor"] = Quantize(bits=bits)
    return load(name)(**p), SAGA(batch=8) if name == "lt-admm-cc" else Full()


def shares(method: Any, estimator: Any, problem: Logistic, seconds: float) -> dict[str, str]:
    """Return the percentages of a round's time spent on gradients, on messages (encoding to summation), and on the rest."""
    graph = ring(problem.n)
    hood = InProcess(graph, mixing(graph))
    oracle, clock = TimedOracle(problem, estimator, hood.agents), Clock()
    for verb in ("_encode", "start", "finish"):  # `finish` encodes long rows
        clock.wrap(hood, verb, "messages")
    under_way = loop.rounds(Setup(method, hood, oracle))
    next(under_way)
    clock.seconds.clear()
    oracle.spent, start = 0.0, time.perf_counter()
    while (total := time.perf_counter() - start) < seconds / 2:
        next(under_way)
    known = {"gradients": oracle.spent / total, "messages": clock.seconds.get("messages", 0.0) / total}
    return {
        **{f"{n} %": f"{100 * v:.0f}" for n, v in known.items()},
        "rest %": f"{100 * (1 - sum(known.values())):.0f}",
    }
