"""Find the methods whose runs have the same errors."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decentral.metrics.names import METRICS
from decentral.report.reading.groups import Group
from decentral.report.reading.runs import FloatArray, Run

AGREEMENT = 1e-4
"""The relative difference up to which two recorded values are the same."""
FEWEST_CHANGES = 3
"""How often a metric must change before equal values show that two methods coincide."""


def with_equal_errors(place: Sequence[Group]) -> list[list[Group]]:
    """Return the sets of groups, of more than one method, whose runs agree seed by seed."""
    place = sorted(place, key=lambda group: group.position)
    samples, roundings = np.array([_sample_of_errors(group) for group in place]).swapaxes(0, 1)
    classes: dict[int, list[Group]] = {}  # by the index of their first group
    for index, group in enumerate(place):
        # A sweep has too many pairs of groups to compare their whole traces.
        differs = np.abs(samples[:index] - samples[index]) > roundings[:index] + AGREEMENT * np.abs(samples[index])
        similar = np.flatnonzero(~differs.any(axis=1)).tolist()
        first = next((other for other in similar if other in classes and _agree(place[other], group)), index)
        classes.setdefault(first, []).append(group)
    return [same for same in classes.values() if len({group.method for group in same}) > 1]


def _sample_of_errors(group: Group) -> tuple[list[float], list[float]]:
    """Return each metric of one seed in an early, a middle and the last row, and its rounding. Unknown values are NaN."""
    by_seed = dict(zip(group.seeds, group.runs, strict=True))
    run = by_seed[min(by_seed, key=str)]
    values: list[float] = []
    roundings: list[float] = []
    for metric in METRICS:
        column = run.trace[metric] if run.rows > 1 and metric in run.trace else np.full(2, np.nan)
        is_known = np.isfinite(column)
        values += np.where(is_known, column, np.nan)[[1, len(column) // 2, -1]].tolist()
        roundings += 3 * [_rounding(column[is_known])]
    return values, roundings


def _rounding(values: FloatArray) -> float:
    return 1e-14 * float(np.abs(values).max(initial=0.0))


def _agree(first: Group, second: Group) -> bool:
    by_seed = dict(zip(second.seeds, second.runs, strict=True))
    if set(first.seeds) != by_seed.keys():
        return False
    return all(_have_equal_errors(run, by_seed[seed]) for seed, run in zip(first.seeds, first.runs, strict=True))


def _have_equal_errors(first: Run, second: Run) -> bool:
    if not first.rows or not np.array_equal(first.trace["round"], second.trace.get("round", ())):
        return False
    changes = 0
    for metric in first.trace.keys() & second.trace.keys() & set(METRICS):
        known = np.isfinite(first.trace[metric]) & np.isfinite(second.trace[metric])
        ours, theirs = first.trace[metric][known], second.trace[metric][known]
        rounding = _rounding(ours)
        if not np.allclose(ours, theirs, rtol=AGREEMENT, atol=rounding):
            return False
        has_changed = ~np.isclose(ours[1:], ours[:-1], rtol=100 * AGREEMENT, atol=rounding)
        changes = max(changes, int(has_changed.sum()))
    return changes >= FEWEST_CHANGES
