"""Targets: their metrics and levels, when a run reached them, or why it did not."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError, counted, unknown
from decentral.metrics.names import METRICS, WORST
from decentral.report.note import Kind, Note
from decentral.report.reading.between_rows import first_dip
from decentral.report.reading.groups import listed
from decentral.report.reading.runs import COSTS, FloatArray, Run, is_of_task, maximized
from decentral.report.reading.unrecorded import has_only_start, how_to_record, is_left_out, lacks_curve, recorded_rows

DEFAULT_TARGET = {"grad_norm_sq": 1e-10}
OTHER_METRICS = ("gap", "distance_sq", "test_error", "test_loss", "loss", "error_rate", *WORST.values(), "consensus")


def parse_target(text: str) -> dict[str, float]:
    """Parse a target such as "grad_norm_sq=1e-10" or "gap=1e-6,consensus=1e-8" into the level of each metric.

    Raises:
        ConfigError: If a part is not METRIC=LEVEL with a finite level. It must be positive, except for a task's metric.
    """
    target: dict[str, float] = {}
    for part in text.split(","):
        metric, equals, level = part.partition("=")
        try:
            target[metric.strip()] = float(level)
        except ValueError:
            equals = ""
        lowest = 0.0
        if is_of_task(metric.strip()):
            lowest = -np.inf
        if not equals or not metric.strip() or not lowest < target[metric.strip()] < np.inf:
            raise ConfigError(f'target "{part}" is not METRIC=LEVEL with a level above 0; e.g. grad_norm_sq=1e-10')
    return target


def chosen(runs: Sequence[Run], to: Mapping[str, float] | None) -> dict[str, float]:
    """Return the target `to`, or else that of the runs.

    Raises:
        ConfigError: If there is no run, or no run recorded one of the target's metrics.
    """
    if not runs:
        raise ConfigError("no run to compare; give run folders, e.g. decentral compare results/*")
    target = dict(to or common_target(runs))
    check_recorded(runs, target)
    return target


def check_recorded(runs: Sequence[Run], metrics: Collection[str]) -> None:
    """Raise ConfigError if no run recorded one of these metrics."""
    for metric in metrics:
        if not any(_records(run, metric) for run in runs):
            if metric in METRICS:
                raise ConfigError(f'metric "{metric}" was not recorded: add it to record.metrics, or choose another')
            known = [name for name in runs[0].trace if name != "round"]
            raise ConfigError(unknown("metric", metric, known, f"{runs[0].folder / 'trace.csv'}"))


def _records(run: Run, metric: str) -> bool:
    """Whether the run records a metric. A trace also has empty columns for some that were not asked for."""
    is_empty = run.rows > 0 and not recorded_rows(run, metric).size
    return metric in run.trace and not (is_empty and is_left_out(run, metric))


def with_accuracy(runs: Sequence[Run]) -> list[Run]:
    """Return the runs with the metric test_accuracy = 1 − test_error, unless one of them recorded such a metric itself."""
    if any("test_accuracy" in run.trace for run in runs):
        return list(runs)
    found = []
    for run in runs:
        record, trace = run.run_record.copy(), dict(run.trace)
        record.maximize = [*record.maximize, "test_accuracy"]
        if "test_error" in trace:
            trace["test_accuracy"] = 1 - trace["test_error"]
        found.append(replace(run, record=record.content, trace=trace))
    return found


def common_target(runs: Sequence[Run]) -> dict[str, float]:
    """Return the target of the runs, with the loosest level of each metric where they differ.

    If the runs share no target, the result is `DEFAULT_TARGET`. If no run recorded its metric, the result is a level
    of another metric that all runs reach.
    """
    return shared_target(runs) or _reached_by_all([run for run in runs if run.rows])


def shared_target(runs: Sequence[Run]) -> dict[str, float]:
    """Return the target that the runs were given, or {} if they share none."""
    targets = [target for run in runs if (target := run.run_record.target)]
    metrics = [metric for metric in targets[0] if all(metric in target for target in targets)] if targets else []
    loosest = {metric: max(float(target[metric]) for target in targets) for metric in metrics}
    for metric in maximized(runs).intersection(metrics):
        loosest[metric] = min(float(target[metric]) for target in targets)
    return loosest


def looser(level: float, share: float, is_maximized: bool) -> float:
    """Return a level that is easier to reach by this share of its magnitude."""
    if is_maximized:
        return level - share * abs(level)
    return level + share * abs(level)


def _reached_by_all(runs: Sequence[Run]) -> dict[str, float]:
    own = [metric for run in runs[:1] for metric in run.own_metrics if metric not in run.maximize]
    for metric in (*DEFAULT_TARGET, *OTHER_METRICS, *own):
        found = [values[values > 0] for values in (finite(run, metric) for run in runs)]
        if metric in DEFAULT_TARGET and any(map(len, found)):
            break
        if found and all(map(len, found)):
            level = max(float(values.min()) for values in found)
            digit = 10.0 ** np.floor(np.log10(level))
            if np.ceil(level / digit) * digit >= min(values[0] for values in found):  # a start would meet it
                digit /= 1000
            return {metric: float(f"{np.ceil(level / digit) * digit:.3e}")}  # rounded up
    return dict(DEFAULT_TARGET)


def relation(metric: str, maximize: Collection[str]) -> str:
    if metric in maximize:
        return "≥"
    return "≤"


def target_text(to: Mapping[str, float], maximize: Collection[str] = ()) -> str:
    return ", ".join(f"{metric} {relation(metric, maximize)} {level:g}" for metric, level in to.items())


def first_row(run: Run, target: Mapping[str, float]) -> int | None:
    """Index of the first recorded row in which every metric of the target is at its level or better, else None.

    A metric that the run did not record is not reached; an empty target is reached by any row.
    """
    reached = np.ones(run.rows, dtype=bool)
    for metric, level in target.items():
        values = run.trace.get(metric, np.full(run.rows, np.nan))
        reached &= run.sign(metric) * (values - level) <= 0  # NaN is not reached
    return int(np.argmax(reached)) if reached.any() else None


def spent(run: Run, target: Mapping[str, float]) -> dict[str, Any]:
    """Return the `COSTS` of a run to reach the target, with None for unknown ones, or {} if it missed the target."""
    if has_unknown_costs(run, target):
        return dict.fromkeys(COSTS)
    return costs_in(run, first_row(run, target))


def has_unknown_costs(run: Run, target: Mapping[str, float]) -> bool:
    """Whether a run met the target, but recorded one of its metrics too rarely to tell when."""
    if not any(lacks_curve(run, metric) for metric in target):
        return False
    row = first_row(run, target)
    return row is not None and not _known_misses(run, target, row).all()


def unknown_cost_notes(runs: Sequence[Run], target: Mapping[str, float]) -> list[Note]:
    """Say which runs `has_unknown_costs`, and how to record what they lack."""
    unknown_runs = [run for run in runs if has_unknown_costs(run, target)]
    if not unknown_runs:
        return []
    metrics = [metric for metric in target if any(lacks_curve(run, metric) for run in unknown_runs)]
    who = listed(run.label for run in unknown_runs)
    finding = f"reached the target at an unknown cost, because most rounds have no record of {listed(metrics)}"
    return [Note(who, finding, how_to_record(unknown_runs, metrics), Kind.DOUBT)]


def costs_in(run: Run, row: int | None) -> dict[str, Any]:
    """Return the `COSTS` of a run up to a row of its trace, with None for unknown ones, or {} without a row."""
    if row is None:
        return {}
    values = {name: float(run.along(name)[row]) for name in COSTS}
    known = {name: value if np.isfinite(value) else None for name, value in values.items()}
    return known | {"rounds": int(values["rounds"])}


def stays(run: Run, target: Mapping[str, float]) -> bool:
    """Whether a run reached the target and stayed near it.

    A metric may rise again to ten times its level, or halfway back to its earlier maximum on a logarithmic scale.
    One that `is_linear` may go halfway back to its worst earlier value.
    """
    row = first_row(run, target)
    if run.status == "diverged" or row is None:
        return False
    for metric, level in target.items():
        if is_linear(run, metric, level):
            excess = np.maximum(run.sign(metric) * (run.trace[metric] - level), 0)
            if np.nanmax(excess[row:]) > np.nanmax(excess[: row + 1]) / 2:
                return False
            continue
        digits = np.log10(np.maximum(run.trace[metric], level))  # rounding may take a gap to 0 and below
        before, later = np.nanmax(digits[: row + 1]), np.nanmax(digits[row:])
        if later > max((before + np.log10(level)) / 2, np.log10(level) + 1):
            return False
    return True


def finite(run: Run, metric: str) -> FloatArray:
    """The finite values of a metric; none where it was not recorded."""
    values = run.trace.get(metric, np.empty(0))
    return values[np.isfinite(values)]


def with_curve(runs: Sequence[Run], metric: str) -> str:
    """Return the metric, or its counterpart for the mean model if some run evaluated all agents too rarely."""
    for of_mean, of_worst in WORST.items():
        if metric != of_worst:
            continue
        for run in runs:
            is_sparse = lacks_curve(run, metric) or not finite(run, metric).size
            if is_sparse and finite(run, of_mean).size > 2:
                return of_mean
    return metric


def resolution(run: Run, target: Mapping[str, float]) -> int:
    """Return the rounds between the first row at the target and the last round that is known to miss it, or 0."""
    row = first_row(run, target)
    if not row or has_unknown_costs(run, target):
        return 0
    rounds = run.trace["round"]
    last_miss = float(rounds[:row][_known_misses(run, target, row)].max(initial=0))
    if _would_have_stopped(run, target):
        last_miss = max(last_miss, run.run_record.last_miss or 0)
    return int(rounds[row] - last_miss)


def _would_have_stopped(run: Run, target: Mapping[str, float]) -> bool:
    """Whether the run's own target is met whenever this one is."""
    own = run.run_record.target or {}
    return bool(own) and all(run.sign(metric) * (target.get(metric, np.nan) - own[metric]) <= 0 for metric in own)


