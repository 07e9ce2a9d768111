"""Predict the cost of each compressor for a model of which only the size is known.

The cost model is that of `compression`. The rounds per digit of the error come from synthetic quadratics. The time and the
bytes of a round are measured in this process for a small and a large model, and extrapolated linearly to other sizes. The
time for gradients is negligible in this measurement.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from decentral.algorithms.facts import Facts
from decentral.autotune import compression
from decentral.autotune.compression import Prediction
from decentral.autotune.method import Method
from decentral.compressors.auto import Auto
from decentral.graph import Graph, MixingMatrix
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess
from decentral.state import Array
from decentral.timing.plan import Plan
from decentral.timing.replay import Traffic
from decentral.timing.turns import Turns

SHORT, LONG, TIMED_ROUNDS = 32, 1 << 15, 4


def by_size(
    method: Method, facts: Facts, graph: Graph, weights: MixingMatrix, network: Auto, sizes: Sequence[int]
) -> dict[int, list[Prediction]]:
    """Return the predictions of all candidates for float32 models of each size, with one agent per rank."""
    facts = replace(facts, d=LONG)
    tables, methods, _ = compression.candidates(method, facts)
    oracles = {
        d: compression.DiagonalQuadratics(graph.n_agents, d, facts.L, facts.mu, np.float32) for d in (SHORT, LONG)
    }
    predictions: dict[int, list[Prediction]] = {d: [] for d in sizes}
    for table, tuned in zip(tables, methods, strict=True):
        needed = compression.rounds_of(tuned, facts, graph, weights)
        short, long = (_round(tuned, oracle, graph, weights) for oracle in oracles.values())
        per_entry = np.maximum(long - short, 0) / (LONG - SHORT)
        per_entry[0] /= graph.n_agents  # ranks share the work per entry, but each pays the overhead of the calls
        turns = Turns(weights, tuned, averages=False, work=np.ones(graph.n_agents))
        for d in sizes:
            local, nbytes = short + per_entry * (d - SHORT)
            seconds = local + Plan(turns, Traffic(0.0, nbytes)).seconds(compression.switch_of(network, graph))
            predictions[d].append(Prediction(table, float(seconds), needed))
    return predictions


def _round(method: Method, oracle: Any, graph: Graph, weights: MixingMatrix) -> Array:
    """Measure one round. Return the seconds of all agents together, and the bytes on an arc."""
    hood = InProcess(graph, weights, 0, np.float32)
    running = rounds(Setup(method, hood, oracle, rounds=TIMED_ROUNDS))
    next(running)
    sent = hood.wire_bytes
    seconds = np.diff([time.perf_counter(), *(time.perf_counter() for _ in running)]).min()
    return np.array([seconds, (hood.wire_bytes - sent) / TIMED_ROUNDS / weights.sent])
