"""The learning rate for a loss without a known smoothness constant, such as that of a neural network."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune.constants import LEARNING_RATES, RATE_GAIN, RATE_GRADIENTS, RATE_SAMPLES
from decentral.autotune.served import Served, ServedOracle
from decentral.autotune.surrogate import Losses
from decentral.errors import DecentralError
from decentral.estimators import Oracle
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess


def raced(made: Setup, facts: Facts, losses: Losses) -> float:
    """Return the L for which the method's formulas lower the loss most in the first rounds. Call it on rank 0 only.

    It climbs through the values 1/L in `LEARNING_RATES`, starting in the middle. Trials use a subset of the samples.
    """
    agents = np.arange(facts.agents)
    problem = losses(agents, max(1, int(facts.samples // max(facts.batch, RATE_SAMPLES))))
    start: Any = None if problem.start is None else np.broadcast_to(problem.start, (problem.n, problem.d))
    hood = InProcess(made.graph, made.weights)
    oracle_type = ServedOracle if isinstance(problem, Served) else Oracle

    @cache
    def loss(i: int) -> float:
        if not 0 <= i < len(LEARNING_RATES):
            return math.inf
        L = 1 / LEARNING_RATES[i]
        method = made.method.tuned(replace(facts, L=L, L_max=L, mu=L / 100))
        count = max(RATE_GRADIENTS // local_steps_of(method), RATE_GRADIENTS // 4)
        try:
            with np.errstate(all="ignore"):
                oracle = oracle_type(problem, made.oracle.estimator, agents, seed=1)
                *_, (_, state) = rounds(Setup(method, hood, oracle, start, count))
                value = float(problem.evaluate(state.x.mean(axis=0, keepdims=True))[0][0])
        except (DecentralError, ArithmeticError, ValueError):
            return math.inf
        return value if math.isfinite(value) else math.inf

    best = len(LEARNING_RATES) // 2
    while best and loss(best) == math.inf:
        best -= 1
    for direction in (1, -1):
        while loss(best + direction) < RATE_GAIN * loss(best):
            best += direction
    return 1 / LEARNING_RATES[best]