def _known_misses(run: Run, target: Mapping[str, float], row: int) -> NDArray[np.bool_]:
    """Return for each row before `row` whether it is known to miss the target."""
    misses = np.zeros(row, dtype=bool)
    for metric, level in target.items():
        for bound in (metric, with_curve([run], metric)):
            misses |= run.sign(metric) * (run.trace[bound][:row] - level) > 0
    if _would_have_stopped(run, target):
        misses[:] = True
    return misses


def least_spent(run: Run, target: Mapping[str, float]) -> dict[str, Any]:
    """Return the lowest `COSTS` that a run may need to reach the target, or {} if nothing is known.

    For a run that missed the target, they are what it had spent in vain.
    """
    row, costs = first_row(run, target), spent(run, target)
    if row is None:
        costs = costs_in(run, _last_miss(run, target))
    if costs.get("rounds") is None:
        return costs
    earliest = float(costs["rounds"] - max(resolution(run, target) - 1, 0))
    has_checked_all_rounds = run.run_record.last_miss is not None and _would_have_stopped(run, target)
    if not has_checked_all_rounds:
        earliest = min(earliest, first_dip(run, target, run.rows if row is None else row))
    if earliest == costs["rounds"]:
        return costs
    known = [name for name, cost in costs.items() if cost is not None]
    return costs | {name: float(np.interp(earliest, run.trace["round"], run.along(name))) for name in known}


