"""The rows of a comparison: the costs of each group of runs to reach a target."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.report.groups import Group, groups
from decentral.report.runs import COSTS, Run, Source, as_runs
from decentral.report.targets import best_value, chosen
from decentral.report.tidy import spent

SORTS = (*COSTS, "bytes", "best", "study")
MORE = 1e200  # stands for the cost of a run that did not reach the target: more than that of any other
DIVERGED, NOT_REACHED = "diverged", "not reached"


@dataclass(frozen=True)
class Row:
    """A row of the comparison: a group of runs and their costs to reach the target.

    Attributes:
        group: The runs.
        costs: For each run, its costs by name, such as "rounds" and "bytes_per_agent". It is empty if the run missed the target.
        best: The median over the runs of the best recorded value of the target's first metric, or None.
        ratio: The bytes relative to the cheapest row with the same `Group.place`, as a median over the seeds. It is None if
            the row sent nothing, or missed the target with at least half of the seeds for which any row reached it.
        metrics: The metrics of the target.
    """

    group: Group
    costs: tuple[dict[str, Any], ...]
    best: float | None
    ratio: float | None = None
    metrics: tuple[str, ...] = ()

    @property
    def best_is_largest(self) -> bool:
        return any(metric in self.group.middle.maximize for metric in self.metrics[:1])

    @property
    def reached(self) -> int:
        """The number of runs that reached the target."""
        return sum(map(bool, self.costs))

    @property
    def refused(self) -> bool:
        """Whether none of the runs was allowed to start."""
        return all(run.refused for run in self.group.runs)

    @property
    def label(self) -> str:
        """The label of the group, followed by a count such as "(3/5)" if only some of its runs reached the target."""
        if 0 < self.reached < len(self.costs):
            return f"{self.group.label} ({self.reached}/{len(self.costs)})"
        return self.group.label

    @property
    def miss(self) -> str:
        """What became of most of the runs that missed the target, such as "diverged" or "not reached"."""
        if self.refused:
            return "refused"
        words = {"diverged": DIVERGED, "failed": "crashed"}
        outcomes = [words.get(run.status, NOT_REACHED) for run, spent in self.told if not spent]
        if outcomes:
            return max(outcomes, key=outcomes.count)
        return "no record" if self.reached else "unfinished"

    @property
    def told(self) -> list[tuple[Run, dict[str, Any]]]:
        """The pairs of a run and its costs, without refused runs and unfinished ones short of the target."""
        pairs = [pair for pair in zip(self.group.runs, self.costs, strict=True) if not pair[0].refused]
        return [(run, spent) for run, spent in pairs if spent or run.status not in ("interrupted", "running")]

    @cached_property
    def spread(self) -> dict[str, tuple[float | None, ...]]:
        """The first quartile, median and third quartile of each cost over the runs in `told`.

        A run that missed the target counts as more costly than any other. A quartile that depends on such a run is None.
        """
        found = {}
        for cost in COSTS:
            values = [spent.get(cost) if spent else MORE for run, spent in self.told]
            known = [value for value in values if value is not None] or [MORE]
            quartiles = np.quantile(known, (0.25, 0.5, 0.75)).tolist() if len(known) > 1 else known * 3
            found[cost] = tuple(None if value > MORE / 1e9 else value for value in quartiles)
        return found

    def median(self, cost: str) -> float | None:
        """Return the median of a cost in `spread`."""
        return self.spread[cost][1]


def table(runs: Source | Iterable[Source], to: Mapping[str, float] | None = None, *, sort: str = "rounds") -> list[Row]:
    """Return one row for each group of runs that differ only in their seeds, with its costs to reach the target.

    Args:
        runs: Run folders, or results of `decentral.run` or `read_runs`.
        to: The level of each metric, all to be reached in the same round. By default it is the target of the runs.
        sort: The cost by which the rows are sorted, or "study" for the order of the runs.

    Returns:
        For each graph and problem, first the rows that reached the target, by cost, and then the others, by error.

    Raises:
        ConfigError: If a metric or `sort` is unknown, or there is no run.
    """
    if sort not in SORTS:
        raise ConfigError(unknown("sort", sort, SORTS))
    runs = as_runs(runs)
    cost, target = {"bytes": "bytes_per_agent"}.get(sort, sort), chosen(runs, to)
    metric = next(iter(target))
    rows = []
    for group in groups(runs):
        best = [value for run in group.runs if (value := best_value(run, metric)) is not None]
        spendings = tuple(spent(run, target) for run in group.runs)
        rows.append(Row(group, spendings, float(np.median(best)) if best else None, metrics=tuple(target)))

    def order(row: Row) -> tuple[bool, float, float]:
        if sort == "study":
            return False, row.group.position, 0.0
        needed, best = row.median("rounds"), np.inf if row.best is None else runs[0].sign(metric) * row.best
        value = best if needed is None or cost == "best" else row.median(cost)
        return needed is None, best if value is None else value, best

    found = []
    for _, together in itertools.groupby(rows, lambda row: row.group.place):
        place = sorted(together, key=order)
        spending = paired_costs(place, "bytes_per_agent")
        cheapest = min(spending, key=lambda label: np.median([*spending[label].values()]), default="")
        for row in place:
            ratio = cost_ratio(spending[row.group.label], spending[cheapest]) if row.group.label in spending else None
            found.append(replace(row, ratio=ratio))
    return found


def without_costs(rows: Sequence[Row]) -> list[Row]:
    """The rows for figures without a target, whose labels and notes must not speak of reaching one."""
    return [replace(row, costs=tuple({} for _ in row.costs)) for row in rows]


def paired_costs(rows: Sequence[Row], cost: str) -> dict[str, dict[Any, float]]:
    """Return one cost of each run, indexed by label and then by (place, seed). A run that missed the target costs `MORE`.

    Pairs (place, seed) for which no label reached the target are omitted, and then the labels that missed it in half of the rest.
    """
    found: dict[str, dict[Any, float]] = {}
    for row in rows:
        seeds = dict(zip(row.group.runs, row.group.seeds, strict=True))
        for run, costs in row.told:
            value, seed = costs.get(cost), seeds[run]
            if value == 0:  # one agent alone sends nothing
                continue
            found.setdefault(row.group.label, {})[repr(row.group.place), seed] = (
                MORE if value is None else max(value, 1)
            )
    possible = {pair for costs in found.values() for pair, value in costs.items() if value < MORE}
    found = {
        label: {pair: value for pair, value in costs.items() if pair in possible} for label, costs in found.items()
    }
    return {label: costs for label, costs in found.items() if costs and np.median([*costs.values()]) < MORE / 4}


def cost_ratio(costs: Mapping[Any, float], others: Mapping[Any, float]) -> float:
    """Return the median of `paired_ratios`, or the ratio of the medians if there is no pair."""
    return float(
        np.median(paired_ratios(costs, others) or np.median([*costs.values()]) / np.median([*others.values()]))
    )


def paired_ratios(costs: Mapping[Any, float], others: Mapping[Any, float]) -> list[float]:
    """Return the ratios of costs with the same place and seed, where at least one of the two runs reached the target."""
    return [cost / others[pair] for pair, cost in costs.items() if pair in others and min(cost, others[pair]) < MORE]
