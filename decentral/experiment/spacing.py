"""The rounds between two rows of the trace and of training.csv. `record_every` decides the first, and `log_every` the second.

Bytes are those that a rank with one agent sends, so the rows are the same on any number of ranks.
"""

import math
from dataclasses import dataclass, replace
from typing import Any

from decentral.algorithms.abilities import has_one_model
from decentral.algorithms.parts import mean_part_bytes, parts_of
from decentral.algorithms.run_length import EARLY_ROUNDS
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
LEAST_FOR_TASK = 16
"""Averaging the models of a task costs as many bytes as so many rounds at 2 bits."""
CHEAP_SECONDS = 0.2
"""A run keeps all its rows if together they cost at most this, in counted seconds."""
FEW_ROWS = 32
"""Whatever they cost, so many first rounds of a run with a number of rounds have a row each."""


@dataclass(frozen=True)
class Spacing:
    """The fields of `RowRounds`, with the reason for them, and a `notice` for the user if there is one."""

    every: int
    why: str
    thins_out: bool = False
    whole_until: int = 0
    notice: str = ""


@dataclass(frozen=True)
class Messages:
    """What decides the bytes of a round and of a row. A row all-reduces `other_bytes` besides the d parameters."""

    method: Any
    d: int
    dtype: str
    weights: MixingMatrix
    other_bytes: float = 0.0


@dataclass(frozen=True)
class Work:
    """What decides the processor time of a round and of a row.

    Attributes:
        gradients: The sample gradients of an agent in a round.
        samples: The mean number of samples of an agent.
        seconds: The counted time of a full gradient, a row and a round. It is None if the run must keep all its rows.
        is_fit: Whether the run is that of an estimator, whose rows nobody reads.
    """

    gradients: float
    samples: float
    seconds: tuple[float, float, float] | None
    is_fit: bool
    messages: Messages


def record_every(
    e: Experiment, rounds: int | None = None, work: Work | None = None, messages: Messages | None = None
) -> Spacing:
    """Decide record.every from what is known of a run. Each further argument may only make the rows sparser.

    With `e` alone, the result is the default in the configuration and its digest, where 0 leaves it to the set-up.
    """
    if rounds is None:
        return _by_configuration(e)
    spacing = _by_length(e, rounds)
    if work is not None:
        spacing = _by_work(spacing, e, rounds, work)
    if messages is not None:
        spacing = _by_bytes(spacing, e, rounds, messages)
    return spacing


def _by_configuration(e: Experiment) -> Spacing:
    if interval := _of_network(e, e.most_rounds):
        return Spacing(0 if e.epochs else interval, "the evaluation of a network costs many rounds")
    if e.has_auto_rounds:
        return Spacing(0, "the work of a round is still open")
    return Spacing(1, "a row for every round")


