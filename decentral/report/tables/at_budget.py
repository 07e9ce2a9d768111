"""The rows, columns and notes of a comparison at a budget."""

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, partial

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.experiment.remedy import Remedy
from decentral.logs import number
from decentral.metrics.names import METRICS
from decentral.report.note import Kind, Note
from decentral.report.reading.between_rows import range_after
from decentral.report.reading.budget import END, FAILED, RECENT, Budget
from decentral.report.reading.groups import groups, listed
from decentral.report.reading.runs import COSTS, Run, cost_named
from decentral.report.reading.targets import check_recorded, costs_in, finite, resolution
from decentral.report.reading.tuned import how_tuned
from decentral.report.reading.unrecorded import how_to_record
from decentral.report.tables import columns
from decentral.report.tables.columns import Cell, Column, Priority, Spread
from decentral.report.tables.coordinates import differing_keys
from decentral.report.tables.order import Bounds, standing
from decentral.report.tables.rows import SORTS, Row, quartiles, with_ratios
from decentral.report.tables.verdict import by_setting, lead_in

PREFERRED = ("test_error", "test_loss", "gap", "loss", "grad_norm_sq")
"""The built-in metrics that come first in a table, after those of the user."""
ONLY_START = "recorded only the start within the budget"


def metrics_of(runs: Sequence[Run], named: Sequence[str]) -> list[str]:
    """Return the named metrics, or else all that were recorded, the main one first.

    The main one is that of `tune --for`, or else that of record.best, or else the first that most runs have.

    Raises:
        ConfigError: If no run recorded a named metric.
    """
    if named:
        check_recorded(runs, named)
        return list(dict.fromkeys(named))
    own = [metric for run in runs for metric in run.own_metrics]
    known = dict.fromkeys([*filter(_is_score_of_mean, own), *PREFERRED, *own, *METRICS])
    counts = {metric: sum(bool(finite(run, metric).size) for run in runs) for metric in known}
    recorded = sorted(filter(counts.get, known), key=lambda metric: -counts[metric])
    chosen = [*(how_tuned(run).metric for run in runs), *(run.settings.get("record.best", "") for run in runs)]
    return list(dict.fromkeys([*filter(recorded.__contains__, chosen), *recorded])) or ["grad_norm_sq"]


def _is_score_of_mean(metric: str) -> bool:
    return not metric.endswith(("_agents", "_worst"))


def spread_of(row: Row, budget: Budget, metric: str) -> Spread:
    return quartiles(budget.ranked_value(run, metric) for run in row.group.runs)


def rows_at(runs: Sequence[Run], budget: Budget, metrics: Sequence[str], sort: str | None) -> list[Row]:
    """Return the rows, with each run's costs up to the budget. By default the best in the first metric comes first.

    Raises:
        ConfigError: If `sort` is neither a cost nor one of the metrics.
    """
    sort = sort or metrics[0]
    if sort not in (*SORTS, *metrics):
        raise ConfigError(unknown("sort", sort, [*SORTS, *metrics]))
    rows = []
    for group in groups(runs):
        costs = tuple(costs_in(run, budget.row_of(run)) for run in group.runs)
        best = quartiles(budget.best_of(run, metrics[0]) for run in group.runs)[1]
        rows.append(Row(group, costs, best, metrics=tuple(metrics)))

    def order(row: Row) -> float:
        if sort == "study":
            return row.group.position
        if sort in metrics:
            value, sign = spread_of(row, budget, sort)[1], runs[0].sign(sort)
        elif sort == "best":
            value, sign = row.best, runs[0].sign(metrics[0])
        else:
            value, sign = _cost_spread(row, cost_named(sort, budget.networks))[1], 1
        if value is None:
            return np.inf
        return sign * value

    places = itertools.groupby(rows, lambda row: row.group.place)
    return with_ratios([row for _, place in places for row in sorted(place, key=order)])


def _cost_spread(row: Row, cost: str) -> Spread:
    return quartiles(spent.get(cost) for spent in row.costs)


