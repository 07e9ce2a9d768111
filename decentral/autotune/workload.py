"""The work of a round with rounds = "auto": its local steps, its batch and its sampling.

The length of a round is T = steps × step size. A round gains about Tμ on the mean model, and about gap/(TL) on the agents'
disagreement, where gap is the ratio of the graph Laplacian's extreme eigenvalues, or of those of I − W if the method
uses the weights W. The two are equal at

    T = √(gap / (L μ))                                                                    (1)

L and μ come from the surrogate, because the bounds of the problem may be far from its curvature near the optimum.
A method with one step per round gets the step size that the search finds for exact gradients. For every method, a round
then takes

    S = 2 · rate · m + T · L_max / room                                                   (2)

of an agent's m samples. The first term renews the estimator's old gradients as fast as the squared error falls, if the
error itself falls at this rate per round. The second keeps the steps stable in spite of the noise, where L_max is the
smoothness of a sample. A short step has the room 1 for noise, and one near its stability limit has less.
"""

import math
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from decentral import estimators
from decentral.algorithms import extrapolation
from decentral.algorithms.abilities import uses_weights
from decentral.algorithms.amplifiers import NEGLIGIBLE_VARIANCE, STEP, mixing_field
from decentral.algorithms.base import PLAIN, compressor_of, is_auto, local_steps_of
from decentral.algorithms.choice import Origin, Source
from decentral.algorithms.facts import Facts
from decentral.autotune import testbed
from decentral.autotune.candidate import Candidate, NoValues
from decentral.autotune.constants import DIGITS
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.method import Method, method_of
from decentral.autotune.plan import exceeds_one_rank, has_long_rounds
from decentral.autotune.searches import Searches
from decentral.autotune.surrogate import Curvature
from decentral.autotune.testbed import Subject
from decentral.estimators import Oracle
from decentral.estimators.compiled_steps import has_kernel
from decentral.estimators.sampling import by_smoothness, knows_smoothness, tickets_of
from decentral.estimators.scaled import gradient_factors
from decentral.estimators.svrg import rounds_per_pass
from decentral.experiment import auto_rounds
from decentral.problems.device_samples import needs_whole_batches

STRETCH = 1.5
"""The factor on (1). On our data sets, the fewest rounds lie between the factors 1 and 2."""
LEAST_ROOM = 1 / 16
LEAST_SQUARES_ROOM = 0.6
"""The most room if a sample's curvature is L_max everywhere. With nearly orthogonal samples, 0.85 has diverged."""
RING_EIGENVALUE = 4 / 3
"""λ_max(I − W) of a ring. A matrix with a smaller one mixes more slowly, because the mixing step stays at most 1."""
UNEVEN = 2.0
"""Samples are drawn by their smoothness if that allows a step size this many times as large."""
LOOSE_WEIGHT, LOOSE_STEP = 0.7, 0.95
"""An agent with more weight on its own model, such as a leaf of a star, keeps its noise, and needs this share of the step."""
COMPILED_BATCH = 4
"""A compiled step on fewer samples waits for its exponential."""
MOST_COMPILED_STEPS, MOST_LOOPED_STEPS = 1 << 14, 100
UNKNOWN_CONDITION = 1e4
"""Without a surrogate, L/μ is assumed to be at most this."""


@dataclass(frozen=True)
class Workload:
    """`steps` has the method's local steps if they were open, and `estimator` is the whole table [algorithm.estimator].

    `origins` are those of the estimator's open keys, and `step_origins` those of the `step_sizes`.
    """

    steps: dict[str, int]
    estimator: dict[str, Any]
    step_sizes: Candidate
    plan: str
    origins: dict[str, Origin]
    step_origins: dict[str, Origin]


class Round(NamedTuple):
    """`method` has no "auto", and `rounds` are those expected for the error to fall by `DIGITS`."""

    method: Method
    batch: int
    rounds: float
    plan: str
    origins: dict[str, Origin]
    varied: tuple[str, ...] = ()


