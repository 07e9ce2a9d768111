"""The advice on `parts`, `delay` and `exchange`, from the clocks of ranks on a path that are simulated."""

import re

import numpy as np
import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from decentral import algorithms
from decentral.torch.loop.checks.waiting import Reading, Stopwatch, parts_advice

pytestmark = pytest.mark.core
RANKS, ENTRIES, RATE = 5, 4_000_000, 2.5e6
GRADIENT, STEP = 0.1, 0.05


def advice(method, sent, busy=lambda rank, step: GRADIENT + STEP, rate=RATE, latency=0.0, keeps_graph=True):
    """Return what rank 0 is told. All ranks wait for the slowest, and for the link."""
    method = algorithms.build(method)
    watches = [Stopwatch(RANKS - 1) for _ in range(RANKS)]
    now, waited = 0.0, np.zeros(RANKS)
    for step in range(100):
        told = [watch.busy.copy() for watch in watches]
        for rank, watch in enumerate(watches):
            for other in {max(rank - 1, 0), min(rank + 1, RANKS - 1)}:
                watch.hear(told[other])
        exchange, *_ = [
            watch.note(Reading(now, own, step * GRADIENT, step * sent))
            for watch, own in zip(watches, waited, strict=True)
        ]
        if exchange is not None:
            return parts_advice(exchange, latency, method, ENTRIES, RANKS, keeps_graph)
        times = np.array([busy(rank, step) for rank in range(RANKS)])
        link = sent / rate + (2 if method.common or method.name == "pairs" else 1) * latency
        seconds = times.max() + link
        if method.delay:
            seconds = max(times.max(), sent / rate, (times.max() - GRADIENT + link) / method.delay)
        now += seconds
        waited += seconds - times


def recipe(parts, delay=1, exchange="neighbors"):
    method = {"name": "lt-admm-cc-inner", "delay": int(delay), "parts": int(parts), "exchange": exchange}
    return method, {"neighbors": 0.6, "mean": 0.48}[exchange] * ENTRIES / int(parts)


@pytest.mark.parametrize("given", [({"name": "pairs"}, ENTRIES / 2), recipe(1), recipe(3, 3)], ids=str)
@pytest.mark.parametrize("latency", [0, 0.2])
@pytest.mark.parametrize("keeps_graph", [False, True])
def test_the_advice_hides_the_messages_with_little_to_spare_and_is_not_repeated(given, latency, keeps_graph):
    said = advice(*given, latency=latency, keeps_graph=keeps_graph)
    method, sent = recipe(*re.search(r'parts=(\d+), delay=(\d+), exchange="(\w+)"', said).groups())
    assert (method["exchange"] == "neighbors") == keeps_graph
    on_the_way = sent / RATE + (1 if keeps_graph else 2) * latency
    assert 0 < method["delay"] * GRADIENT - on_the_way < GRADIENT
    assert 0.7 * GRADIENT < sent / RATE < GRADIENT
    assert advice(method, sent, latency=latency, keeps_graph=keeps_graph) == ""


@pytest.mark.parametrize(
    "busy",
    [
        lambda rank, step: GRADIENT * (1 + 3 * (rank == RANKS - 1)),
        lambda rank, step: GRADIENT * (1 + 3 * (rank == step % RANKS)),
    ],
    ids=["the farthest", "each in turn"],
)
def test_a_slow_rank_draws_no_advice(busy):
    assert advice({"name": "pairs"}, ENTRIES / 2, busy, rate=1e9) == ""


def test_latency_alone_needs_a_delay():
    assert "parts=2, delay=2" in advice({"name": "pairs"}, ENTRIES / 2, rate=1e9, latency=0.2)