def columns_at(rows: Sequence[Row], budget: Budget, are_named: bool) -> list[Column]:
    """Return a column for each metric, and then what the runs had spent. `are_named` says that the user chose the metrics."""
    metrics = rows[0].metrics
    priorities = [Priority.ALWAYS] * len(metrics)
    if not are_named:
        priorities = [Priority.ALWAYS, Priority.PHONE, *[Priority.IF_ROOM] * len(metrics)]
    found = [_metric_column(rows, budget, *pair) for pair in zip(metrics, priorities, strict=False)]
    costs_of = cache(lambda run: costs_in(run, budget.row_of(run)))
    cost_priorities = {"rounds": Priority.PAPER} | columns.traffic_priorities(rows, Priority.NARROW_PAPER)
    if all(budget.networks):
        cost_priorities |= {"modelled": Priority.ALWAYS, "rounds": Priority.IF_ROOM}
    for cost in COSTS:
        cells = [columns.cost_cell(row, cost, _cost_spread(row, cost)) for row in rows]
        priority = cost_priorities.get(cost, Priority.WIDE_ONLY)
        found.append(columns.cost_column(cost, priority, cells, costs_of, budget.networks))
    found.append(columns.ratio_column(rows, Priority.WIDE_ONLY, rows[0].traffic, marks_best=False))
    return [*found, columns.best_column(rows, Priority.WIDE_ONLY, partial(budget.best_of, metric=metrics[0]))]


def _metric_column(rows: Sequence[Row], budget: Budget, metric: str, priority: Priority) -> Column:
    cells = [_metric_cell(row, spread_of(row, budget, metric)) for row in rows]
    runs = [run for row in rows for run in row.group.runs]
    # A run that stops at a level of the metric shows only by how much its last round overshot.
    if not any(_stopped_at_target(run, budget) and metric in (run.run_record.target or {}) for run in runs):
        cells = _with_winners(
            rows, [_with_bounds(row, cell, budget, metric) for row, cell in zip(rows, cells, strict=True)], metric
        )
    key = metric
    if metric in (*COSTS, "ratio", "best"):
        key = f"metric.{metric}"
    of_run = partial(budget.value_of, metric=metric)
    return Column(key, metric, metric, priority, cells, of_run, keeps_quartiles=True, metric=metric)


def _with_bounds(row: Row, cell: Cell, budget: Budget, metric: str) -> Cell:
    """Return the cell with the bounds by which it is ranked. Values that print the same tie, and a divergence is last."""
    if row.refused:
        return cell
    if cell.value is not None:
        ranges = [found for run in row.group.runs if (found := _range_of(run, budget, metric))]
        low, high = (quartiles(ends)[1] for ends in zip(*ranges, strict=True))
        if low is not None and high is not None:
            return replace(cell, bounds=Bounds(_rounded(low), _rounded(high)))
        return replace(cell, bounds=Bounds(-math.inf, math.inf))
    if any(run.status == "diverged" and budget.row_of(run) is None for run in row.group.runs):
        return replace(cell, bounds=Bounds(math.inf, math.inf))
    return replace(cell, bounds=Bounds(-math.inf, math.inf))


def _range_of(run: Run, budget: Budget, metric: str) -> tuple[float, float] | None:
    """Return the least and the most that a metric may be at the budget, with `Run.sign`. None leaves the run out."""
    value, rows = budget.ranked_value(run, metric), budget.rows_with(run, metric)
    if value is None and not budget.has_only_start(run):
        return None
    if value is None:
        return -math.inf, math.inf
    if math.isfinite(value):
        has_stopped_late = _stopped_at_target(run, budget) and resolution(run, run.run_record.target or {}) > 1
        if has_stopped_late or run.trace["round"][rows[-1]] < budget.last_round(run):
            return range_after(run, metric, rows[-1])
    return run.sign(metric) * value, run.sign(metric) * value


