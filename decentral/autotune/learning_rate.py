"""The learning rate for a loss without a known smoothness constant, such as that of a neural network."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune.constants import (
    FIRST_RATE,
    LEARNING_RATES,
    RATE_BATCHES,
    RATE_GRADIENTS,
    RATE_MARGIN,
    RATE_ROUNDS,
    RATE_SAMPLES,
)
from decentral.autotune.served import Served, ServedOracle
from decentral.autotune.surrogate import Losses
from decentral.errors import DecentralError
from decentral.estimators import Oracle
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess


def raced(made: Setup, facts: Facts, losses: Losses) -> float:
    """Return an L with which the method's formulas lower the loss quickly. Call it on rank 0 only.

    Short trials climb through the values 1/L in `LEARNING_RATES`. Many networks begin on a plateau, where even a rate
    that is unstable later lowers the loss. So longer trials then compare the result with smaller rates.

    Args:
        made: The setup. Trials begin at its `start`, or at the first row of it if it lacks the rows of other ranks.
        facts: The constants of the problem and the graph.
        losses: Builds the losses on a subset of the samples.
    """
    agents = np.arange(facts.agents)
    samples = max(RATE_SAMPLES, RATE_BATCHES * facts.batch)
    problem = losses(agents, max(1, int(facts.samples // samples)))
    rows = made.start if len(made.start) == facts.agents else made.start[0]
    start = np.broadcast_to(rows, (problem.n, problem.d)).astype(np.float64)
    hood = InProcess(made.graph, made.weights)
    oracle_type = ServedOracle if isinstance(problem, Served) else Oracle

    @cache
    def loss(index: int, count: int) -> float:
        if not 0 <= index < len(LEARNING_RATES):
            return math.inf
        L = 1 / LEARNING_RATES[index]
        method = made.method.tuned(replace(facts, L=L, L_max=L, mu=L / 100))
        try:
            oracle = oracle_type(problem, made.oracle.estimator, agents, seed=1)
            return _late_loss(Setup(method, hood, oracle, start), count)
        except (DecentralError, ArithmeticError, ValueError):
            return math.inf

    local_steps = local_steps_of(made.method.tuned(replace(facts, L=1.0, L_max=1.0, mu=0.01)))  # they may be "auto"
    short, long = (max(gradients // local_steps, RATE_ROUNDS) for gradients in RATE_GRADIENTS)
    best = LEARNING_RATES.index(FIRST_RATE)
    while loss(best + 1, short) < loss(best, short):
        best += 1
    for count in (short, long):
        while best > 0 and loss(best - 1, count) <= loss(best, count):
            best -= 1
    return 1 / (RATE_MARGIN * LEARNING_RATES[best])


@np.errstate(all="ignore")
def _late_loss(trial: Setup, count: int) -> float:
    """The loss of the average model, averaged over three late rounds because it oscillates. Infinite if it diverges."""
    measured = {count * tenths // 10 for tenths in (8, 9, 10)}
    total = 0.0
    for k, state in rounds(trial, count):
        if k in measured:
            values, _ = trial.problem.evaluate(state.x.mean(axis=0, keepdims=True))
            total += float(values[0])
    return total / len(measured) if math.isfinite(total) else math.inf
