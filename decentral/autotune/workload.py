"""The work of a round with rounds = "auto": its local steps, its batch and its sampling.

The length of a round is T = steps × step size. A round gains about Tμ on the mean model, and about gap/(TL) on the agents'
disagreement, where gap is the ratio of the graph Laplacian's extreme eigenvalues. The two are equal at

    T = √(gap / (L μ))                                                                    (1)

L and μ come from the surrogate, because the bounds of the problem may be far from its curvature near the optimum.
A method with one step per round gets the step size that the search finds for exact gradients. In both cases, a round then
takes as many samples as keep these steps stable, and renew the estimator's table as fast as the error falls.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from decentral import estimators
from decentral.algorithms.base import PLAIN, compressor_of, is_auto, local_steps_of
from decentral.autotune import step_sizes
from decentral.autotune.choice import Origin, Source
from decentral.autotune.constants import DIGITS, MAX_AGENTS
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.plan import exceeds_one_rank, has_long_rounds, mixing_field
from decentral.autotune.restarts import Candidate, Searches
from decentral.autotune.surrogate import Curvature
from decentral.estimators import Oracle
from decentral.estimators.sampling import by_smoothness, knows_smoothness, tickets_of
from decentral.estimators.scaled import gradient_factors
from decentral.estimators.steps import has_kernel
from decentral.experiment import auto_rounds
from decentral.problems.device_samples import needs_whole_batches

STRETCH = 1.5
"""The factor on (1). On our data sets, the fewest rounds lie between the factors 1 and 2."""
LOCAL_MARGIN, SINGLE_MARGIN = 2.0, 16.0
"""A batch is this multiple of the step size times a sample's smoothness. A searched step is near its stability limit."""
UNEVEN = 2.0
"""Samples are drawn by their smoothness if that allows a step size this many times as large."""
COMPILED_BATCH = 4
"""A compiled step on fewer samples waits for its exponential."""
MOST_COMPILED_STEPS, MOST_LOOPED_STEPS = 1 << 14, 100
UNKNOWN_CONDITION = 1e4
"""Without a surrogate, L/μ is assumed to be at most this."""
RULES = {
    "local_steps": "the length of a round, divided by the longest stable step",
    "batch": "enough samples for stable steps, and to renew the old gradients",
    "sampling": "by smoothness if that allows steps twice as long",
    "every": "one snapshot for each pass over the samples",
    "probability": "one snapshot for each pass over the samples",
}
"""The formula of each open key, in words."""


@dataclass(frozen=True)
class Workload:
    """`steps` has the method's local steps if they were open, and `estimator` is the whole table [algorithm.estimator].

    `origins` are those of the open keys among these, and `step_origin` is that of the `step_sizes`.
    """

    steps: dict[str, int]
    estimator: dict[str, Any]
    step_sizes: Candidate
    plan: str
    origins: dict[str, Origin]
    step_origin: Origin


class Round(NamedTuple):
    """`method` has no "auto", and `rounds` are those expected for the error to fall by `DIGITS`."""

    method: Any
    batch: int
    rounds: float
    plan: str
    origin: Origin


