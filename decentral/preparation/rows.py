"""Space the rows of the trace so that evaluating all data does not outweigh the training, unless record.every is given."""

import math
from dataclasses import replace

from decentral import logs
from decentral._version import __version__
from decentral.algorithms.facts import Facts
from decentral.algorithms.run_length import EARLY_ROUNDS, ResolvedRun
from decentral.autotune import prices
from decentral.experiment import Experiment
from decentral.experiment.spacing import SHARE, spacing_by_work
from decentral.loop import Setup
from decentral.metrics.names import SCREENED, WORST
from decentral.preparation.trace import FEW_AGENTS
from decentral.storage.checkpoint import Checkpoint

log = logs.Logger(__name__)
CHEAP_SECONDS = 0.2
"""A run keeps all its rows if together they cost at most this, in the counted seconds of `prices`."""
FEW_ROWS = 32
"""Whatever they cost, so many first rounds of a run with a number of rounds have a row each."""


def spaced(
    resolved: ResolvedRun, e: Experiment, setup: Setup, facts: Facts, checkpoint: Checkpoint | None, is_fit: bool
) -> ResolvedRun:
    """Return the run with its rows, given a set-up without "auto". Nobody reads the rows of an estimator's fit."""
    if resolved.thins_out:
        every = spacing_by_work(setup.method, setup.oracle.estimator, facts, resolved.dtype, setup.weights)
        return replace(resolved, every=every, whole_until=0 if is_fit else EARLY_ROUNDS)
    if not e.record.adaptive or e.record.best or e.kind.has_module or setup.data is None:
        return resolved
    if checkpoint is not None and checkpoint.first_version != __version__:
        return resolved  # It would give up rows that the run has stored.
    if e.target and not _has_exact_checks(e, setup, facts):
        return resolved

    price = prices.on_problem(setup, facts)
    row_price = price.gradient
    if set(WORST.values()) & set(e.metrics):
        row_price *= 1 + min(facts.agents, FEW_AGENTS)
    most_rows = max(FEW_ROWS, CHEAP_SECONDS / price.gradient)
    every = resolved.every
    while resolved.rounds / every > most_rows and row_price > SHARE * every * price.round:
        every *= 2
    if every == resolved.every:
        return resolved
    if not e.target:  # A target may end the run before its rows thin out.
        log.info(f"fewer metrics after round {int(most_rows)}, to save time: record.every = 1 records all rounds")
    return replace(resolved, every=every, thins_out=True, whole_until=int(most_rows))


def _has_exact_checks(e: Experiment, setup: Setup, facts: Facts) -> bool:
    """Whether `target_checks` can rule out rounds without evaluating them. Any other target needs a row in every round."""
    if "loss" in e.target and not (setup.problem.convex and "gap" in e.metrics):  # Its bound needs F*.
        return False
    is_smooth = (setup.problem.convex or math.isfinite(facts.L)) and setup.problem.nonsmooth_term is None
    return is_smooth and len(e.target) == 1 and e.target.keys() <= set(SCREENED)
