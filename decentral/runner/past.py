"""What the rounds before a checkpoint mean for the run that continues from it: its rows, its ending and its best model."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import chain
from types import SimpleNamespace
from typing import Any

import numpy as np

from decentral import logs
from decentral.experiment import Experiment
from decentral.experiment.resolved import ResolvedRun
from decentral.loop import Setup
from decentral.metrics.rows import Metrics
from decentral.neighborhood.ranks import Ranks
from decentral.runner.best import Best
from decentral.runner.changed_inputs import StoredRun
from decentral.state import Array, aligned_copy
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import Row, best_facts, reached, read_rows, read_run_record
from decentral.storage.run_record import AcceptedChange

log = logs.Logger(__name__)
SAME_VALUE = 1e-5
"""The relative difference up to which a metric counts as unchanged. The stored model may have been rounded."""


def stored_rows(checkpoint: Checkpoint, last: int) -> dict[int, Row]:
    """Return the rows up to round `last` of the checkpoint's run, by round."""
    rows = chain(read_rows(checkpoint.folder / "trace.csv", last), checkpoint.rows)
    return {int(row["round"]): row for row in rows}


def earlier_ending(stored: StoredRun, checkpoint: Checkpoint, resolved: ResolvedRun) -> str:
    """Say why a run from round 0 may not have reached this checkpoint, or return ""."""
    e, record = stored.e, stored.record
    last = checkpoint.round
    if e.record.best and not stored.is_own:
        last = max(last, best_facts(checkpoint.best_model()).get("round", 0))

    # After each loss of agents, the rounds are counted anew.
    losses = [loss.round for loss in checkpoint.lost]
    for begin, end in zip([0, *losses], [*(k + 1 for k in losses), last], strict=True):
        if end - begin > resolved.rounds:
            return f"this run ends before round {last}"
    if stored.is_own and not checkpoint.rows:
        return ""
    if any((attempt.round or 0) > resolved.rounds for attempt in checkpoint.attempts if not checkpoint.lost):
        return "it has restarted after a round that this run does not reach"

    every = record.every or stored.settings["record.every"]
    patience = stored.settings.get("record.early_stopping", 0)
    is_as_patient = 0 < patience <= e.record.early_stopping and every == resolved.every
    maximized = record.maximize
    best = Best(e.record.best, e.record.best in maximized, e.record.early_stopping)
    needs_patience = best.patience > 0 and not is_as_patient
    if not e.target and not needs_patience:
        return ""
    rows = stored_rows(checkpoint, last)
    for k in range(0, last, resolved.every):
        if k not in rows:
            return f"its trace has no row for round {k}, where this run may stop (its record.every is {every})"
        if record.target != e.target and not e.target.keys() <= rows[k].keys():
            return "its trace lacks the metric of the target"
        if reached(rows[k], e.target, maximized):
            return f"this run reaches its target in round {k}"
        best.update(rows[k])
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


def take_over(e: Experiment, setup: Setup, metrics: Metrics, ranks: Ranks, start: Checkpoint | None) -> Past:
    """Read the past of an attempt. After accepted changes, evaluate again what later rows compete with. COLLECTIVE."""
    past = Past(Best(e.record.best, e.record.best in metrics.maximized, e.record.early_stopping))
    if start is None:
        return past
    past.changes = [change.copy() for change in start.changes]

    def read() -> dict[str, Any]:
        resolved = setup.resolved
        rows = stored_rows(start, start.round)
        if start.has_just_changed:
            rows.pop(start.round, None)
        last = setup.first + resolved.rounds
        past.rows = [row for k, row in rows.items() if k % resolved.every == 0 or k == last]
        if e.record.best:
            past.best_model = start.best_model()
        return {"first_row": next(iter(past.rows), {})}

    past.first_row = ranks.share(read)["first_row"]
    if past.changes and past.first_row.get("round") == 0:
        initial = SimpleNamespace(x=setup.hood.give(aligned_copy(setup.start)))
        again = metrics.of_model(metrics.mean_model(initial))
        past.first_row = past.first_row | {name: again[name] for name in again if name in past.first_row}
    if start.has_just_changed and e.record.best:
        _evaluate_best_again(past, start, metrics, ranks)
    past.best = Best(**ranks.share(lambda: vars(_followed(past, start))))
    return past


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


def _followed(past: Past, start: Checkpoint) -> Best:
    """Return the best value and the rows since. Values from before a change of the metric do not compete."""
    rows = past.rows
    if start.kinds:  # The attempt evaluates the row of its first round again.
        rows = [row for row in rows if row["round"] < start.round]
    for change in past.changes:
        if change.best is None:
            continue
        later = [row for row in rows if row["round"] >= change.round]
        best_round = change.best.get("round", change.round)
        without_values = [{"round": row["round"]} for row in rows if best_round < row["round"] < change.round]
        rows = later
        if best_round < change.round:
            rows = [change.best, *without_values, *later]
    for row in rows:
        past.best.update(row)
    return past.best
