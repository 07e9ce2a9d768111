"""What the rounds before a checkpoint mean for the run that continues from it: its rows, its ending and its best model."""

import math
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np

from decentral import logs
from decentral.algorithms.run_length import ResolvedRun, RowRounds
from decentral.errors import ConfigError
from decentral.experiment import RecordTable
from decentral.loop import Setup
from decentral.metrics.names import COMPRESSION_ERROR
from decentral.metrics.rows import Metrics
from decentral.neighborhood.ranks import Ranks
from decentral.runner.judging.best import Best
from decentral.runner.outcome import spent_rounds
from decentral.runner.resuming.changed_inputs import StoredRun
from decentral.state import Array
from decentral.storage import attempts
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import BEST, Row, best_facts, reached, read_arrays, read_best, read_rows, read_run_record
from decentral.storage.run_record import AcceptedChange

log = logs.Logger(__name__)
SAME_VALUE = 1e-5
"""The relative difference up to which a metric counts as unchanged. The stored model may have been rounded."""


def stored_rows(checkpoint: Checkpoint, last: int, row_rounds: RowRounds) -> dict[int, Row]:
    """Return the rows before round `last` that a run with these rows takes over from a checkpoint, by round.

    These are the rows that it would have written itself. If the stored run lacks some of them, it takes all.
    """
    found = chain(read_rows(attempts.trace_of(checkpoint.folder, checkpoint.restart), last), checkpoint.rows)
    rows = {int(row["round"]): row for row in found if row["round"] < last}
    own_rounds = row_rounds.before(last)
    if all(k in rows for k in own_rounds):
        kept = {*own_rounds, checkpoint.overtime.get("first")}
        return {k: row for k, row in rows.items() if k in kept}
    return rows


def earlier_ending(
    stored: StoredRun, checkpoint: Checkpoint, resolved: ResolvedRun, target: dict[str, float], changed_at: int
) -> str:
    """Say why this run may have ended before a checkpoint, or return "".

    `changed_at` is the round of the last accepted change, or 0. The rows before it end no run.
    """
    e, record = stored.e, stored.record
    last = checkpoint.round
    if e.record.best and not stored.is_own:
        last = max(last, best_facts(checkpoint.best_model()).get("round", 0))

    # After each loss of agents, the rounds are counted anew.
    losses = [loss.round for loss in checkpoint.lost]
    for begin, end in zip([0, *losses], [*(k + 1 for k in losses), last], strict=True):
        if end - begin > resolved.rounds:
            return f"this run ends before round {last}"
    if e.max_rounds and spent_rounds(checkpoint.attempts) + last > e.max_rounds:
        return f"with max_rounds = {e.max_rounds}, this run ends before that"
    if stored.is_own and not checkpoint.rows:
        return ""
    if any((attempt.round or 0) > resolved.rounds for attempt in checkpoint.attempts if not checkpoint.lost):
        return "it has restarted after a round that this run does not reach"

    every = record.every or stored.settings["record.every"]
    patience = stored.settings.get("record.early_stopping", 0)
    is_as_patient = 0 < patience <= e.record.early_stopping and every == resolved.every
    maximized = record.maximize
    best = Best(e.record.best, e.record.best in maximized, e.record.early_stopping, changed_at)
    needs_patience = best.patience > 0 and not is_as_patient
    if not target and not needs_patience:
        return ""
    rows = stored_rows(checkpoint, last, resolved.row_rounds)
    if resolved.thins_out or record.last_miss is not None:  # The target may have been met between two of these rows.
        rows = stored_rows(checkpoint, last, RowRounds(1))
    missing = [k for k in resolved.row_rounds.before(last) if k >= changed_at and k not in rows]
    has_checked = stored.settings.get("record.adaptive") and record.target == target
    is_default = e.record.adaptive and (has_checked or e.kind.has_module or e.has_auto_rounds)
    if missing and not is_default:  # A default of record.every follows the length, and must not cost the run.
        return f"its trace has no row for round {missing[0]}, where this run may stop (its record.every is {every})"
    for k, row in rows.items():
        if k < changed_at:
            continue
        if record.target != target and not target.keys() <= row.keys():
            return "its trace lacks the metric of the target"
        if reached(row, target, maximized) and checkpoint.overtime.get("target") != target:
            return f"this run reaches its target in round {k}"
        best.update(row)
        if needs_patience and best.ends_run:
            return f"with record.early_stopping = {best.patience}, this run stops in round {k}"
    return ""


