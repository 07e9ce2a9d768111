"""The summary of a comparison: each group's costs to reach a target, its counts of seeds, and who wins in each setting.

The terminal, LaTeX, the page and the figures all read these rows, and aggregate nothing themselves.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.report.groups import Group, groups
from decentral.report.runs import COSTS, Run, Source, as_runs, cost_named, networks_of
from decentral.report.targets import chosen, finite, least_spent, median_best, spent
from decentral.report.unrecorded import has_only_start

SORTS = (*COSTS, "bytes", "measured", "best", "study")
MORE = 1e200  # stands for the cost of a run that did not reach the target: more than that of any other
TIE = 0.05
"""The relative difference below which two costs count as equal."""
DIVERGED, NOT_REACHED, OWN_TARGET = "diverged", "not reached", "own target"


@dataclass(frozen=True)
class Row:
    """A row of the comparison: a group of runs and their costs to reach the target.

    Attributes:
        group: The runs.
        costs: For each run, its costs by name, such as "rounds" and "bytes_per_agent". It is empty if the run missed the target.
            A cost is None if the trace does not show it.
        best: The median over the runs of the best recorded value of the target's first metric, or None.
        ratio: The entry of `ratios` for the bytes per agent, or None.
        metrics: The metrics of the target.
        ratios: For each cost, the median divided by the smallest median among the rows with the same `Group.place`.
            A cost is missing if the row has no median of it, or that median is 0, or the times are of several networks.
            All are missing if a row of that place `has_unknown_costs`, since it may be the cheapest.
        least_costs: For each run, the lowest costs that it may have had, if the target was checked only in some rounds.
    """

    group: Group
    costs: tuple[dict[str, Any], ...]
    best: float | None
    ratio: float | None = None
    metrics: tuple[str, ...] = ()
    ratios: dict[str, float] = field(default_factory=dict)
    least_costs: Mapping[Run, dict[str, Any]] = field(default_factory=dict)

    def wins(self, cost: str) -> bool:
        """Return whether this row is the cheapest in its setting, or ties with the cheapest."""
        return self.ratios.get(cost, np.inf) < 1 + TIE

    @property
    def best_is_largest(self) -> bool:
        return any(metric in self.group.middle.maximize for metric in self.metrics[:1])

    @property
    def reached(self) -> int:
        """The number of runs that reached the target."""
        return sum(map(bool, self.costs))

    @property
    def has_unknown_costs(self) -> bool:
        """Whether some run reached the target in an unknown round. The row then has no medians."""
        return any(spent and spent["rounds"] is None for spent in self.costs)

    @property
    def refused(self) -> bool:
        """Whether none of the runs was allowed to start."""
        return all(run.refused for run in self.group.runs)

    @property
    def count(self) -> str:
        """A text such as "(3/5)" if only some of the runs reached the target, and otherwise ""."""
        if 0 < self.reached < len(self.costs):
            return f"({self.reached}/{len(self.costs)})"
        return ""

    @property
    def label(self) -> str:
        """The label of the group, followed by the `count`."""
        return f"{self.group.label} {self.count}".rstrip()

    @property
    def miss(self) -> str:
        """What became of most of the runs that missed the target, such as "diverged" or "not reached"."""
        if self.refused:
            return "refused"
        words = {"diverged": DIVERGED, "failed": "crashed", "target": OWN_TARGET}
        outcomes = [words.get(run.status, NOT_REACHED) for run, spent in self.told if not spent]
        if outcomes:
            return max(sorted(outcomes), key=outcomes.count)
        return "no record" if self.reached else "unfinished"

    @property
    def told(self) -> list[tuple[Run, dict[str, Any]]]:
        """The pairs of a run and its costs, without refused runs and unfinished ones short of the target.

        There are none if the row `has_unknown_costs`, because the other runs would be a biased sample.
        """
        if self.has_unknown_costs:
            return []
        pairs = zip(self.group.runs, self.costs, strict=True)
        return [(run, spent) for run, spent in pairs if spent or run.has_outcome]

    @cached_property
    def spread(self) -> dict[str, tuple[float | None, ...]]:
        """The first quartile, median and third quartile of each cost over the runs in `told`.

        A run that missed the target counts as more costly than any other. A quartile that depends on such a run is None.
        """
        return {cost: quartiles(spent.get(cost) if spent else MORE for _, spent in self.told) for cost in COSTS}

    def median(self, cost: str) -> float | None:
        """Return the median of a cost in `spread`."""
        return self.spread[cost][1]

    def uncertainty(self, cost: str) -> float:
        """Return the factor by which the `median` may be too high. It is 1 if the target was checked in every round."""
        _, least, _ = quartiles(self.least_costs.get(run, spent).get(cost, MORE) for run, spent in self.told)
        median = self.median(cost)
        if not (least and median):
            return 1.0
        return median / least

    def final_values(self, metric: str) -> list[float]:
        """Return the last value of a metric in each run that has one. It is infinitely bad after a divergence or a crash.

        A run that stopped at its own target for this metric has none: it would only show by how much the last round overshot.
        """
        values = []
        for run, _ in self.told:
            recorded = finite(run, metric)
            if run.status in ("diverged", "failed"):
                values.append(run.sign(metric) * np.inf)
            elif has_only_start(run, metric):
                continue
            elif recorded.size and not (run.status == "target" and metric in (run.run_record.target or {})):
                values.append(float(recorded[-1]))
        return values


def is_unresolved(ratio: float, uncertainty: float, other_uncertainty: float) -> bool:
    """Whether the traces show neither a tie nor an order, for a cost that is `ratio` times another.

    The other arguments are the `Row.uncertainty` of each.
    """
    is_coarse = max(uncertainty, other_uncertainty) > 1 + TIE
    is_higher = ratio / uncertainty >= 1 + TIE
    is_lower = ratio * other_uncertainty <= 1 / (1 + TIE)
    return is_coarse and not is_higher and not is_lower


def quartiles(values: Iterable[float | None]) -> tuple[float | None, ...]:
    """Return the quartiles of the values that are not None. One that depends on an infinite value is None."""
    known = [value for value in values if value is not None]
    if not known:
        return None, None, None
    found = np.quantile(np.clip(known, -MORE, MORE), (0.25, 0.5, 0.75)).tolist()
    return tuple(value if abs(value) < MORE / 1e9 else None for value in found)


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
    cost, target = cost_named(sort, networks_of(runs)), chosen(runs, to)
    metric = next(iter(target))
    rows = []
    for group in groups(runs):
        spendings = tuple(spent(run, target) for run in group.runs)
        least = {run: least_spent(run, target) for run in group.runs}
        rows.append(Row(group, spendings, median_best(group.runs, metric), metrics=tuple(target), least_costs=least))

    def order(row: Row) -> tuple[bool, float, float]:
        if sort == "study":
            return False, row.group.position, 0.0
        needed, best = row.median("rounds"), np.inf if row.best is None else runs[0].sign(metric) * row.best
        value = best if needed is None or cost == "best" else row.median(cost)
        return needed is None, best if value is None else value, best

    places = [sorted(place, key=order) for _, place in itertools.groupby(rows, lambda row: row.group.place)]
    if cost == "modelled" and all(networks_of(runs)):
        places.sort(key=lambda place: order(place[0]))
    return with_ratios([row for place in places for row in place])


def with_ratios(rows: Sequence[Row]) -> list[Row]:
    """Return the rows with their `ratios` among each other. A row that spent nothing, such as one agent alone, cannot win."""
    least: dict[tuple[str, str], float] = {}
    for row, cost in itertools.product(rows, COSTS):
        if median := row.median(cost):
            least[row.group.where, cost] = min(median, least.get((row.group.where, cost), median))
    found, networks = [], networks_of(run for row in rows for run in row.group.runs)
    ranked = [cost for cost in COSTS if cost != "modelled" or len(networks) == 1]
    undecided = {row.group.where for row in rows if row.has_unknown_costs}
    for row in rows:
        ratios = {cost: median / least[row.group.where, cost] for cost in ranked if (median := row.median(cost))}
        if row.group.where in undecided:
            ratios = {}
        found.append(replace(row, ratios=ratios, ratio=ratios.get("bytes_per_agent")))
    return found


def marked_best(rows: Sequence[Row], row: Row, cost: str) -> bool:
    """Return whether a table shows this cost of a row in bold: the row wins, and is not alone in its setting."""
    return row.wins(cost) and any(other is not row and other.group.place == row.group.place for other in rows)


def without_costs(rows: Sequence[Row]) -> list[Row]:
    """The rows for figures without a target, whose labels and notes must not speak of reaching one."""
    return [replace(row, costs=tuple({} for _ in row.costs), ratios={}) for row in rows]
