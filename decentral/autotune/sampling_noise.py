"""Keep a step size away from the limit at which minibatches make the optimum unstable.

A few steep samples decide that limit, and they show only near the optimum, which a short trial from zero does not reach.
Beyond the limit, the error of a logistic loss fluctuates far above the target. The best step size lies just below it.

So these trials begin at the optimum x*. Each agent gets the gradients ∇f_i(x* + y) − ∇f_i(x*), for which y = 0 with zero
dual variables is a fixed point of every exact method. A tiny y then grows within a few passes if it is unstable.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from decentral.algorithms.base import compressor_of, local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune import surrogate
from decentral.autotune.constants import LONG_HORIZON, SHORT_HORIZON
from decentral.autotune.method import Method
from decentral.autotune.trial import Trials
from decentral.loop import Setup, rounds
from decentral.random import Key, Purpose
from decentral.state import Agents, Array

MARGIN = 2**0.25
"""A step size is safe if this multiple of it is stable. Closer to the limit, rare bursts of the error cost many rounds."""
MOST_REDUCTIONS = 16
"""If a step size is still unstable after so many divisions by `MARGIN`, it is not the cause."""
PASSES, FEWEST_PASSES = 30, 10
"""A trial passes over the samples this often. One that cannot afford the second number would show nothing."""
DISPLACEMENT = 1e-7
"""The entries of the first y, so small that the losses are quadratic."""
GROWTH = 4.0
"""A trial is unstable once an agent's ‖y‖² has grown by this factor."""


class _AroundOptimum:
    """An oracle in the coordinates y = x − x*, without the agents' gradients at x*."""

    def __init__(self, oracle: Any, optimum: Array):
        self.oracle = oracle
        self.problem = oracle.problem
        self.estimator = oracle.estimator
        self.evaluations = oracle.evaluations
        self.optimum = optimum
        self.offsets = surrogate.gradients_at(oracle.problem, optimum)

    def init(self, y: Agents) -> Any:
        return self.oracle.init(y + self.optimum)

    def begin(self, memory: Any, y: Agents, k: int, who: Array | None = None) -> None:
        self.oracle.begin(memory, y + self.optimum, k, who)

    def __call__(self, memory: Any, y: Agents, k: int, t: int = 0) -> Agents:
        offsets = self.offsets
        if self.oracle.who is not None:
            offsets = offsets[self.oracle.who]
        gradients: Agents = self.oracle(memory, y + self.optimum, k, t) - offsets
        return gradients


def safe_step_size(method: Method, facts: Facts, trials: Trials, seconds: float) -> float:
    """Return the method's step size, divided by `MARGIN` until it is safe.

    Args:
        trials: They draw minibatches from all samples of the problem.
        seconds: The most that one trial may cost. The step size stays as it is if that is too little.
    """
    step_size: float = method.step_size
    compressor = trials.compressor or compressor_of(method)
    if not compressor.relative or method.personalized:  # Then y = 0 is no fixed point.
        return step_size
    trials.measure_price(method)
    rounds_per_pass = facts.samples / (local_steps_of(method) * facts.batch)
    horizon = min(np.clip(PASSES * rounds_per_pass, SHORT_HORIZON, LONG_HORIZON), seconds / trials.round_price)
    if horizon < FEWEST_PASSES * rounds_per_pass:
        return step_size
    if trials.compressor is not None:
        method = replace(method, compressor=trials.compressor)
    oracle = _AroundOptimum(trials.oracle, trials.optimum)
    for reductions in range(MOST_REDUCTIONS):
        smaller: float = step_size / MARGIN**reductions
        if _is_stable(replace(method, step_size=MARGIN * smaller), trials, oracle, int(horizon)):
            return smaller
    return step_size


def _is_stable(method: Method, trials: Trials, oracle: Any, horizon: int) -> bool:
    start = DISPLACEMENT * Key(0, Purpose.TEST, 6, np.arange(1)).normal(oracle.problem.d)
    limit = GROWTH * np.square(start).sum()
    starts = np.repeat(start, oracle.problem.n, axis=0)
    states = rounds(Setup(method, trials.hood, oracle, starts, horizon))
    return all(np.square(state.x).sum(axis=1).max() <= limit for _, state in states)
