"""A comparison of runs: its rows, columns and notes. The terminal, LaTeX, the page, JSON, CSV and the frame only format it."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from decentral.errors import ConfigError, unknown
from decentral.report.note import Kind, Note
from decentral.report.reading.budget import END, Budget
from decentral.report.reading.modelled_time import Network, on_network, timed
from decentral.report.reading.runs import Run, Source, as_runs, cost_named, maximized, networks_of, traffic_named
from decentral.report.reading.targets import chosen, shared_target, target_text, why_not, with_accuracy, with_curve
from decentral.report.tables import at_budget, coordinates
from decentral.report.tables.columns import Column, Priority, columns_to
from decentral.report.tables.differences import Differences, automatic_step_sizes, differences
from decentral.report.tables.notes import notes_on
from decentral.report.tables.rows import Row, table
from decentral.report.tables.verdict import summary

__all__ = ["Budget", "Column", "Comparison", "Kind", "Note", "compared"]


@dataclass(frozen=True)
class Comparison:
    """Runs compared by their costs to reach a target, or by their metrics at a budget.

    Attributes:
        rows: One for each group of runs that differ only in their seeds.
        columns: All that a view may show.
        notes: All that a view says besides the numbers.
        runs: The runs, in the order in which they were given.
        to: The target, or {} at a budget.
        budget: The budget, or None for a target.
    """

    rows: Sequence[Row]
    columns: Sequence[Column]
    notes: Sequence[Note]
    runs: Sequence[Run]
    to: Mapping[str, float]
    budget: Budget | None = None

    @property
    def metrics(self) -> tuple[str, ...]:
        """The metrics of the target, or those that are compared at the budget. The main one comes first."""
        return self.rows[0].metrics

    @property
    def traffic(self) -> str:
        """The cost that counts traffic."""
        return self.rows[0].traffic

    @property
    def curve_metric(self) -> str:
        """The metric that the curves show by default."""
        return with_curve(self.runs, self.metrics[0])

    @property
    def aim(self) -> str:
        """A text such as "to reach gap ≤ 1e-08" or "after 500 rounds"."""
        if self.budget:
            return self.budget.in_words
        return f"to reach {target_text(self.to, maximized(self.runs))}"

    @property
    def differences(self) -> Differences:
        """The settings in which the rows differ."""
        return differences([row.group for row in self.rows])

    @property
    def settings(self) -> dict[str, Differences]:
        """The `differences` under their title, and without one which step sizes the trials have varied, if they have lines."""
        tables = {"settings that differ": self.differences, "": automatic_step_sizes([row.group for row in self.rows])}
        return {title: table for title, table in tables.items() if table.lines}

    def verdict(self, first: str = "") -> str:
        """Return who wins. For a target, the sentences begin with the cost `first`."""
        if self.budget:
            return at_budget.verdict_at(self.rows, self.columns[0], self.budget)
        return summary(self.rows, self.to, first)

    def best_first(self) -> list[int]:
        """Return the indices of the rows, setting by setting, in the order of the quantity that the verdict begins with."""
        if self.budget:
            column, sign = self.columns[0], self.runs[0].sign(self.metrics[0])
        else:
            by_key = {column.key: column for column in self.columns}
            column, sign = by_key.get("time_ratio", by_key["ratio"]), 1
        places = [row.group.where for row in self.rows]

        def rank(index: int) -> tuple[int, float]:
            place, value = places.index(places[index]), column.cells[index].value
            if value is None:
                return place, math.inf
            return place, sign * value

        return sorted(range(len(self.rows)), key=rank)

    def notes_of(self, *kinds: Kind) -> list[Note]:
        return [note for note in self.notes if note.kind in kinds]

    def columns_named(self, names: Sequence[str]) -> list[Column]:
        """Return the columns of these names, as `cost_named` reads them. Raise ConfigError for an unknown name."""
        by_name = {column.key: column for column in self.columns}
        aliases = {name: by_name[cost_named(name, networks_of(self.runs))] for name in ("bytes", "measured", "seconds")}
        by_name = aliases | by_name | {"seconds": aliases["seconds"]}  # A user's metric keeps the other two names.
        for name in names:
            if name not in by_name:
                raise ConfigError(unknown("column", name, by_name))
        return list({by_name[name].key: by_name[name] for name in names}.values())

    def shortfall(self, run: Run, has_arrived: bool) -> str:
        """Say why a run missed the target or has no value at the budget, or return ""."""
        if self.budget and run.rows:
            return at_budget.why_short(run, self.budget, _main_metrics(self.columns))
        if has_arrived:
            return ""
        return why_not(run, self.to or dict.fromkeys(self.metrics, 0.0))


def priced(runs: Source | Iterable[Source], network: str | None, t_g: float | None, **more: float | None) -> list[Run]:
    """Return the runs with their modelled times on a network such as "1gbit,0.1ms". `more` are arguments of `timed`."""
    links = None if network is None else Network.parse(network)
    if links is not None and t_g is None:
        return on_network(list(as_runs(runs)), links, **more)
    return [timed(run, t_g, network=links, **more) if run.rows else run for run in as_runs(runs)]


def compared(
    runs: Source | Iterable[Source],
    to: Mapping[str, float] | None = None,
    at: str | None = None,
    metrics: Sequence[str] = (),
    sort: str | None = "study",
    traffic: str | None = None,
) -> Comparison:
    """Compare runs at the target `to` or at the budget `at`. By default that is the runs' own target, or else their end.

    Args:
        runs: Run folders, or results of `decentral.run` or `read_runs`.
        to: The level of each metric.
        at: "end", or a text such as "rounds=500".
        metrics: The metrics to compare at the budget. By default they are all that were recorded.
        sort: "study" for the order of the runs, a column, or None to have the best rows first.
        traffic: "bytes", "ideal_bits" or "bits". By default traffic is counted in bytes, unless `at` or `sort` names bits.

    Raises:
        ConfigError: If there is no run, an argument is not valid, or both a target and a budget are asked for.
    """
    if isinstance(metrics, str):
        metrics = [metrics]
    runs = as_runs(runs)
    if not runs:
        raise ConfigError("no run to compare; give run folders, e.g. decentral compare results/*")
    if to and (at is not None or metrics):
        raise ConfigError("give either a target (--to), or a budget and its metrics (--at, --metrics)")
    if "test_accuracy" in (to or metrics):
        runs = with_accuracy(runs)
    if to or (at is None and not metrics and shared_target(runs)):
        target = chosen(runs, to)
        usual = "modelled" if all(networks_of(runs)) else "rounds"
        rows = table(runs, target, sort=sort or usual)
        return of_rows(_counting(rows, traffic_named(traffic, [sort])), target, runs)
    budget = Budget.parse(END if at is None else at, networks_of(runs))
    rows = at_budget.rows_at(runs, budget, at_budget.metrics_of(runs, metrics), sort)
    rows = _counting(rows, traffic_named(traffic, [budget.cost, sort]))
    columns = at_budget.columns_at(rows, budget, are_named=bool(metrics))
    notes = [*at_budget.notes_at(rows, budget, _main_metrics(columns)), *notes_on(rows, {})]
    notes += coordinates.notes([row.group for row in rows], _main_metrics(columns))
    return Comparison(rows, columns, notes, runs, {}, budget)


def _counting(rows: Sequence[Row], traffic: str) -> list[Row]:
    return [replace(row, traffic=traffic) for row in rows]


def of_rows(rows: Sequence[Row], to: Mapping[str, float], runs: Sequence[Run] = ()) -> Comparison:
    """Return the comparison of some rows of `table`. By default its runs are in the order of the rows."""
    runs = runs or [run for row in rows for run in row.group.runs]
    return Comparison(rows, columns_to(rows, to, networks_of(runs)), notes_on(rows, to), runs, to)


def _main_metrics(columns: Sequence[Column]) -> list[str]:
    return [column.metric for column in columns if column.metric and column.priority <= Priority.PHONE]
