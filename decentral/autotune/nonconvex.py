"""The search for every problem without a quadratic surrogate: neural networks, other nonconvex losses, and consensus.

Trials run the method itself on the ranks of the run, so no sample leaves its agent. They start from the method's formulas.

1. If the smoothness L is unknown, short trials find the scale of the step size.
2. On a small problem, long trials vary one key at a time. They run under strong compression, and if L is known.

The trials do not depend on the length of the run, so an extended run keeps its values.
"""

from __future__ import annotations

import math
from dataclasses import fields, replace
from typing import Any

import numpy as np

from decentral import logs, problems
from decentral.algorithms.base import PLAIN, is_auto, local_steps_of
from decentral.algorithms.facts import Facts
from decentral.autotune import constants as c
from decentral.autotune.long_trials import is_strong, mixing_field
from decentral.autotune.own_models import FAILED, Score, Scorer
from decentral.autotune.search import Factors
from decentral.autotune.surrogate import Losses
from decentral.errors import ConfigError
from decentral.experiment.published import capped, ceilings
from decentral.loop import Setup
from decentral.neighborhood import InProcess
from decentral.problems import Problem
from decentral.problems.consensus import Consensus

log = logs.Logger(__name__)
STEP = "step_size"


def applies_to(problem: Problem) -> bool:
    return not problem.convex or isinstance(problem, Consensus)


def needs_scale(method: Any, facts: Facts) -> bool:
    """Return whether the formula for the step size lacks its L."""
    return math.isnan(facts.L) and is_auto(method, STEP)


def varied_keys(setup: Setup, facts: Facts) -> list[str]:
    """Return the keys that long trials vary, in their order. The list is empty if the run gets no long trials."""
    method = setup.method
    if not applies_to(setup.problem) or not _is_small(setup, facts) or method.usual_step is not None:
        return []
    names = []
    if is_strong(method, facts.d):
        names = [mixing_field(method), STEP, "reference_step", "penalty"]
    elif not math.isnan(facts.L):
        names = [STEP]
    if isinstance(setup.problem, Consensus):
        names = [name for name in names if name != STEP]
    return [name for name in names if is_auto(method, name)]


def _is_small(setup: Setup, facts: Facts) -> bool:
    """Return whether long trials are affordable. The size of a task's model says little about the cost of its gradient."""
    is_task = problems.kind_of(setup.problem).has_own_test_metrics
    return not is_task and facts.agents <= c.MAX_AGENTS and facts.agents * facts.d <= c.MAX_MODEL_ENTRIES