def choose(searches: Searches) -> Workload:
    """Choose the keys that the configuration leaves open. COLLECTIVE."""
    e = searches.experiment
    method: Any = searches.setup.method
    if not searches.facts.L > 0 or searches.setup.problem.nonsmooth_term is not None:
        raise auto_rounds.refusal("it needs a smooth problem whose method constants() gives its smoothness")
    open_keys = auto_rounds.open_estimator_keys(e)
    table = dict(e.algorithm["estimator"])
    if "sampling" in open_keys:
        table["sampling"] = "uniform"
        if knows_smoothness(searches.setup.problem) and searches.facts.L_max > UNEVEN * _weighted_smoothness(searches):
            table["sampling"] = "smoothness"
    searches = with_estimator(searches, table)

    if auto_rounds.chooses_local_steps(e):
        searches = searches.with_values({"local_steps": "auto"})
    if has_long_rounds(searches.setup):
        chosen = _local_round(searches, "batch" in open_keys)
    else:
        chosen = _searched_round(searches, "batch" in open_keys)
    if "batch" in open_keys:
        table["batch"] = min(chosen.batch, _largest_batch(searches))
    rounds_per_pass = max(1, round(searches.facts.samples / (local_steps_of(chosen.method) * chosen.batch)))
    if "every" in open_keys:
        table["every"] = rounds_per_pass
    if "probability" in open_keys:
        table["probability"] = 1 / rounds_per_pass
    origins = {f"estimator.{key}": Origin(Source.FORMULA, RULES[key]) for key in open_keys}
    steps = {}
    if auto_rounds.chooses_local_steps(e):
        steps["local_steps"] = chosen.method.local_steps
        origins["local_steps"] = Origin(Source.FORMULA, RULES["local_steps"])
    numbers = open_values(method, chosen.method)
    steps, table, numbers, rounds = searches.ranks.share(lambda: (steps, table, numbers, chosen.rounds))
    step_sizes = Candidate({}, is_rough=True)
    if numbers:
        step_sizes = Candidate(numbers, rounds, is_rough=True)
    return Workload(steps, table, step_sizes, chosen.plan, origins, chosen.origin)


def with_estimator(searches: Searches, table: dict[str, Any]) -> Searches:
    """Return the searches with the oracle and the facts of another estimator. COLLECTIVE."""
    estimator = estimators.build(table)
    old = searches.setup.oracle
    facts = replace(searches.facts, estimator=estimator.name, batch=getattr(estimator, "batch", 1))
    if by_smoothness(estimator):
        facts.L_max = _weighted_smoothness(searches)
    setup = replace(searches.setup, oracle=Oracle(old.problem, estimator, old.agents, old.seed))
    return replace(searches, setup=setup, facts=facts)


def _local_round(searches: Searches, has_open_batch: bool) -> Round:
    """Divide a round of the length (1) into steps. COLLECTIVE."""
    setup = searches.setup
    facts = searches.facts
    method: Any = setup.method
    curvature = _curvature(searches)
    gap = _effective_gap(searches)
    balanced = math.sqrt(gap / (curvature.L * curvature.mu))
    length = STRETCH * balanced
    rate = min(balanced * curvature.mu, gap / 4)  # A faster renewal would cost more time than it saves rounds.
    step_size = 1 / math.sqrt(facts.L * curvature.L)  # The curvature falls from the first to the second.
    noise = LOCAL_MARGIN * facts.L_max * facts.stochastic
    batch = facts.batch
    _, most_samples = _size_range(searches)
    allows_all_samples = _largest_batch(searches) == most_samples
    if has_open_batch and allows_all_samples and step_size * noise >= most_samples:
        batch = most_samples  # Smaller batches would need so many more steps that they save nothing.
        has_open_batch = False
    if batch >= most_samples:  # The gradients are exact.
        noise = 0.0
    samples = max(length * noise, _renewal(searches, rate))

    if noise and not has_open_batch:
        step_size = min(step_size, batch / noise)
    is_free = is_auto(method, "step_size")
    if not is_free:
        step_size = getattr(method, "step_size", step_size)
    steps = method.local_steps
    if auto_rounds.chooses_local_steps(searches.experiment):
        steps = math.ceil(length / step_size)
        most = MOST_LOOPED_STEPS
        if has_kernel(setup.oracle.problem, setup.oracle.estimator):
            most = MOST_COMPILED_STEPS
            if is_free and has_open_batch:
                steps = max(steps, math.ceil(samples / COMPILED_BATCH))
        if is_free and not has_open_batch:
            steps = max(steps, math.ceil(samples / batch))
        steps = min(max(steps, 2), most)
    if is_free:
        step_size = min(step_size, length / steps)
    rate = min(rate, steps * step_size * curvature.mu)
    if has_open_batch:
        batch = math.ceil(max(step_size * noise, _renewal(searches, rate) / steps))

    # With exact gradients, a method's formulas make a round of the length 1/L.
    formulas = Formulas(replace(method, local_steps=steps), replace(facts, estimator="full"))
    tuned = formulas.tuned(scale=steps * step_size * facts.L)
    rounds = DIGITS * math.log(10) / (2 * min(balanced, steps * step_size) * curvature.mu)
    origin = Origin(Source.FORMULA, "the length of a round, which balances the curvature and the graph")
    return Round(tuned, batch, rounds, str(searches.plan), origin)


