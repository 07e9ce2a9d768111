"""Targets: their metrics and levels, when a run reached them, or why it did not."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.metrics.names import METRICS, WORST
from decentral.report.runs import FloatArray, Run
from decentral.storage.records import without_old_advice

DEFAULT_TARGET = {"grad_norm_sq": 1e-10}
OTHER_METRICS = ("gap", "distance_sq", "test_error", "test_loss", "loss", "error_rate", *WORST.values(), "consensus")
GROWN = 100.0
"""Growth of a metric that indicates an instability. Noise around an error floor stays below it."""


def parse_target(text: str) -> dict[str, float]:
    """Parse a target such as "grad_norm_sq=1e-10" or "gap=1e-6,consensus=1e-8" into the level of each metric.

    Raises:
        ConfigError: If a part is not METRIC=LEVEL with a finite, positive level.
    """
    target: dict[str, float] = {}
    for part in text.split(","):
        metric, equals, level = part.partition("=")
        try:
            target[metric.strip()] = float(level)
        except ValueError:
            equals = ""
        if not equals or not metric.strip() or not 0 < target[metric.strip()] < np.inf:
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
    for metric in target:
        if not any(metric in run.trace for run in runs):
            if metric in METRICS:
                raise ConfigError(f'metric "{metric}" was not recorded: add it to record.metrics, or choose another')
            known = [name for name in runs[0].trace if name != "round"]
            raise ConfigError(unknown("metric", metric, known, f"{runs[0].folder / 'trace.csv'}"))
    return target


def common_target(runs: Sequence[Run]) -> dict[str, float]:
    """Return the target of the runs, with the loosest level of each metric where they differ.

    If the runs share no target, the result is `DEFAULT_TARGET`. If no run recorded its metric, the result is a level
    of another metric that all runs reach.
    """
    return shared_target(runs) or _reached_by_all([run for run in runs if run.rows])


def shared_target(runs: Sequence[Run]) -> dict[str, float]:
    """Return the target that the runs were given, or {} if they share none."""
    targets = [target for run in runs if (target := run.fact("target"))]
    metrics = [metric for metric in targets[0] if all(metric in target for target in targets)] if targets else []
    return {metric: max(float(target[metric]) for target in targets) for metric in metrics}


def _reached_by_all(runs: Sequence[Run]) -> dict[str, float]:
    own = [metric for run in runs[:1] for metric in run.own_metrics]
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


def target_text(to: Mapping[str, float]) -> str:
    return ", ".join(f"{metric} ≤ {level:g}" for metric, level in to.items())


def first_row(run: Run, target: Mapping[str, float]) -> int | None:
    """Index of the first recorded row in which every metric of the target is at most its level, else None.

    A metric that the run did not record is not reached; an empty target is reached by any row.
    """
    reached = np.ones(run.rows, dtype=bool)
    for metric, level in target.items():
        reached &= run.trace.get(metric, np.full(run.rows, np.nan)) <= level  # NaN is not reached
    return int(np.argmax(reached)) if reached.any() else None


def stays(run: Run, target: Mapping[str, float]) -> bool:
    """Whether a run reached the target and stayed near it.

    A metric may rise again to ten times its level, or halfway back to its earlier maximum on a logarithmic scale.
    """
    row = first_row(run, target)
    if run.status == "diverged" or row is None:
        return False
    for metric, level in target.items():
        digits = np.log10(np.maximum(run.trace[metric], level))  # rounding may take a gap to 0 and below
        before, later = np.nanmax(digits[: row + 1]), np.nanmax(digits[row:])
        if later > max((before + np.log10(level)) / 2, np.log10(level) + 1):
            return False
    return True


def finite(run: Run, metric: str) -> FloatArray:
    """The finite values of a metric; none where it was not recorded."""
    values = run.trace.get(metric, np.empty(0))
    return values[np.isfinite(values)]


def why_not(run: Run, target: Mapping[str, float]) -> str:
    """Explain why a run did not reach the target. Of several metrics, it names the one that ends farthest from its level."""
    last = {metric: float(finite(run, metric)[-1:].min(initial=np.inf)) for metric in target}
    worst = max(target, key=lambda metric: last[metric] / max(target[metric], 1e-200))
    values = finite(run, worst)
    named = f" of {worst}" if len(target) > 1 else ""
    missing = [metric for metric in target if metric not in run.trace]
    if not run.rows and run.status == "failed":
        return f"{'refused' if run.refused else 'failed'}: {run.fact('why')}"
    if missing:
        return f"{missing[0]} was not recorded"
    if not values.size:
        return "no round recorded" if not run.rows else f"{worst} was never finite"
    # with several metrics the minimum misleads: consensus is best in round 0 if all agents start alike
    best = f"{worst} ends at {values[-1]:.2g}" if named else f"best {values.min():.2g}"
    rounds = "1 round" if run.rounds == 1 else f"{run.rounds:,} rounds"
    match run.status:
        case "diverged" | "failed":
            why = without_old_advice(str(run.fact("why", default=best)))
            why = why.removeprefix(f"round {run.rounds}: ").removesuffix(": the method diverged")
            return f"{run.status} after {rounds}: {why}"
        case "running":
            return f"still running, {rounds} so far: {best}"
        case "interrupted":
            return f"interrupted after {rounds}: {best}"
        case "target":
            own = target_text(run.fact("target", default={}))
            return f"not reached: stopped after {rounds} at its own target, {own}"
    if grown(run, worst):
        return f"not reached in {rounds}: {worst} rose again to {values[-1]:.2g}"
    if run.fact("exact") is False:
        floor, before = _last_tenths(values)
        if floor > 0.95 * before:  # the error has stopped falling
            return f"not reached: error floor {floor:.2g}{named}"
        return f"not reached in {rounds}: {best}, still decreasing towards an error floor"
    return f"not reached in {rounds}: {best}"


def grown(run: Run, metric: str) -> bool:
    """Whether the median of a metric over the last tenth of the trace exceeds `GROWN` times that of an earlier tenth.

    Medians are used because a metric dips briefly when the average model passes the optimum.
    """
    values = finite(run, metric)
    tenths = [float(np.median(part)) for part in np.array_split(values, 10)] if len(values) >= 30 else [0.0]
    return tenths[-1] > GROWN * max(min(tenths), 1e-12 * float(values[0] if len(values) else 0.0))


def _last_tenths(values: FloatArray) -> tuple[float, float]:
    """Medians of the last tenth of the rows and of the tenth before it."""
    tenth = max(1, len(values) // 10)
    last, before = values[-tenth:], values[-2 * tenth : -tenth]
    return float(np.median(last)), float(np.median(before)) if before.size else float("inf")
