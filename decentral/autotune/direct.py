"""The step-size search without a surrogate, for convex problems that are nonsmooth or too large for one rank.

Trials on the problem itself enlarge the step size of the method's formulas for as long as the error falls faster.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from decentral.algorithms.facts import Facts
from decentral.autotune.constants import DIGITS
from decentral.autotune.failures import FAILURES, TrialOracle, deferring_errors, has_failed
from decentral.autotune.surrogate import gradients_at
from decentral.loop import Setup, rounds
from decentral.state import Agents

SCALES = [2 ** (power / 2) for power in range(15)]
"""The multiples of the formulas' step size that are tried, in order."""
ROUNDS = 40
"""The rounds of a trial on a large problem."""


class Trial(NamedTuple):
    """`rate` is the digits of the error that a round has gained on average, and `expected` the rounds for `DIGITS`."""

    rate: float
    expected: float = math.inf
    step_size: float = 0.0


def choose(setup: Setup, facts: Facts, count: int = ROUNDS) -> tuple[dict[str, Any], float, None] | None:
    """Return what `step_sizes.choose` does, from trials of `count` rounds on the ranks of `setup`. COLLECTIVE."""
    seed = setup.hood.seed
    setup.hood.seed = 0  # Runs with other seeds may reuse the result.
    try:
        return _climb(setup, facts, count)
    finally:
        setup.hood.seed = seed


def _climb(setup: Setup, facts: Facts, count: int) -> tuple[dict[str, Any], float, None] | None:
    method: Any = setup.method.tuned(facts)
    oracle = TrialOracle(setup.oracle.problem, setup.oracle.estimator, setup.hood.agents, seed=1)
    trials: list[Trial] = []
    for scale in SCALES:
        scaled = replace(method, step_size=scale * method.step_size)
        trial = _run(Setup(scaled, setup.hood, oracle, problem=setup.problem), count, facts.L)
        if not trial.rate > (trials[-1].rate if trials else 0):
            break
        trials.append(trial._replace(step_size=scaled.step_size))
    if not trials:
        return None
    best = trials[-1]
    if best.expected > count and len(trials) > 1:  # An instability may not have shown yet.
        best = trials[-2]
    return {"step_size": best.step_size}, min(best.expected, 1e9), None


def _run(setup: Setup, count: int, L: float) -> Trial:
    gained: dict[int, float] = {}
    with deferring_errors(setup.hood):
        first = error(setup, setup.start, L) or 1.0
        for k, state in rounds(setup, count):
            if k == 0 or k % 5:
                continue
            gained[k] = -math.log10(error(setup, setup.hood.take(state.x), L) / first + 1e-300)
            if not math.isfinite(gained[k]):
                return Trial(-math.inf)
            if gained[k] >= DIGITS:
                return Trial(gained[k] / k, k)
        last = max(gained)
        middle = 5 * (last // 10)
        late_rate = max((gained[last] - gained[middle]) / (last - middle), 1e-9)
        return Trial(gained[last] / last, last + (DIGITS - gained[last]) / late_rate)
    return Trial(-math.inf)


def error(setup: Setup, x: Agents, L: float) -> float:
    """Return the squared norm of the gradient mapping at the mean model, plus L² times the consensus error. COLLECTIVE."""
    hood = setup.hood
    agents = hood.graph.n_agents
    mean = hood.sum(x.sum(axis=0, dtype=np.float64)) / agents
    try:
        own_gradient = gradients_at(setup.problem, mean.astype(x.dtype)).sum(axis=0, dtype=np.float64)
    except FAILURES:
        own_gradient = np.full_like(mean, np.inf)
    gradient = hood.sum(own_gradient) / agents
    if (term := setup.problem.nonsmooth_term) is not None:
        gradient = term.gradient_mapping(mean[None], gradient[None], 1 / L)
    own_error = math.inf if has_failed(setup) else L**2 * np.square(x - mean).sum() / agents
    if hood.rank == 0:  # Other processors may round differently, and all ranks must decide alike.
        own_error += np.square(gradient).sum()
    return float(hood.sum(np.array([own_error]))[0])