def _searched_round(searches: Searches, has_open_batch: bool) -> Round:
    """Search for the step sizes. An open batch gets those of exact gradients, and is made to allow them. COLLECTIVE."""
    facts = searches.facts
    method: Any = searches.setup.method
    searched = searches
    if has_open_batch:
        searched = with_estimator(searches, {"name": "full"})
    found = searched.first()
    plan = searched.account(found)
    found = found or Candidate({})
    tuned = replace(Formulas(method, searched.facts).tuned(), **found.numbers)
    step_size = getattr(tuned, "step_size", 1 / facts.L)
    steps = local_steps_of(tuned)
    rounds = found.expected or DIGITS * math.log(10) / (2 * steps * step_size * _curvature(searches).mu)
    batch = facts.batch
    if has_open_batch:
        rate = DIGITS * math.log(10) / (2 * rounds)
        batch = math.ceil(max(SINGLE_MARGIN * step_size * facts.L_max, _renewal(searches, rate) / steps))
    origin = Origin(Source.FORMULA, "the method's own")
    if found.numbers:
        origin = searched.origin(found)
    return Round(tuned, batch, rounds, plan, origin)


def _renewal(searches: Searches, rate: float) -> float:
    """Return the samples of a round with which the noise of old gradients falls at this rate per round. COLLECTIVE."""
    if not searches.facts.stochastic:
        return 0.0
    return 2 * rate * _size_range(searches)[1]


def _curvature(searches: Searches) -> Curvature:
    """Measure the curvature on the surrogate, or take the problem's bounds if it has none. COLLECTIVE."""
    exact = with_estimator(searches, {"name": "full"})
    facts = exact.facts
    target = searches.experiment.target
    measured = None
    if facts.agents <= MAX_AGENTS and not exceeds_one_rank(exact.setup, facts):
        measured = exact.on_rank_zero(lambda losses: step_sizes.curvature(exact.setup, facts, losses, target))
    if measured is None:
        return Curvature(facts.L, max(2 * facts.mu, facts.L / UNKNOWN_CONDITION))
    return Curvature(*measured)


def _effective_gap(searches: Searches) -> float:
    """Return the gap of (1). Compression lowers it as much as the method's formulas lower the mixing."""
    facts = searches.facts
    method: Any = searches.setup.method
    gap = 1.0
    if not method.common and facts.l_l > 0:
        gap = facts.l_l / facts.l_u
    mixing = mixing_field(method)
    if mixing and compressor_of(method) != PLAIN:
        method = replace(method, local_steps=2)  # The ratio is the same for any number above one.
        uncompressed = replace(method, compressor=PLAIN).tuned(facts)
        gap *= getattr(method.tuned(facts), mixing) / getattr(uncompressed, mixing)
    return gap


def _weighted_smoothness(searches: Searches) -> float:
    """Return `Facts.L_max` for sampling by smoothness. COLLECTIVE."""
    setup = searches.setup
    own = gradient_factors(setup.method, setup.problem, setup.hood) * tickets_of(setup.problem).smoothness
    return float(setup.hood.max(own.max(keepdims=True))[0])


def _size_range(searches: Searches) -> tuple[int, int]:
    """Return the fewest and the most samples of an agent. COLLECTIVE."""
    sizes = searches.setup.problem.sizes
    minus_fewest, most = searches.setup.hood.max(np.array([-sizes.min(), sizes.max()], np.float64))
    return int(-minus_fewest), int(most)


def _largest_batch(searches: Searches) -> int:
    """Return the largest batch that is both useful and allowed. COLLECTIVE."""
    fewest, most = _size_range(searches)
    if needs_whole_batches(searches.setup.oracle.problem):
        return fewest
    return most
