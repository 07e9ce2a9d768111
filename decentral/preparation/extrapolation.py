"""Where the key `extrapolate` applies, and the length of its blocks. `algorithms.extrapolation` has the method."""

import math
from typing import Any

from decentral.algorithms import extrapolation
from decentral.algorithms.base import compressor_of, local_steps_of
from decentral.algorithms.stability import typical_variance
from decentral.experiment import Experiment, auto_rounds, memory
from decentral.loop import Setup
from decentral.state import Array

ESTIMATORS = ("full", "saga", "svrg")
LARGEST_VARIANCE = 0.1
"""The relative variance ω of a compressor up to which extrapolation has saved rounds. Four bits stay below it."""
LARGEST_AUTO_HISTORY = 2**30
"""With "auto", the earlier states of all agents together take at most this many bytes."""
MOST_PASSES = 8
"""With extrapolation, further passes over the data in a round gain less than they cost."""
MOST_SHORTENING = 6
"""A round that is cut by more than this factor would multiply the rounds."""
CHEAP_ROUND = 1e6
"""The samples of an agent's round times the model's size, up to which the local steps take little of its time."""


def check(e: Experiment, setup: Setup) -> None:
    """Raise ConfigError if extrapolate = true, and the configuration rules that out."""
    if e.extrapolate is True and (reason := _why_not(e, setup)):
        raise extrapolation.refusal(reason)


def block(e: Experiment, setup: Setup, sizes: Array, restart: int) -> int:
    """Return the rounds between two extrapolations, or 0 for none. `sizes` has the samples of every agent.

    Raises:
        ConfigError: If extrapolate = true, and the batch is too small for it.
    """
    if not e.extrapolate:
        return 0
    samples = int(sizes.max())
    steps = local_steps_of(setup.method)
    estimator: Any = setup.oracle.estimator
    batch = getattr(estimator, "batch", samples)
    if e.extrapolate == "auto" and (e.published or restart or _why_not(e, setup) or _is_large(setup, sizes)):
        return 0
    length = extrapolation.block_length(samples, steps, batch)
    if length > extrapolation.LONGEST_BLOCK and e.extrapolate == "auto":
        return 0
    if length > extrapolation.LONGEST_BLOCK and not e.gone:  # Survivors may have adopted samples, and must go on.
        least = math.ceil(extrapolation.least_samples(extrapolation.LONGEST_BLOCK, samples) / steps)
        raise extrapolation.refusal(
            f"it would amplify the noise of algorithm.estimator.batch = {batch}, and needs a batch of at least {least}"
        )
    snapshot_period = getattr(estimator, "every", 1)
    return int(snapshot_period * math.ceil(length / snapshot_period))


def shorter_round(e: Experiment, setup: Setup, sizes: Array, restart: int) -> dict[str, Any]:
    """Return fewer local steps, with their step size and estimator, if they save time in a run that extrapolates. Else nothing."""
    has_open_round = auto_rounds.chooses_local_steps(e) and getattr(e.method()[0], "step_size", "auto") == "auto"
    if not has_open_round or not block(e, setup, sizes, restart):
        return {}
    samples = int(sizes.max())
    steps = local_steps_of(setup.method)
    batch = getattr(setup.oracle.estimator, "batch", samples)
    enough_samples = max(MOST_PASSES * samples, CHEAP_ROUND / setup.problem.d)
    fewer = math.ceil(max(enough_samples / batch, steps / MOST_SHORTENING))
    if fewer >= steps:
        return {}
    return {"local_steps": fewer} | {key: setup.parameters[key] for key in ("step_size", "estimator")}


def _why_not(e: Experiment, setup: Setup) -> str:
    """Return why extrapolation is not known to help, whatever the batch, or ""."""
    problem = setup.problem
    estimator = setup.oracle.estimator
    if reason := extrapolation.why_not(setup.method):
        return reason
    if not problem.convex or problem.nonsmooth_term is not None:
        return "it needs a smooth convex problem"
    if estimator.name not in ESTIMATORS:
        return f'it needs the estimator "full", "saga" or "svrg", and the run has "{estimator.name}"'
    if not e.schedule.is_constant or e.method_keys.has_decay:
        return "it needs a constant step size"
    if (
        not e.network.is_reliable
        or e.network.intervening_key
        or e.transport.patience
        or setup.graph.changes is not None
    ):
        return "it needs a static graph on which every message arrives"
    compressor = compressor_of(e.method()[0])
    is_unbiased = compressor.name != "auto" and compressor.relative and compressor.omega(problem.d) is not None
    if not is_unbiased or typical_variance(compressor, problem.d) > LARGEST_VARIANCE:
        return f'it needs nearly exact messages, such as those of "quantize:8", and this "{compressor.name}" loses more'
    return ""


def _is_large(setup: Setup, sizes: Array) -> bool:
    graph = setup.graph
    vectors = memory.state_vectors(setup.method, graph.n_agents, graph.n_arcs, ranks=1)
    numbers = memory.history_numbers(vectors, graph.n_agents, setup.problem.d, int(sizes.sum()), setup.problem.classes)
    return numbers * setup.hood.dtype.itemsize > LARGEST_AUTO_HISTORY
