"""The searches for problems without a quadratic surrogate: nonconvex, nonsmooth or large ones, and consensus.

Trials run the method itself, and start from its formulas.

1. If the smoothness L is unknown, short trials find the learning rate.
2. Long trials vary one key at a time.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from decentral import logs
from decentral.algorithms.base import PLAIN
from decentral.algorithms.facts import Facts
from decentral.autotune import constants as c
from decentral.autotune.candidate import WITH_MARGIN, Candidate, NoValues, Result
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.method import Method, method_of
from decentral.autotune.own_models import FAILED, Score, Scorer, Stage
from decentral.autotune.plan import STEP, Plan, is_small, tuned_steps
from decentral.autotune.search import Factors
from decentral.errors import ConfigError
from decentral.estimators import SGD, Oracle
from decentral.loop import Setup
from decentral.problems import Problem

log = logs.Logger(__name__)
LEARNING_RATES = tuple(2.0**exponent for exponent in range(-12, 9))
"""The values of 1/L. The best rate is often half of one that diverges, so a coarser grid would miss it."""
FIRST_RATE = 0.5
"""The rate at which the climb begins."""
RATE_GRADIENTS = (40, 160)
"""Gradients per agent in a short and in a long trial."""
RATE_MARGIN = 0.75
"""The share of the best trial's rate that the run takes. That rate is near instability, and the run is longer."""
RATE_SAMPLES = 64
"""The fewest samples per agent in a trial. A subset keeps full gradients and evaluations cheap."""
RATE_BATCHES = 8
"""The fewest minibatches that the subset holds, so that gradients are about as noisy as in the run."""
SCORED_AGENTS = (2, 6)
"""The agents whose models a trial scores, on a large and on a small problem. Each costs a pass over the subset."""
REFINING_MOVES = ((2.0, 3.0), (2**0.5, 3.0))
"""The ratios by which the step size and the other keys move, at first and then if some budget is left."""


def sample_stride(facts: Facts) -> int:
    """Losses and full gradients in a trial use one in this many samples."""
    most = max(1, int(facts.samples // max(RATE_SAMPLES, RATE_BATCHES * facts.batch)))
    if math.isnan(facts.L):
        return most
    needed = math.ceil(facts.agents * facts.samples * facts.d / c.MAX_DATA_ENTRIES)
    return int(np.clip(needed, 1, most))


def learning_rate(setup: Setup, facts: Facts, problem: Problem) -> float:
    """Return a value of 1/L with which the method's formulas lower the loss quickly. COLLECTIVE.

    The first trials climb through the values 1/L in `LEARNING_RATES`. They are too short for the agents to agree, so they
    score the mean model. Many networks begin on a plateau, where even a rate that is unstable later lowers the loss.
    So longer trials then compare the result with smaller rates, on the agents' own models.

    Args:
        setup: Trials use its ranks, its device and its `start`.
        facts: The constants of the problem and the graph.
        problem: The losses of this rank's agents, on the CPU.
    """
    if setup.oracle.estimator.name == "saga":  # Its gradients of single samples would take most of the time.
        setup = replace(setup, oracle=Oracle(setup.oracle.problem, SGD(facts.batch), setup.oracle.agents))
    scorer = Scorer(setup, facts, problem, trains_on_all=False)
    local_steps = tuned_steps(method_of(setup), facts)
    short, long = (max(gradients // local_steps, c.RATE_ROUNDS) for gradients in RATE_GRADIENTS)
    scored_agents = SCORED_AGENTS[is_small(setup, facts)]

    def score(index: int, rounds: int, agents: int = 0) -> Score:
        if not 0 <= index < len(LEARNING_RATES):
            return FAILED
        method = method_of(setup).tuned(facts.with_smoothness(1 / LEARNING_RATES[index]))
        return scorer.score(method, [STEP], rounds, agents)

    log.info("searching for the step size; a number for algorithm.step_size skips these trials")
    best = LEARNING_RATES.index(FIRST_RATE)
    while score(best + 1, short) < score(best, short):
        best += 1
    while best > 0 and score(best - 1, short) <= score(best, short):
        best -= 1
    if long == short:  # A round has so many local steps that longer trials would be expensive.
        scored_agents = 0
    while best > 0 and score(best - 1, long, scored_agents) <= score(best, long, scored_agents):
        best -= 1
    return RATE_MARGIN * LEARNING_RATES[best]


def search(setup: Setup, facts: Facts, scorer: Scorer, plan: Plan) -> Result:
    """Return values for all keys on "auto", from long trials that vary the keys of the plan. COLLECTIVE.

    A key moves for as long as the score improves.
    """
    method = method_of(setup)
    names = list(plan.keys)
    # A short trial on a convex problem may show that a longer step is faster, but not that a shorter one is.
    only_grows = setup.problem.convex and names == [STEP]

    def score(factors: Factors, rival: Score) -> Score:
        if scorer.rounds_spent >= plan.trials * plan.rounds or (only_grows and factors[STEP] < 1):
            return FAILED
        try:
            candidate = _candidate(method, facts, factors)
        except ConfigError:  # A key is out of its range.
            return FAILED
        return scorer.score(candidate, names, plan.rounds, SCORED_AGENTS[True], rival)

    log.info(f"searching for {', '.join(names)}; numbers for these keys of [algorithm] skip the trials")
    factors = dict.fromkeys(names, 1.0)
    best = score(factors, FAILED)
    for _ in range(plan.trials):
        if best < FAILED:
            break
        factors[names[0]] /= c.STRONG_RESTART_DIVISOR
        best = score(factors, FAILED)
    if best == FAILED:
        return NoValues.DIVERGED
    for step_ratio, other_ratio in REFINING_MOVES:
        ratios = dict.fromkeys(names, other_ratio) | {STEP: step_ratio}
        moves = [(name, move) for name in names for move in (ratios[name], 1 / ratios[name])]
        before = None
        while factors != before:
            before = factors
            for name, move in moves:
                moved = factors | {name: factors[name] * move}
                while (found := score(moved, best)).clearly_beats(best):
                    factors, best = moved, found
                    moved = factors | {name: factors[name] * move}
    winner = dict(factors)
    if only_grows and best.stage is not Stage.CONVERGED:  # An instability may not have shown yet.
        factors[STEP] = max(1.0, factors[STEP] / 2**0.5)
    numbers = open_values(method, _candidate(method, facts, factors))
    if factors == winner:
        return Candidate(numbers)
    return Candidate(numbers, derivation=WITH_MARGIN)


def _candidate(method: Method, facts: Facts, factors: Factors) -> Method:
    """Return the method with multiples of its formulas. It mixes no more than it would without compression."""
    scale = factors.get(STEP, 1.0)
    usual = Formulas(method, facts).tuned(scale)
    values = {}
    for name in factors.keys() - {STEP}:
        uncompressed = Formulas(replace(method, compressor=PLAIN), facts).tuned(scale)
        values[name] = min(factors[name] * getattr(usual, name), getattr(uncompressed, name))
    return replace(usual, **values)