def _with_winners(rows: Sequence[Row], cells: Sequence[Cell], metric: str) -> list[Cell]:
    """Mark the best cells of each setting that has several."""
    marked = []
    for _, (*place,) in itertools.groupby(zip(rows, cells, strict=True), lambda pair: pair[0].group.place):
        best = standing({row.group.label: cell.bounds for row, cell in place if cell.bounds}, tie=0).best
        is_ranked = len(place) > 1 and not differing_keys([row.group for row, _ in place], [metric])
        marked += [replace(cell, is_best=is_ranked and row.group.label in best) for row, cell in place]
    return marked


def _metric_cell(row: Row, spread: Spread) -> Cell:
    low, median, high = spread
    if median is None:
        return columns.empty_cell(row)
    if low == high:
        return Cell(median, _metric_text(median))
    low_text, high_text = "-∞", "∞"
    if low is not None:
        low_text = _metric_text(low)
    if high is not None:
        high_text = _metric_text(high)
    separator = "–"
    if low_text.startswith("-"):
        separator = " to "
    return Cell(median, _metric_text(median), f"{low_text}{separator}{high_text}")


def _is_plain(value: float) -> bool:
    """Whether a value is shown without an exponent."""
    return value == 0 or 1e-3 <= abs(value) < 1e6


def _metric_text(value: float) -> str:
    if _is_plain(value):
        return number(value)
    return f"{value:.2e}"


def _rounded(value: float) -> float:
    """Round a value to the digits that `_metric_text` shows."""
    if value == 0 or not math.isfinite(value):
        return value
    exponent = math.floor(math.log10(abs(value)))
    if _is_plain(value):
        return round(value, max(0, 3 - exponent))
    return round(value, 2 - exponent)


def _stopped_at_target(run: Run, budget: Budget) -> bool:
    return budget.cost == END and run.status == "target"


def notes_at(rows: Sequence[Row], budget: Budget, metrics: Sequence[str]) -> Iterator[Note]:
    """Yield the notes on runs that have no value of these metrics at the budget, or an earlier one."""
    totals = Counter(row.group.label for row in rows for _ in row.group.runs)
    amounts: dict[tuple[str, str], list[float]] = {}
    for row in rows:
        for run in row.group.runs:
            for event, amount in _events(run, budget):
                amounts.setdefault((row.group.label, event), []).append(amount)
    labels_by_finding: dict[str, list[str]] = {}
    for (label, event), own in amounts.items():
        finding = _with_amounts(event, own, budget)
        if totals[label] > 1:
            finding += f", in {len(own)} of {totals[label]} runs"
        labels_by_finding.setdefault(finding, []).append(label)
    for finding, labels in labels_by_finding.items():
        remedy: tuple[Remedy, ...] = ()
        if finding.startswith(ONLY_START):
            remedy = (Remedy("", "record.every", 1),)
        yield Note(listed(labels), finding, remedy, Kind.OUTCOME)
    yield from _unrecorded_notes(rows, budget, metrics)
    if budget.cost == END and _lengths_differ(rows):
        finding = "the methods were given different numbers of rounds or epochs"
        yield Note("", finding, kind=Kind.UNEVEN, hint="compare them at one budget, with --at")


def _unrecorded_notes(rows: Sequence[Row], budget: Budget, main_metrics: Sequence[str]) -> Iterator[Note]:
    """Yield a note for each way in which runs that got to the budget lack a metric there, with its remedy."""
    runs_by_finding: dict[tuple[str, str], list[tuple[str, Run]]] = {}
    for row in rows:
        for run in row.group.runs:
            for metric in row.metrics:
                if metric in main_metrics or finite(run, metric).size:
                    finding = what_is_unrecorded(run, budget, metric)
                    runs_by_finding.setdefault((metric, finding), []).append((row.group.label, run))
    for (metric, finding), found in runs_by_finding.items():
        if not finding:
            continue
        labels, runs = [label for label, _ in found], [run for _, run in found]
        total = sum(len(row.group.runs) for row in rows if row.group.label in labels)
        if len(runs) < total:
            finding += f", in {len(runs)} of {total} runs"
        remedy = how_to_record(runs, [metric])
        if metric in main_metrics:
            yield Note(listed(labels), finding, remedy, Kind.OUTCOME)
        else:
            yield Note(listed(labels), finding, remedy, Kind.ASIDE, for_paper=False)