def _last_miss(run: Run, target: Mapping[str, float]) -> int | None:
    """Return the last row that is known to miss the target, or None."""
    misses = np.zeros(run.rows, dtype=bool)
    for metric, level in target.items():
        if metric in run.trace:
            misses |= run.sign(metric) * (run.trace[metric] - level) > 0
    if not misses.any():
        return None
    return int(np.flatnonzero(misses)[-1])


def resolution_notes(runs: Sequence[Run], target: Mapping[str, float]) -> list[Note]:
    """Say how far apart the checks of the target were, and which costs the traces do not show.

    That distance is no bound on the error of a cost, because a metric may have dipped to its level between earlier checks.
    """
    notes = unknown_cost_notes(runs, target)
    shares = [(gap - 1) / spent(run, target)["rounds"] for run in runs if (gap := resolution(run, target))]
    if max(shares, default=0) < 0.01:
        return notes
    finding = f"checks of the target were up to {max(shares):.0%} of a run apart, so the true costs may be lower"
    return [*notes, Note("", finding, kind=Kind.ASIDE)]


def best_value(run: Run, metric: str) -> float | None:
    """Return the smallest finite value of a metric, or the largest if it is maximized. None if it has none but the start's."""
    values = finite(run, metric)
    if not values.size or has_only_start(run, metric):
        return None
    sign = run.sign(metric)
    return sign * float((sign * values).min())


