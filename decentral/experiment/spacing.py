"""The rounds between two rows of the trace and of training.csv, if the user has not chosen them.

Bytes are those that a rank with one agent sends, so the rows are the same on any number of ranks.
"""

import math
from typing import Any

from decentral.algorithms.abilities import has_one_model
from decentral.algorithms.base import local_steps_of
from decentral.algorithms.facts import Facts
from decentral.algorithms.parts import mean_part_bytes, parts_of
from decentral.algorithms.run_length import ResolvedRun
from decentral.experiment.schema import Experiment
from decentral.graph.weights import MixingMatrix
from decentral.metrics.mean_model import Travel

LARGE_MODEL = 1 << 20
"""The rows of a model with fewer parameters are spaced only if it is a task's."""
SHARE = 0.24
"""In `HORIZON` rounds, all rows together send at most this share of the method's bytes."""
HORIZON = 1000
FEW = 3
"""A method with parts keeps this many rows after the first, whatever they send."""
SCALARS = 256
"""An allowance for the bytes of the counters and the sums in a row of the trace."""
TRAINING_BYTES = 32
"""The bytes per agent in a row of training.csv."""


def row_spacing(
    e: Experiment, resolved: ResolvedRun, method: Any, d: int, weights: MixingMatrix, other_bytes: float = 0.0
) -> int:
    """Return record.every, doubled until the rows cost little beside the rounds between them.

    A row all-reduces `other_bytes` besides the parameters. A target and the best model need all their rows.
    """
    spacing = resolved.every
    is_task = e.kind.is_task
    if not _may_space(e) or (d < LARGE_MODEL and not is_task):
        return spacing
    allowed = _allowed_per_round(method, d, resolved.dtype, weights)
    if is_task:
        training = _training_row(weights) / log_spacing(e, resolved, method, d, weights)
        allowed -= min(training, allowed / 2)
    first_row = _all_reduce(SCALARS + other_bytes, weights)  # Equal models are not averaged.
    row = last_row = first_row
    if not has_one_model(method):
        travel = Travel.of(method, is_task, d)
        row += _all_reduce(travel.bytes_on_the_way(d, resolved.dtype), weights)
        last_row += _all_reduce(travel.bytes_at_the_end(d, resolved.dtype), weights)
    while 0 < allowed * max(HORIZON, spacing) < first_row + row * (math.ceil(HORIZON / spacing) - 1) + last_row:
        spacing *= 2
    if parts_of(method) > 1:
        spacing = min(spacing, resolved.every * max(1, math.ceil(resolved.rounds / FEW / resolved.every)))
    return spacing


def spacing_by_work(method: Any, estimator: Any, facts: Facts, dtype: str, weights: MixingMatrix) -> int:
    """Return the rounds beside which a row with rounds = "auto" costs at most `SHARE`, in gradients and in bytes.

    Such a row sums the models and one gradient. Near the target it evaluates an agent too, and costs twice as much.
    """
    gradients = max(1.0, estimator.cost(facts.samples, local_steps_of(method)))
    spacing = facts.samples / (SHARE * gradients)
    if allowed := _allowed_per_round(method, facts.d, dtype, weights):
        spacing = max(spacing, _all_reduce(SCALARS + 2 * 8 * facts.d, weights) / allowed)
    return max(1, math.ceil(spacing))


def log_spacing(e: Experiment, resolved: ResolvedRun, method: Any, d: int, weights: MixingMatrix) -> int:
    """Return record.log_every. For a tiny model, its default is doubled until these rows take half of `SHARE`."""
    spacing = e.record.log_every
    if not _may_space(e) or not e.kind.is_task or spacing != type(e.record)().log_every:
        return spacing
    allowed = _allowed_per_round(method, d, resolved.dtype, weights) / 2
    while 0 < allowed * spacing < _training_row(weights):
        spacing *= 2
    return spacing


def _may_space(e: Experiment) -> bool:
    return e.record.adaptive and not e.target and not e.record.best


def _allowed_per_round(method: Any, d: int, dtype: str, weights: MixingMatrix) -> float:
    messages = weights.sent / weights.graph.n_agents
    if method.matchings:
        messages = 1
    if method.common:
        messages = _all_reduce(1, weights)
    return float(SHARE * messages * method.vectors * mean_part_bytes(method, d, dtype))


def _training_row(weights: MixingMatrix) -> float:
    return _all_reduce(TRAINING_BYTES * weights.graph.n_agents, weights)


def _all_reduce(size: float, weights: MixingMatrix) -> float:
    agents = weights.graph.n_agents
    return 2 * size * (agents - 1) / agents