def what_is_unrecorded(run: Run, budget: Budget, metric: str) -> str:
    """Say how a metric is missing from the run's last row within the budget, or return ""."""
    last, used = budget.row_of(run), budget.row_with(run, metric)
    if used == last or budget.has_only_start(run):
        return ""
    if used is not None:
        return f"recorded {metric} up to {1 - RECENT:.0%} before the round shown"
    if budget.rows_with(run, metric):
        return f"did not record {metric} in or shortly before the round shown"
    return f"did not record {metric}"


def _lengths_differ(rows: Sequence[Row]) -> bool:
    """Whether the methods in some setting were not all configured with the same lengths."""
    lengths: dict[str, dict[str, set[object]]] = {}
    for row in rows:
        own = lengths.setdefault(row.group.where, {}).setdefault(row.group.method, set())
        own.update((run.settings.get("rounds"), run.settings.get("epochs")) for run in row.group.runs)
    return any(len(set(map(frozenset, by_method.values()))) > 1 for by_method in lengths.values())


def why_short(run: Run, budget: Budget, metrics: Sequence[str]) -> str:
    """Return what `notes_at` says about one run, or ""."""
    findings = [_with_amounts(event, [amount], budget) for event, amount in _events(run, budget)]
    findings += [what_is_unrecorded(run, budget, metric) for metric in metrics]
    return "; ".join(filter(None, findings))


def _with_amounts(event: str, amounts: Sequence[float], budget: Budget) -> str:
    if np.isnan(amounts).any():
        return event
    return f"{event} after {budget.amount_text(*amounts)}"


def _events(run: Run, budget: Budget) -> Iterator[tuple[str, float]]:
    """Yield what kept a run from having a value at the budget, each with what it had spent by then, or NaN."""
    if run.refused:
        return
    spent = budget.spent_by(run)
    total = float(spent[-1]) if run.rows else 0.0
    last = budget.row_of(run)
    if last is None:
        yield f"did not get that far: {_ending(run)}", total
        return
    if budget.cost == END and (run.status == "target" or run.run_record.stopped_early):
        yield _ending(run), total
    if run.status in FAILED:
        yield f"got that far, but {_ending(run)}", total
    recent = RECENT * min(budget.amount, total)
    if budget.cost == "rounds":
        recent = np.floor(budget.amount)
    if budget.has_only_start(run):
        yield ONLY_START, np.nan
    elif spent[last] < recent:
        yield "had the last measurement", float(spent[last])


def _ending(run: Run) -> str:
    if run.run_record.stopped_early:
        return "stopped early"
    words = {"finished": "ended", "target": "stopped at the target", "diverged": "diverged", "failed": "crashed"}
    return words.get(run.status, "not finished")


def verdict_at(rows: Sequence[Row], column: Column, budget: Budget) -> str:
    """Return a sentence such as "LEAD has the lowest test_loss at the end".

    It is "" if no method leads, unless more rows might change that.
    """
    contests = by_setting(rows, [cell.bounds for cell in column.cells], [column.metric])
    lead = lead_in([standing(contest, tie=0) for contest in contests])
    if not lead.is_decided:
        if any(bounds.low < bounds.high < math.inf for contest in contests for bounds in contest.values()):
            return f"By {column.metric} {budget.in_words}, the runs do not decide between {listed(lead.names)}."
        return ""
    extreme = "lowest"
    if column.metric in rows[0].group.middle.maximize:
        extreme = "highest"
    return lead.sentence("has", "have", f"the {extreme} {column.metric} {budget.in_words}", rows)
