"""Run methods on the host and on the GPU's stand-in."""

from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms, kernels
from decentral.estimators import Oracle
from decentral.estimators import build as estimator
from decentral.experiment import parse
from decentral.kernels import gpu
from decentral.problems import Quadratic
from decentral.state import rows
from tests.cases import facts_of, hood_of
from tests.kernels.gpu import strict
from tests.support.operations import choose_unchecked

COMPRESSORS = ({"name": "identity"}, {"name": "quantize", "bits": 7}, {"name": "top-k", "k": 2})


@pytest.fixture
def stand_in(monkeypatch):
    """Puts a `strict.Cupy` in the place of CuPy: the first of its two devices; `kernels.device` is put back."""

    def put(emulator):
        module = strict.Cupy(emulator)
        module.install(monkeypatch)
        monkeypatch.setattr(kernels, "device", None)
        monkeypatch.setattr(kernels, "disabled", False)
        gpu.kernel.cache_clear()
        return choose_unchecked("cuda", local_rank=2)

    yield put
    gpu.kernel.cache_clear()


@pytest.fixture
def cuda(emulator, stand_in):
    return stand_in(emulator)


def quadratic(agents=10, d=33, dtype=np.float64):
    Q = np.random.default_rng(0).normal(size=(agents, d, d)) / d**0.5
    Q = Q @ Q.swapaxes(1, 2) + 0.1 * np.eye(d)
    return Quadratic(Q.astype(dtype), np.random.default_rng(1).normal(size=(agents, d)).astype(dtype))


def start(table, problem, hood, est=None):
    """(round, state, method, oracle) of a run on the device of the neighborhood, or on the CPU."""
    est = estimator(est or {"name": "full"})
    method = algorithms.build(table).tuned(facts_of(hood, problem, est.name, getattr(est, "batch", 1)))
    losses = problem if hood.device is None else problem.to_device(hood.device)
    oracle = Oracle(losses, est, hood.agents, hood.seed)
    state = method.init(hood.give(np.zeros((hood.n, problem.d), hood.dtype)), hood, oracle)
    return SimpleNamespace(method=method, oracle=oracle, state=state, hood=hood, k=0)


def advance(run, rounds):
    for _ in range(rounds):
        run.state = run.method.round(run.state, run.k, run.hood, run.oracle)
        run.k += 1


def on_device(where, dtype=np.float64, graph=None):
    hood = hood_of(graph or nx.cycle_graph(10), dtype=dtype)
    hood.to_device(where)
    return hood


def both(cuda, name):
    """Return a neighborhood on the CPU and one on the device. The graph is a ring, or a path if the method needs a tree."""
    graph = nx.path_graph(10) if algorithms.load(name).trees else nx.cycle_graph(10)
    return hood_of(graph), on_device(cuda, graph=graph)


def arrays(run):
    return {name: run.hood.take(a) for name, _, a in rows(run.state)}


def experiment(folder, **other):
    table = {
        "rounds": 30, "out": str(folder), "graph": {"topology": "ring", "agents": 6}, "data": {"name": "synthetic"},
        "algorithm": {"name": "lt-admm-cc", "compressor": {"name": "quantize", "bits": 7}, "estimator": {"name": "saga", "batch": 2}},
        "record": {"every": 5},
    }  # fmt: skip
    return parse(table | other)
