"""The searches for problems without a quadratic surrogate: neural networks, nonsmooth or large problems, and consensus.

Trials run the method itself, and start from its formulas.

1. If the smoothness L is unknown, short trials find the learning rate.
2. Long trials vary one key at a time.
"""

import math
from dataclasses import replace

import numpy as np

from decentral.algorithms.amplifiers import STEP
from decentral.algorithms.base import PLAIN, SEARCHED
from decentral.algorithms.facts import Facts
from decentral.autotune import compass
from decentral.autotune import constants as c
from decentral.autotune.candidate import WITH_MARGIN, Candidate, NoValues, Result, varied_keys
from decentral.autotune.compass import Values
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.method import Method, method_of
from decentral.autotune.own_models import FAILED, Score, Scorer, Stage
from decentral.autotune.plan import Plan, is_small, tuned_steps
from decentral.autotune.space import Space
from decentral.autotune.testbed import Subject
from decentral.errors import ConfigError
from decentral.estimators import SGD, Oracle
from decentral.loop import Setup
from decentral.neighborhood import InProcess
from decentral.problems import Problem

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
    """If L is unknown, losses and full gradients in a trial use one in this many samples."""
    return max(1, int(facts.samples // max(RATE_SAMPLES, RATE_BATCHES * facts.batch)))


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

    def best_rate(starts: list[float], factors: tuple[float, ...], rounds: int, agents: int) -> float:
        def score(values: Values, limit: Score) -> Score:
            if values[STEP] not in LEARNING_RATES:
                return FAILED
            method = method_of(setup).tuned(facts.with_smoothness(1 / values[STEP]))
            return scorer.score(method, [STEP], rounds, agents)

        best = compass.search(({STEP: rate} for rate in starts), [[{STEP: one} for one in factors]], score, FAILED)
        if best is None:
            return LEARNING_RATES[0]
        return best.values[STEP]

    def downward_from(first: float) -> list[float]:
        return [rate for rate in reversed(LEARNING_RATES) if rate <= first]

    rate = best_rate(downward_from(FIRST_RATE), (2.0, 0.5), short, agents=0)
    if long == short:  # A round has so many local steps that longer trials would be expensive.
        scored_agents = 0
    return RATE_MARGIN * best_rate(downward_from(rate), (0.5,), long, scored_agents)


@np.errstate(all="ignore")
def search_alone(subject: Subject, plan: Plan) -> Result:
    """Run `search` with all agents in this process."""
    setup, facts = subject.setup, subject.facts
    problem = subject.losses(np.arange(facts.agents), 1)
    hood = InProcess(setup.graph, setup.weights)
    alone = Setup(
        setup.method, hood, Oracle(problem, setup.oracle.estimator, hood.agents), interventions=setup.interventions
    )
    if subject.start is not None:
        alone.start[...] = subject.start
    return search(alone, facts, Scorer(alone, facts, problem, trains_on_all=True), plan)


def search(setup: Setup, facts: Facts, scorer: Scorer, plan: Plan) -> Result:
    """Return values for all keys on "auto", from long trials that vary the keys of the plan. COLLECTIVE."""
    method = method_of(setup)
    names = list(plan.keys)
    space = Space(Formulas(method, facts), unit=1.0)
    # A short trial may show that a step is faster than that of a known L, but not that a shorter one is.
    only_grows = STEP in names and not math.isnan(scorer.L)
    tried: list[Method] = []

    def score(point: Values, limit: Score) -> Score:
        if scorer.rounds_spent >= plan.trials * plan.rounds or (only_grows and point[STEP] < 1):
            return FAILED
        try:
            candidate = _candidate(space, point, names)
        except ConfigError:  # A key is out of its range.
            return FAILED
        tried.append(candidate)
        found = scorer.score(candidate, names, plan.rounds, SCORED_AGENTS[True], limit)
        if found.clearly_beats(limit):
            return found
        return FAILED

    directions = [
        compass.both_ways({name: step_ratio if name == STEP else other_ratio} for name in names)
        for step_ratio, other_ratio in REFINING_MOVES
    ]
    best = compass.search(space.steps_back(space.origin), directions, score, FAILED)
    if best is None:
        return NoValues.DIVERGED
    point = dict(best.values)
    if only_grows and best.cost.stage is not Stage.CONVERGED:  # An instability may not have shown yet.
        point[STEP] = max(1.0, point[STEP] / 2**0.5)
    numbers = open_values(method, _candidate(space, point, names))
    derivation = "" if point == best.values else WITH_MARGIN
    return Candidate(numbers, derivation=derivation, varied=varied_keys(names, tried))


def _candidate(space: Space, point: Values, names: list[str]) -> Method:
    """Return the method with multiples of its formulas for these keys. It mixes no more than it would without compression."""
    formulas, method = space.formulas, space.method
    usual = formulas.tuned(point[STEP])
    values = {}
    for name in set(names) - {STEP}:
        values[name] = space.moved(name, getattr(usual, name), point[name])
        if name in SEARCHED and hasattr(method, "compressor"):
            uncompressed = replace(formulas, method=replace(method, compressor=PLAIN)).tuned(point[STEP])
            values[name] = min(values[name], getattr(uncompressed, name))
    return formulas.capped(replace(usual, **values))
