"""The summary of a comparison: each group's costs to reach a target, its counts of seeds, and who wins in each setting.

The terminal, LaTeX, the page and the figures all read these rows, and aggregate nothing themselves.
"""

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.report.reading.groups import Group, groups
from decentral.report.reading.modelled_time import DEFAULT_T_C, DEFAULT_T_G
from decentral.report.reading.runs import COSTS, Run, Source, as_runs, cost_named, networks_of
from decentral.report.reading.targets import chosen, least_spent, median_best, spent
from decentral.report.tables.coordinates import differing_keys
from decentral.report.tables.order import Bounds, standing

SORTS = (*COSTS, "bytes", "measured", "best", "study")
MORE = 1e200  # stands for the cost of a run that did not reach the target: more than that of any other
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
            All are missing if a row of that place `has_unknown_costs`, since it may be the cheapest, or if the
            target has different coordinates in the rows of that place.
        least_costs: For each run, the lowest costs that it may need. They are below `costs` if the target was checked
            only in some rounds. For a run that missed the target, they are what it had spent.
        won: The costs in which the row is the cheapest of its place, or ties with the cheapest; see `Standing.best`.
        traffic: The cost by which tables, figures and verdicts count traffic: "bytes_per_agent", "ideal_bits" or "bits".
    """

    group: Group
    costs: tuple[dict[str, Any], ...]
    best: float | None
    ratio: float | None = None
    metrics: tuple[str, ...] = ()
    ratios: dict[str, float] = field(default_factory=dict)
    least_costs: Mapping[Run, dict[str, Any]] = field(default_factory=dict)
    won: frozenset[str] = frozenset()
    traffic: str = "bytes_per_agent"

    def wins(self, cost: str) -> bool:
        """Return whether this row is sure to be the cheapest in its setting, or to tie with the cheapest."""
        return cost in self.won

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

    @property
    def _started(self) -> list[tuple[Run, dict[str, Any]]]:
        return [(run, spent) for run, spent in zip(self.group.runs, self.costs, strict=True) if not run.refused]

    @cached_property
    def spread(self) -> dict[str, tuple[float | None, ...]]:
        """The first quartile, median and third quartile of each cost. All are None if the row `has_unknown_costs`.

        A run that has not reached the target counts as more costly than any other. A quartile that depends on one is None.
        """
        if self.has_unknown_costs:
            return dict.fromkeys(COSTS, (None, None, None))
        return {cost: quartiles(spent.get(cost) if spent else MORE for _, spent in self._started) for cost in COSTS}

    def median(self, cost: str) -> float | None:
        """Return the median of a cost in `spread`."""
        return self.spread[cost][1]

    def lower_bound(self, cost: str) -> float:
        """Return the least that the median of a cost can be once all runs have reached the target.

        It is 0 if nothing is known, and infinite if at least half of the runs diverged.
        """
        lowest = []
        for run, costs in self._started:
            if run.status == "diverged" and not costs:
                lowest.append(math.inf)
            else:
                lowest.append(self.least_costs.get(run, costs).get(cost) or 0.0)
        return float(np.median(lowest or [0.0]))

    def bounds(self, cost: str) -> Bounds | None:
        """Return what the runs show about the median of a cost.

        Return None for a row that does not compete: it was refused, or it spends nothing, as one agent sends no bytes.
        """
        low, high = self.lower_bound(cost), self.median(cost)
        if self.refused or high == 0:
            return None
        if high is not None:
            return Bounds(low, high)
        if low == 0 and self.lower_bound("rounds") > 0:
            return None
        return Bounds(low, math.inf)


def is_timed(runs: Iterable[Run]) -> bool:
    """Whether the user has described time, by a network or by t_g and t_c, and in one unit for all runs."""
    runs = [run for run in runs if run.rows]
    networks = networks_of(runs)
    if any(networks):
        return len(networks) == 1
    return bool(runs) and all(map(_has_own_times, runs))


def _has_own_times(run: Run) -> bool:
    cost = run.run_record.cost
    is_default = cost.t_g in (None, DEFAULT_T_G) and cost.t_c in (None, DEFAULT_T_C) and not cost.t_server
    return cost.per_agent or not is_default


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
    if cost == "modelled" and is_timed(runs):
        places.sort(key=lambda place: order(place[0]))
    return with_ratios([row for place in places for row in place])


def with_ratios(rows: Sequence[Row]) -> list[Row]:
    """Return the rows with their `ratios` among each other, and the costs that each has `won`."""
    costs = list(COSTS)
    if len(networks_of(run for row in rows for run in row.group.runs)) > 1:
        costs.remove("modelled")
    places: dict[str, list[Row]] = {}
    for row in rows:
        places.setdefault(row.group.where, []).append(row)
    ranked = {row.group: row for place in places.values() for row in _ranked(place, costs)}
    return [ranked[row.group] for row in rows]


def _ranked(place: Sequence[Row], costs: Sequence[str]) -> list[Row]:
    if differing_keys([row.group for row in place], place[0].metrics):
        return [replace(row, ratios={}, ratio=None, won=frozenset()) for row in place]
    least, winners = {}, {}
    for cost in costs:
        results = {row.group.label: bounds for row in place if (bounds := row.bounds(cost))}
        least[cost] = min((bounds.high for bounds in results.values()), default=math.inf)
        winners[cost] = standing(results).best
    found = []
    has_unknown_costs = any(row.has_unknown_costs for row in place)
    for row in place:
        ratios = {cost: median / least[cost] for cost in costs if (median := row.median(cost))}
        if has_unknown_costs:
            ratios = {}
        won = frozenset(cost for cost in costs if row.group.label in winners[cost])
        found.append(replace(row, ratios=ratios, ratio=ratios.get("bytes_per_agent"), won=won))
    return found


def marked_best(rows: Sequence[Row], row: Row, cost: str) -> bool:
    """Return whether a table shows this cost of a row in bold: the row wins, and is not alone in its setting."""
    return row.wins(cost) and any(other is not row and other.group.place == row.group.place for other in rows)


def without_costs(rows: Sequence[Row]) -> list[Row]:
    """The rows for figures without a target, whose labels and notes must not speak of reaching one."""
    return [replace(row, costs=tuple({} for _ in row.costs), ratios={}, won=frozenset()) for row in rows]
