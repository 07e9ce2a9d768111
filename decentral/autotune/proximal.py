"""The step-size search for a problem with a nonsmooth term, which no quadratic surrogate describes.

Trials on the problem itself enlarge the step size of the method's formulas for as long as the error falls faster.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune.constants import DIGITS
from decentral.autotune.surrogate import gradients_at
from decentral.autotune.trial import gradient_price
from decentral.errors import DivergedError
from decentral.estimators import Oracle
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess
from decentral.problems import Problem
from decentral.state import Agents

SCALES = [2 ** (power / 2) for power in range(15)]
"""The multiples of the formulas' step size that are tried, in order."""
TRIAL_SECONDS = 0.2
TRIAL_ROUNDS = (40, 400)
"""A trial has the rounds that `TRIAL_SECONDS` of `trial.price` pay for, within these limits."""


class Trial(NamedTuple):
    """`rate` is the digits of the error that a round has gained on average, and `expected` the rounds for `DIGITS`."""

    rate: float
    expected: float = math.inf
    step_size: float = 0.0


def choose(setup: Setup, facts: Facts, problem: Problem) -> tuple[dict[str, Any], float, None] | None:
    """Return what `step_sizes.choose` does, given the losses of all agents."""
    method: Any = setup.method.tuned(facts)
    count = int(np.clip(TRIAL_SECONDS / (gradient_price(problem) * local_steps_of(method)), *TRIAL_ROUNDS))
    hood = InProcess(setup.graph, setup.weights)
    oracle = Oracle(problem, setup.oracle.estimator, hood.agents, seed=1)
    trials: list[Trial] = []
    for scale in SCALES:
        scaled = replace(method, step_size=scale * method.step_size)
        trial = _run(Setup(scaled, hood, oracle), count, facts.L)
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
    first = _error(setup.problem, setup.start, L) or 1.0
    try:
        for k, state in rounds(setup, count):
            if k and k % 5 == 0:
                gained[k] = -float(np.log10(_error(setup.problem, state.x, L) / first + 1e-300))
                if gained[k] >= DIGITS:
                    return Trial(gained[k] / k, k)
    except DivergedError:
        return Trial(-math.inf)
    last = max(gained)
    middle = 5 * (last // 10)
    late_rate = max((gained[last] - gained[middle]) / (last - middle), 1e-9)
    return Trial(gained[last] / last, last + (DIGITS - gained[last]) / late_rate)


def _error(problem: Problem, x: Agents, L: float) -> float:
    """Return the squared norm of the gradient mapping at the mean model, plus L² times the consensus error."""
    assert problem.nonsmooth_term is not None
    mean = x.mean(axis=0, keepdims=True)
    gradient = gradients_at(problem, mean[0]).mean(axis=0, keepdims=True)
    mapping = problem.nonsmooth_term.gradient_mapping(mean, gradient, 1 / L)
    return float(np.square(mapping).sum() + L**2 * np.square(x - mean).sum() / len(x))