def _of_network(e: Experiment, rounds: int) -> int:
    """Return the rounds between rows for 32 to 64 evaluations, or 0 unless the run trains a network.

    It is a power of two, so that a run that is resumed with more rounds already has the rows that it needs.
    """
    interval = 1 << max(0, (rounds // 32).bit_length() - 1)
    if e.kind.is_task:
        return max(interval, LEAST_FOR_TASK)
    return interval if e.kind.is_neural and e.x0 != "zero" else 0


def _by_length(e: Experiment, rounds: int) -> Spacing:
    if e.record.every:
        return Spacing(e.record.every, "")
    if e.has_auto_rounds:
        return Spacing(1, "", thins_out=True)
    every = min(_of_network(e, rounds), math.ceil(rounds / e.epochs))
    return Spacing(max(1, every), "at least a row for every epoch")


def _by_work(spacing: Spacing, e: Experiment, rounds: int, work: Work) -> Spacing:
    """Space the rows so that evaluating all data does not outweigh the training."""
    if spacing.thins_out:
        why = "a row then costs a small part of the rounds between rows"
        return Spacing(_beside_auto_rounds(work), why, True, 0 if work.is_fit else EARLY_ROUNDS)
    if work.seconds is None:
        return spacing
    gradient, row, one_round = work.seconds
    most_rows = max(FEW_ROWS, CHEAP_SECONDS / gradient)
    every = spacing.every
    while rounds / every > most_rows and row > SHARE * every * one_round:
        every *= 2
    if every == spacing.every:
        return spacing
    notice = f"fewer metrics after round {int(most_rows)}, to save time: record.every = 1 records all rounds"
    if e.target:  # It may end the run before its rows thin out.
        notice = ""
    return Spacing(every, f"fewer rows after round {int(most_rows)} save time", True, int(most_rows), notice)


def _beside_auto_rounds(work: Work) -> int:
    """Return the rounds beside which a row with rounds = "auto" costs at most `SHARE`, in gradients and in bytes.

    Such a row sums the models and one gradient. Near the target it evaluates an agent too, and costs twice as much.
    """
    messages = work.messages
    every = work.samples / (SHARE * max(1.0, work.gradients))
    if allowed := _allowed_per_round(messages):
        every = max(every, _all_reduce(SCALARS + 2 * 8 * messages.d, messages.weights) / allowed)
    return max(1, math.ceil(every))


def _by_bytes(spacing: Spacing, e: Experiment, rounds: int, messages: Messages) -> Spacing:
    """Double the distance until the rows send little beside the rounds between them."""
    method, d, weights = messages.method, messages.d, messages.weights
    is_task = e.kind.is_task
    if not _may_space(e) or (d < LARGE_MODEL and not is_task):
        return spacing
    allowed = _allowed_per_round(messages)
    if is_task:
        allowed -= min(_training_row(weights) / log_every(e, messages), allowed / 2)
    first_row = _all_reduce(SCALARS + messages.other_bytes, weights)  # Equal models are not averaged.
    row = last_row = first_row
    if not has_one_model(method):
        travel = Travel.of(method, is_task, d)
        row += _all_reduce(travel.bytes_on_the_way(d, messages.dtype), weights)
        last_row += _all_reduce(travel.bytes_at_the_end(d, messages.dtype), weights)
    every = spacing.every
    while 0 < allowed * max(HORIZON, every) < first_row + row * (math.ceil(HORIZON / every) - 1) + last_row:
        every *= 2
    if parts_of(method) > 1:
        every = min(every, spacing.every * max(1, math.ceil(rounds / FEW / spacing.every)))
    if every == spacing.every:
        return spacing
    notice = f"metrics every {every} rounds, to save traffic: record.every sets another interval"
    return replace(spacing, every=every, why="fewer rows save traffic", notice=notice)


def log_every(e: Experiment, messages: Messages) -> int:
    """Return record.log_every. For a tiny model, its default is doubled until these rows take half of `SHARE`."""
    every = e.record.log_every
    if not _may_space(e) or not e.kind.is_task or every != type(e.record)().log_every:
        return every
    allowed = _allowed_per_round(messages) / 2
    while 0 < allowed * every < _training_row(messages.weights):
        every *= 2
    return every


def _may_space(e: Experiment) -> bool:
    """A target and the best model need all their rows."""
    return e.record.adaptive and not e.target and not e.record.best


def _allowed_per_round(messages: Messages) -> float:
    method, weights = messages.method, messages.weights
    count = weights.sent / weights.graph.n_agents
    if method.matchings:
        count = 1
    if method.common:
        count = _all_reduce(1, weights)
    return float(SHARE * count * method.vectors * mean_part_bytes(method, messages.d, messages.dtype))


def _training_row(weights: MixingMatrix) -> float:
    return _all_reduce(TRAINING_BYTES * weights.graph.n_agents, weights)


def _all_reduce(size: float, weights: MixingMatrix) -> float:
    agents = weights.graph.n_agents
    return 2 * size * (agents - 1) / agents