@dataclass
class Past:
    """What an attempt takes over. Only rank 0 has the rows and the model.

    Attributes:
        best: What the rows show of `record.best`.
        rows: The first rows of the trace.
        first_row: The row with which the last one is compared.
        best_model: The arrays of best.npz, if there is one.
        changes: The entry "changes" of run.json.
    """

    best: Best
    rows: list[Row] = field(default_factory=list)
    first_row: Row = field(default_factory=dict)
    best_model: dict[str, Array] = field(default_factory=dict)
    changes: list[AcceptedChange] = field(default_factory=list)


def take_over(record: RecordTable, setup: Setup, metrics: Metrics, ranks: Ranks, start: Checkpoint | None) -> Past:
    """Read the past of an attempt. After accepted changes, evaluate again what later rows compete with. COLLECTIVE."""
    past = Past(Best(record.best, record.best in metrics.maximized, record.early_stopping))
    if start is None:
        return past
    past.changes = [change.copy() for change in start.changes]

    def read() -> Row:
        last = start.round  # The attempt evaluates the row of this round again,
        if not start.kinds:  # unless agents were lost in it.
            last += 1
        past.rows = list(stored_rows(start, last, setup.resolved.row_rounds).values())
        if record.best:
            past.best_model = _best_model(start)
        return next(iter(past.rows), {})

    past.first_row = ranks.share(read)
    if past.changes and past.first_row.get("round") == 0:
        again = metrics.of_model(metrics.shared.mean_model(setup.of_honest(setup.start)))
        past.first_row = past.first_row | {name: again[name] for name in again if name in past.first_row}
    if start.has_just_changed and record.best:
        _evaluate_best_again(past, start, metrics, ranks)
    past.best = Best(**ranks.share(lambda: vars(_followed(past))))
    if COMPRESSION_ERROR in metrics.names:  # The state of a checkpoint does not show it.
        own_row = ranks.share(lambda: stored_rows(start, start.round + 1, RowRounds(1)).get(start.round, {}))
        metrics.compression_error = own_row.get(COMPRESSION_ERROR, metrics.compression_error)
    if metrics.shared.last_cycle is None:  # Otherwise the stored row may be that of a final model.
        ranks.share(lambda: _keep_own_row(past, start, setup))
    return past


def _keep_own_row(past: Past, start: Checkpoint, setup: Setup) -> None:
    """Keep the stored row of the checkpoint's round in the trace. Evaluated again, it may differ in its last digits."""
    k = start.round
    is_recorded = k in setup.resolved.row_rounds or k == setup.first + setup.resolved.rounds
    if start.kinds and is_recorded and not start.has_just_changed:
        rows = stored_rows(start, k + 1, RowRounds(1))
        if k in rows:
            past.rows.append(rows[k])


def _best_model(start: Checkpoint) -> dict[str, Array]:
    """Return the arrays of the best model up to a checkpoint. Older checkpoints may lack that of their own round."""
    with suppress(ConfigError):  # best.npz is damaged
        facts = read_best(start.folder)
        if facts and facts["round"] == start.round:
            return read_arrays(start.folder / BEST)
    return start.best_model()


def _evaluate_best_again(past: Past, start: Checkpoint, metrics: Metrics, ranks: Ranks) -> None:
    """If the metric of the best model has changed, note its new value with the last change. COLLECTIVE."""
    metric = past.best.metric

    def stored_best() -> dict[str, Any]:
        maximized = read_run_record(start.folder).maximize
        parts = [past.best_model[name] for name in ("x", "statistics") if name in past.best_model]
        if not parts:
            return {}
        return {"model": np.hstack(parts), "was_maximized": metric in maximized, **best_facts(past.best_model)}

    stored = ranks.share(stored_best)
    if not stored:
        return
    value = metrics.of_model(stored["model"]).get(metric)
    if value is None:
        log.warning(
            f"{metric} cannot be evaluated again from the best model of round {stored['round']}, so the best model is "
            f"chosen among the rounds from {start.round} on"
        )
        past.changes[-1].best = {}
        past.best_model = {}
    elif stored["was_maximized"] != past.best.is_maximized or not math.isclose(
        value, stored["value"], rel_tol=SAME_VALUE
    ):
        log.info(f"the best model, of round {stored['round']}, now has {metric} = {value:.6g}")
        past.changes[-1].best = {"round": stored["round"], metric: value}
        past.best_model["value"] = np.array(value)


def _followed(past: Past) -> Best:
    """Return the best value and the rows since. Values from before a change of the metric do not compete."""
    rows = past.rows
    for change in past.changes:
        past.best.changed_at = change.round
        if change.best is None:
            continue
        rows = [row for row in rows if row["round"] >= change.round]
        if change.best and change.best["round"] < change.round:
            rows = [change.best, *rows]
    for row in rows:
        past.best.update(row)
    return past.best