class StepLimits(NamedTuple):
    """The longest stable step size, and the fewest steps in which a round takes the samples (2)."""

    step_size: float
    steps: int


def choose(searches: Searches) -> Workload:
    """Choose the keys that the configuration leaves open. COLLECTIVE."""
    e = searches.experiment
    method = method_of(searches.setup)
    if not searches.facts.L > 0 or searches.setup.problem.nonsmooth_term is not None:
        raise auto_rounds.refusal("it needs a smooth problem whose method constants() gives its smoothness")
    open_keys = auto_rounds.open_estimator_keys(e)
    table = dict(e.method_keys.estimator)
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
        least_batch = math.ceil(_samples_to_extrapolate(searches) / local_steps_of(chosen.method))
        chosen = chosen._replace(batch=max(chosen.batch, least_batch))
        table["batch"] = min(chosen.batch, _largest_batch(searches))
    period = rounds_per_pass(searches.facts.samples, local_steps_of(chosen.method), chosen.batch)
    if "every" in open_keys:
        table["every"] = period
    if "probability" in open_keys:
        table["probability"] = 1 / period
    origins = {f"estimator.{key}": Origin(Source.FORMULA) for key in open_keys}
    steps = {}
    if auto_rounds.chooses_local_steps(e):
        steps["local_steps"] = chosen.method.local_steps
    numbers = open_values(method, chosen.method)
    steps, table, numbers, rounds = searches.ranks.share(lambda: (steps, table, numbers, chosen.rounds))
    step_sizes = Candidate({}, is_rough=True)
    if numbers:
        step_sizes = Candidate(numbers, rounds, is_rough=True, varied=chosen.varied)
    return Workload(steps, table, step_sizes, chosen.plan, origins, chosen.origins)


def with_estimator(searches: Searches, table: dict[str, Any]) -> Searches:
    """Return the searches with the oracle and the facts of another estimator. COLLECTIVE."""
    estimator = estimators.build(table)
    old = searches.setup.oracle
    facts = replace(searches.facts, estimator=estimator.name, batch=getattr(estimator, "batch", 1))
    if by_smoothness(estimator):
        facts = replace(facts, L_max=_weighted_smoothness(searches))
    setup = replace(searches.setup, oracle=Oracle(old.problem, estimator, old.agents, old.seed))
    return replace(searches, setup=setup, facts=facts)


def _local_round(searches: Searches, has_open_batch: bool) -> Round:
    """Divide a round of the length (1) into steps. COLLECTIVE."""
    facts = searches.facts
    method = method_of(searches.setup)
    curvature = _curvature(searches)
    balanced = math.sqrt(_effective_gap(searches) / (curvature.L * curvature.mu))
    length = STRETCH * balanced
    exact_step = 1 / math.sqrt(facts.L * curvature.L)  # The curvature falls from the first to the second.

    batch: int | None = facts.batch
    if has_open_batch:
        batch = _batch_of_all_samples(searches, exact_step)
    limits = _step_limits(searches, batch, exact_step, length, rate=balanced * curvature.mu)
    steps = _local_steps(searches, length, limits)
    step_size = getattr(method, "step_size", limits.step_size)
    if is_auto(method, "step_size"):
        step_size = min(limits.step_size, length / steps)
    rate = min(balanced, steps * step_size) * curvature.mu
    if batch is None:
        batch = math.ceil(_samples(searches, steps, step_size, rate) / steps)

    # With exact gradients, a method's formulas make a round of the length 1/L.
    over_relaxed = _over_relaxation(replace(method, local_steps=steps), facts, rate)
    formulas = Formulas(replace(method, local_steps=steps, **over_relaxed), replace(facts, estimator="full"))
    tuned = formulas.tuned(scale=steps * step_size * facts.L)
    rounds = DIGITS * math.log(10) / (2 * rate)
    origins = dict.fromkeys(over_relaxed, Origin(Source.FORMULA, "over-relaxed, because the messages are nearly exact"))
    return Round(tuned, batch, rounds, str(searches.plan), origins)


