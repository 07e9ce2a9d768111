"""In process, to ‖∇F(x̄)‖² ≤ 1e-6: eight agents on a ring, logistic regression, d = 100, 1000 samples each.

    decentral bench target

It also times two overheads: the start of a run, and the metrics of 1000 recorded rounds of ten agents.
"""

from __future__ import annotations

import subprocess
import sys
import time
from typing import Any

import numpy as np

from decentral.algorithms import load
from decentral.cli.bench.workload import TOLERANCE, ring, workload
from decentral.compressors import Quantize
from decentral.estimators import SAGA, Estimator, Full, Oracle
from decentral.graph.weights import mixing
from decentral.loop import Setup, rounds
from decentral.metrics.objective import Objective
from decentral.metrics.rows import Metrics
from decentral.metrics.shared_models import SharedModels
from decentral.neighborhood import InProcess

MOST = 2000
"""Rounds after which a method is given up."""


def rows(seconds: float) -> list[dict[str, Any]]:
    graph = ring(8)
    weights = mixing(graph)
    problem = workload(np.arange(8))
    L = float(problem.constants()[0].max())
    # c = τ β ρ l_u / 2 = 0.9 with ρ = 1 and l_u = 4, as in the default of LT-ADMM
    local = {"local_steps": 5, "step_size": 0.5 / L, "dual_step": 0.09, "penalty": 1.0}
    cc = {**local, "reference_step": 1.0, "form": "A", "compressor": Quantize(bits=8)}
    two = {"step_size": 1 / L, "mixing_step": 0.5, "reference_step": 0.2, "compressor": Quantize(bits=2)}
    cases: list[tuple[str, str, dict[str, Any], Estimator]] = [
        ("exact diffusion", "exact-diffusion", {"step_size": 1 / L}, Full()),
        ("NIDS", "nids", {"step_size": 1 / L}, Full()),
        ("ATC tracking", "atc-tracking", {"step_size": 0.5 / L}, Full()),
        ("LEAD, 2 bits", "lead", two, Full()),
        ("LT-ADMM, 5 local steps", "lt-admm", local, Full()),
        ("LT-ADMM-CC, 8 bits, 5 local steps", "lt-admm-cc", cc, Full()),
        ("LT-ADMM-CC, 8 bits, SAGA, batch 8", "lt-admm-cc", {**cc, "step_size": 0.2 / L}, SAGA(batch=8)),
        ("LT-ADMM, SAGA reset, batch 8", "lt-admm", local, SAGA(batch=8, reset=True)),
    ]
    table = []
    for label, name, parameters, estimator in cases:
        hood = InProcess(graph, weights)
        prepared = Setup(load(name)(**parameters), hood, Oracle(problem, estimator, hood.agents))
        best, reached, sent = np.inf, 0, 0.0
        end = time.perf_counter() + seconds
        while reached == 0 or (reached > 0 and time.perf_counter() < end):
            spent, reached, sent = _to_tolerance(prepared)
            best = min(best, spent)
        table.append({
            "what": label, "rounds": float(reached) if reached > 0 else np.nan, "seconds": best,
            "rounds/s": reached / best if reached > 0 else np.nan, "bytes an agent sends": sent,
        })  # fmt: skip
    return [*table, *around()]


def _to_tolerance(prepared: Setup) -> tuple[float, int, float]:
    """Return the seconds, rounds (-1 if not reached) and bytes per agent to reach `TOLERANCE`. The check is not timed."""
    spent, agents = 0.0, prepared.hood.n
    under_way = rounds(prepared, MOST)
    next(under_way)
    start = time.perf_counter()
    for k, state in under_way:
        spent += time.perf_counter() - start
        g = prepared.problem.evaluate(state.x.mean(axis=0)[None])[1][0] / agents
        if g @ g <= TOLERANCE:
            return spent, k, prepared.hood.wire_bytes / agents
        start = time.perf_counter()
    return spent, -1, np.nan


def around() -> list[dict[str, Any]]:
    """Seconds of the metrics of 1000 rounds of ten agents, and from the start of Python to the first round."""
    graph = ring(10)
    hood, problem = InProcess(graph, mixing(graph)), workload(np.arange(10))
    x = np.random.default_rng(0).normal(size=(10, 100))
    start = time.perf_counter()
    metrics = Metrics(Objective(problem, hood, 0.0), SharedModels(problem, hood), ["grad_norm_sq", "consensus", "gap"])
    for k in range(1000):
        if metrics.snapshots.full:
            metrics.flush()
        metrics.take(k, x, np.zeros(10), 0.0)
    metrics.flush()
    measured = time.perf_counter() - start
    code = "import decentral.runner, decentral.algorithms.lt_admm_cc, decentral.compressors, decentral.data"
    best = np.inf
    for _ in range(5):
        start = time.perf_counter()
        subprocess.run([sys.executable, "-c", code], check=True)
        best = min(best, time.perf_counter() - start)
    none = {"bytes an agent sends": np.nan}
    return [
        {
            "what": "metrics of 1000 rounds of 10 agents",
            "rounds": 1000.0,
            "seconds": measured,
            "rounds/s": 1000 / measured,
            **none,
        },
        {
            "what": "Python and imports up to a run, one process",
            "rounds": np.nan,
            "seconds": best,
            "rounds/s": np.nan,
            **none,
        },
    ]