def is_linear(run: Run, metric: str, level: float = 1.0) -> bool:
    """Whether progress is measured in differences, because the metric is no positive error that falls by factors."""
    is_signed = is_of_task(metric) and bool((finite(run, metric) < 0).any())
    return metric in run.maximize or is_signed or level <= 0


def direction_notes(runs: Sequence[Run], metrics: Collection[str]) -> list[Note]:
    """Warn of each of these metrics of a task that is minimized, although it rose in most runs while test_loss fell."""
    notes = []
    for metric in metrics:
        if not is_of_task(metric) or metric in maximized(runs):
            continue
        if sum(np.sign(_change_while_learning(run, metric)) for run in runs) > 0:
            name = metric.removeprefix("test_").removesuffix("_agents").removesuffix("_worst")
            finding = "rose while test_loss fell, but lower values count as better"
            question = f'If higher ones are, give Task(maximize=["{name}"])'
            notes.append(Note(metric, f"{finding}. {question}", kind=Kind.DOUBT, for_paper=False))
    return notes


def _change_while_learning(run: Run, metric: str) -> float:
    """Return how much a metric changed between the start and the lowest test_loss, in the rows that have both."""
    if metric not in run.trace or "test_loss" not in run.trace:
        return 0.0
    known = np.isfinite(run.trace[metric]) & np.isfinite(run.trace["test_loss"])
    if not known.any():
        return 0.0
    values = run.trace[metric][known]
    return float(values[run.trace["test_loss"][known].argmin()] - values[0])


def median_best(runs: Sequence[Run], metric: str) -> float | None:
    """Return the median of the runs' `best_value`, or None if no run has one."""
    values = [value for run in runs if (value := best_value(run, metric)) is not None]
    if not values:
        return None
    return float(np.median(values))


def why_not(run: Run, target: Mapping[str, float], runs: Sequence[Run] = ()) -> str:
    """Say how a run that missed the target ended. Of several metrics, it names the one that ends farthest from its level.

    If the run stands for all `runs` of its row, the numbers are medians, as in the table.
    """
    runs = runs or [run]

    def shortfall(metric: str) -> float:
        excess = run.sign(metric) * (finite(run, metric)[-1:] - target[metric])
        return float(excess.min(initial=np.inf)) / max(abs(target[metric]), 1e-200)

    worst = max(target, key=shortfall)
    named = f" of {worst}" if len(target) > 1 else ""
    if run.status in ("running", "interrupted", "diverged", "failed") and with_curve([run], worst) != worst:
        worst = with_curve([run], worst)
        named = f" of {worst}"
    missing = [metric for metric in target if not _records(run, with_curve([run], metric))]
    if not run.rows and run.status == "failed":
        return f"{'refused' if run.refused else 'failed'}: {run.run_record.why}"
    if missing:
        return f"{missing[0]} was not recorded"
    if reason := _why_no_value(run, worst):
        return reason
    # with several metrics the minimum misleads: consensus is best in round 0 if all agents start alike
    digits = 2
    if is_linear(run, worst):
        digits = 4
    alike = [other for other in runs if other.status == run.status and finite(other, worst).size]
    last = np.median([finite(other, worst)[-1] for other in alike])
    best = f"{worst} ends at {last:.{digits}g}" if named else f"best {median_best(runs, worst):.{digits}g}"
    count = round(np.median([other.rounds for other in alike]))
    rounds = counted(count, "round")
    match run.status:
        case "diverged" | "failed":
            return f"{run.status} after {rounds}: {run.run_record.why or best}"
        case "running":
            return f"still running, {rounds} so far: {best}"
        case "interrupted":
            return f"interrupted after {rounds}: {best}"
        case "target" if run.run_record.newton:
            return f"not reached: Newton steps finished it after {rounds}: {best}"
        case "target":
            own = target_text(run.run_record.target or {}, run.maximize)
            return f"not reached: stopped after {rounds} at its own target, {own}"
    if run.run_record.stopped_early:
        return f"not reached: stopped early after {rounds}: {best}"
    return f"not reached in {rounds}: {best}"


def _why_no_value(run: Run, metric: str) -> str:
    """Say why a run has no value of a metric that shows its progress, or return ""."""
    if not run.rows:
        return "no round recorded"
    if not finite(run, metric).size:
        return f"{metric} was never finite"
    if has_only_start(run, metric):
        return f"{metric} was recorded only at the start"
    return ""