def sample_stride(facts: Facts) -> int:
    """Losses and full gradients in a trial use one in this many samples."""
    most = max(1, int(facts.samples // max(c.RATE_SAMPLES, c.RATE_BATCHES * facts.batch)))
    if math.isnan(facts.L):
        return most
    needed = math.ceil(facts.agents * facts.samples * facts.d / c.MAX_DATA_ENTRIES)
    return int(np.clip(needed, 1, most))


def search(setup: Setup, facts: Facts, problem: Problem) -> float:
    """Return an L with which the method's formulas lower the loss quickly. COLLECTIVE.

    The first trials climb through the values 1/L in `LEARNING_RATES`. They are too short for the agents to agree, so they
    score the mean model. Many networks begin on a plateau, where even a rate that is unstable later lowers the loss.
    So longer trials then compare the result with smaller rates, on the agents' own models.

    Args:
        setup: Trials use its ranks, its device and its `start`.
        facts: The constants of the problem and the graph.
        problem: The losses of this rank's agents, on the CPU.
    """
    scorer = Scorer(setup, facts, problem, trains_on_all=False)
    local_steps = _local_steps(setup.method, facts)
    short, long = (max(gradients // local_steps, c.RATE_ROUNDS) for gradients in c.RATE_GRADIENTS)
    scored_agents = c.SCORED_AGENTS[_is_small(setup, facts)]

    def score(index: int, rounds: int, agents: int = 0) -> Score:
        if not 0 <= index < len(c.LEARNING_RATES):
            return FAILED
        method = setup.method.tuned(facts.with_smoothness(1 / c.LEARNING_RATES[index]))
        return scorer.score(method, [STEP], rounds, agents)

    log.info("searching for the step size; a number for algorithm.step_size skips these trials")
    best = c.LEARNING_RATES.index(c.FIRST_RATE)
    while score(best + 1, short) < score(best, short):
        best += 1
    while best > 0 and score(best - 1, short) <= score(best, short):
        best -= 1
    if long == short:  # A round has so many local steps that longer trials would be expensive.
        scored_agents = 0
    while best > 0 and score(best - 1, long, scored_agents) <= score(best, long, scored_agents):
        best -= 1
    return 1 / (c.RATE_MARGIN * c.LEARNING_RATES[best])


def refine(setup: Setup, facts: Facts, scorer: Scorer, names: list[str]) -> dict[str, Any]:
    """Return values for all keys on "auto", from long trials that vary the keys `names`. COLLECTIVE.

    A key moves for as long as the score improves. Every method gets the rounds of `REFINING_TRIALS` whole trials.
    """
    method: Any = setup.method
    gradients_per_round = _local_steps(method, facts) * getattr(setup.oracle.estimator, "steps", 1)
    rounds = min(c.REFINING_ROUNDS, max(c.REFINING_GRADIENTS // gradients_per_round, c.RATE_ROUNDS))

    def score(factors: Factors, rival: Score) -> Score:
        if scorer.rounds_spent >= c.REFINING_TRIALS * rounds:
            return FAILED
        try:
            candidate = _candidate(method, facts, factors)
        except ConfigError:  # A key is out of its range.
            return FAILED
        return scorer.score(candidate, names, rounds, c.SCORED_AGENTS[True], rival)

    log.info(f"searching for {', '.join(names)}; numbers for these keys of [algorithm] skip the trials")
    factors = dict.fromkeys(names, 1.0)
    best = score(factors, FAILED)
    for _ in range(c.REFINING_TRIALS):
        if best < FAILED:
            break
        factors[names[0]] /= c.STRONG_RESTART_DIVISOR
        best = score(factors, FAILED)
    if best == FAILED:
        return {}
    for step_ratio, other_ratio in c.REFINING_MOVES:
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
    chosen = _candidate(method, facts, factors)
    return {field.name: getattr(chosen, field.name) for field in fields(method) if is_auto(method, field.name)}


def _local_steps(method: Any, facts: Facts) -> int:
    """Return the local steps of a round, which may depend on keys that are "auto"."""
    if math.isnan(facts.L):
        facts = facts.with_smoothness(1.0)
    return local_steps_of(method.tuned(facts))


def _candidate(method: Any, facts: Facts, factors: Factors) -> Any:
    """Return the method with multiples of its formulas. It mixes no more than it would without compression."""
    scale = factors.get(STEP, 1.0)
    facts = replace(facts, L=facts.L / scale, L_max=facts.L_max / scale, mu=facts.mu / scale)
    formulas = method.tuned(facts)
    values = {}
    for name in factors.keys() - {STEP}:
        uncompressed = replace(method, compressor=PLAIN).tuned(facts)
        values[name] = min(factors[name] * getattr(formulas, name), getattr(uncompressed, name))
    candidate = replace(formulas, **values)
    if facts.published:
        return capped(candidate, ceilings(method))
    return candidate


def raced(made: Setup, facts: Facts, losses: Losses) -> float:
    """`search` with all agents in this process, as released versions offer it."""
    facts = facts.with_smoothness(math.nan)
    problem = losses(np.arange(facts.agents), sample_stride(facts))
    rows = made.start if len(made.start) == facts.agents else made.start[0]
    start = np.broadcast_to(rows, (problem.n, problem.d)).astype(np.float64)
    return search(Setup(made.method, InProcess(made.graph, made.weights), made.oracle, start), facts, problem)
