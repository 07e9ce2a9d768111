"""The step-size search for a small problem with a nonsmooth term, which no quadratic surrogate describes."""

from __future__ import annotations

from typing import Any

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune import direct
from decentral.autotune.trial import gradient_price
from decentral.estimators import Oracle
from decentral.loop import Setup
from decentral.neighborhood import InProcess
from decentral.problems import Problem

TRIAL_SECONDS = 0.2
TRIAL_ROUNDS = (direct.ROUNDS, 400)
"""A trial has the rounds that `TRIAL_SECONDS` of `trial.price` pay for, within these limits."""


def choose(setup: Setup, facts: Facts, problem: Problem) -> tuple[dict[str, Any], float, None] | None:
    """Run `direct.choose` in this process, given the losses of all agents."""
    round_price = gradient_price(problem) * local_steps_of(setup.method.tuned(facts))
    count = int(np.clip(TRIAL_SECONDS / round_price, *TRIAL_ROUNDS))
    hood = InProcess(setup.graph, setup.weights)
    oracle = Oracle(problem, setup.oracle.estimator, hood.agents)
    return direct.choose(Setup(setup.method, hood, oracle), facts, count)