def _batch_of_all_samples(searches: Searches, step_size: float) -> int | None:
    """Return the batch of all samples if smaller ones would need so many more steps that they save nothing. COLLECTIVE."""
    _, most_samples = _size_range(searches)
    if _largest_batch(searches) == most_samples and _stable_batch(searches, step_size) >= most_samples:
        return most_samples
    return None


def _step_limits(searches: Searches, batch: int | None, exact_step: float, length: float, rate: float) -> StepLimits:
    """Return what the noise of the samples demands of a round. `batch` is None if it will follow the steps. COLLECTIVE."""
    facts = searches.facts
    _, most_samples = _size_range(searches)
    if not facts.stochastic or (batch is not None and batch >= most_samples):
        return StepLimits(exact_step, steps=0)

    step_batch = batch or COMPILED_BATCH
    noisy_step = min(exact_step, _stable_step(searches, step_batch))
    steps = math.ceil(_samples(searches, length / noisy_step, noisy_step, rate) / step_batch)
    if batch is not None:
        return StepLimits(noisy_step, max(steps, math.ceil(_samples_to_extrapolate(searches) / batch)))
    if _has_compiled_steps(searches):  # They are cheap, so many small batches are best.
        return StepLimits(exact_step, steps)
    return StepLimits(exact_step, steps=0)


def _local_steps(searches: Searches, length: float, limits: StepLimits) -> int:
    """Return the steps of a round of this length, unless the configuration fixes them."""
    method = method_of(searches.setup)
    if not auto_rounds.chooses_local_steps(searches.experiment):
        return int(method.local_steps)
    if is_auto(method, "step_size"):
        steps = max(math.ceil(length / limits.step_size), limits.steps)
    else:
        steps = math.ceil(length / getattr(method, "step_size", limits.step_size))
    most = MOST_LOOPED_STEPS
    if _has_compiled_steps(searches):
        most = MOST_COMPILED_STEPS
    return min(max(steps, 2), most)


def _has_compiled_steps(searches: Searches) -> bool:
    oracle = searches.setup.oracle
    return has_kernel(oracle.problem, oracle.estimator)


def _over_relaxation(method: Method, facts: Facts, rate: float) -> dict[str, float]:
    """Return the values that over-relax a method with local steps, if the messages are nearly exact."""
    variance = compressor_of(method).omega(facts.d)
    if facts.published or not facts.edges or variance is None or variance > NEGLIGIBLE_VARIANCE:
        return {}
    return method.over_relaxed_values(facts, rate)


def _searched_round(searches: Searches, has_open_batch: bool) -> Round:
    """Search for the step sizes. An open batch gets those of exact gradients, and is made to allow them. COLLECTIVE."""
    facts = searches.facts
    method = method_of(searches.setup)
    searched = searches
    if has_open_batch:
        searched = with_estimator(searches, {"name": "full"})
    found = searched.first()
    plan = searched.account(found)
    if isinstance(found, NoValues):
        found = Candidate({})
    elif facts.stochastic and has_open_batch:
        found = _for_minibatches(found, searches)
    tuned = replace(Formulas(method, searched.facts).tuned(), **found.numbers)
    step_size = getattr(tuned, "step_size", 1 / facts.L)
    steps = local_steps_of(tuned)
    rounds = found.expected or DIGITS * math.log(10) / (2 * steps * step_size * _curvature(searches).mu)
    batch = facts.batch
    if has_open_batch:
        rate = DIGITS * math.log(10) / (2 * rounds)
        batch = math.ceil(_samples(searches, steps, step_size, rate) / steps)
    return Round(tuned, batch, rounds, plan, searched.origins(found), found.varied)


def _for_minibatches(found: Candidate, searches: Searches) -> Candidate:
    """Adapt the values of exact gradients. Their step is at its stability limit, so only the neighbors damp the noise."""
    is_loose = not searches.setup.method.common and searches.setup.weights.self_weights.max() > LOOSE_WEIGHT
    if not is_loose or STEP not in found.numbers or found.expected is None:
        return replace(found, derivation="with exact gradients, for which the batch is large enough")
    numbers = found.numbers | {STEP: LOOSE_STEP * found.numbers[STEP]}
    return found.slowed(numbers, 1 / LOOSE_STEP, "with exact gradients, shortened for the noise of minibatches")


def _samples(searches: Searches, steps: float, step_size: float, rate: float) -> float:
    """Return the samples (2) of a round with these steps, in which the error falls at this rate. COLLECTIVE."""
    _, most_samples = _size_range(searches)
    return 2 * rate * most_samples + steps * _stable_batch(searches, step_size)


def _samples_to_extrapolate(searches: Searches) -> int:
    """Return the samples of a round that extrapolate = true asks for, or 0 without that. COLLECTIVE."""
    if searches.experiment.extrapolate is not True:
        return 0
    _, most_samples = _size_range(searches)
    return extrapolation.least_samples(extrapolation.USUAL_BLOCK, most_samples)


def _stable_batch(searches: Searches, step_size: float) -> float:
    """Return the second term of (2) for one step. A stable step may exceed 2/L, because L only bounds the curvature."""
    relative_step = min(step_size * searches.facts.L, 2)
    room = 1 - relative_step / 3
    if _is_least_squares(searches):  # Its curvature is L everywhere, so 2/L is a sharp limit.
        room = min(room, max(2 - relative_step, LEAST_ROOM), LEAST_SQUARES_ROOM)
    return step_size * searches.facts.L_max / room


def _stable_step(searches: Searches, batch: int) -> float:
    """Return the step size whose `_stable_batch` this is, away from the stability limit."""
    facts = searches.facts
    step_size = max(batch / (facts.L_max + batch * facts.L / 3), batch / (3 * facts.L_max))
    if _is_least_squares(searches):
        return min(step_size, LEAST_SQUARES_ROOM * batch / facts.L_max)
    return step_size


def _is_least_squares(searches: Searches) -> bool:
    return searches.experiment.problem_keys.name == "least-squares"


def _curvature(searches: Searches) -> Curvature:
    """Measure the curvature on the surrogate, or take the problem's bounds if it has none. COLLECTIVE."""
    exact = with_estimator(searches, {"name": "full"})
    facts = exact.facts
    target = searches.experiment.target
    measured = None
    if not exceeds_one_rank(exact.setup, facts):
        measured = exact.on_rank_zero(lambda losses: testbed.curvature(Subject(exact.setup, facts, losses, target)))
    if measured is None:
        return Curvature(facts.L, max(2 * facts.mu, facts.L / UNKNOWN_CONDITION))
    return Curvature(*measured)


def _effective_gap(searches: Searches) -> float:
    """Return the gap of (1). Compression lowers it as much as the method's formulas lower the mixing."""
    facts = searches.facts
    method = method_of(searches.setup)
    gap = 1.0
    if uses_weights(method) and not method.common and facts.gap > 0:
        gap = facts.gap / max(facts.beta_w, RING_EIGENVALUE)
    elif not method.common and facts.l_l > 0:
        gap = facts.l_l / facts.l_u
    mixing = mixing_field(method)
    if mixing and compressor_of(method) != PLAIN:
        method = replace(method, local_steps=2)  # The ratio is the same for any number above one.
        uncompressed = replace(method, compressor=PLAIN).tuned(facts)
        compressed = method.tuned(facts)
        gap *= getattr(compressed, mixing) / getattr(uncompressed, mixing)
        gap *= compressed.dual_speed()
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
