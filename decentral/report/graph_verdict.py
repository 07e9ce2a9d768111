"""The verdict of a study that varies the graph: the best and the worst graph, and how much each method depends on it."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from statistics import fmean

from decentral.logs import number
from decentral.report.choice import shown_rows
from decentral.report.comparison import Comparison
from decentral.report.cost_plots import by_method_and_graph
from decentral.report.groups import listed, quoted
from decentral.report.rows import TIE, Row
from decentral.report.runs import networks_of
from decentral.report.verdict import NOUNS, has_ended, stopped_early

MOST_METHODS = 12


@dataclass(frozen=True)
class Series:
    """One method's `values` by graph, the best first, and the graphs on which it has diverged or `missed` the target."""

    label: str
    values: dict[str, float]
    missed: list[str]

    @property
    def varies(self) -> bool:
        return len(set(self.values.values())) + bool(self.missed) > 1


def graph_verdict(comparison: Comparison) -> list[str]:
    """Return a paragraph on the graphs and one on the methods, or [] unless some method's result depends on the graph."""
    if comparison.budget:
        quantities = {f"{comparison.metrics[0]} {comparison.aim}": comparison.columns[0].key}
    elif all(networks_of(comparison.runs)):
        quantities = {"modelled seconds": NOUNS["modelled seconds"]}
    else:
        quantities = {noun: NOUNS[noun] for noun in ("rounds", "bytes")}
    measured = {noun: _series(comparison, key) for noun, key in quantities.items()}
    tie = 1e-9 if comparison.budget else math.log1p(TIE)
    rankings = [_ranking(noun, series, tie) for noun, series in measured.items() if any(one.varies for one in series)]
    if not rankings:
        return []
    if all(len(row.group.runs) == 1 for row in comparison.rows):
        rankings.append("This rests on one seed.")
    if any(run.run_record.did_not_learn for run in comparison.runs):
        rankings.append("This includes runs that did not learn.")
    noun, series = next(iter(measured.items()))
    failure = "diverged" if comparison.budget else "missed the target"
    ranges = [_range(one, failure) for one in series[:MOST_METHODS]]
    if series[MOST_METHODS:]:
        ranges.append(f"the table has {len(series) - MOST_METHODS} more")
    return [" ".join(rankings), f"Dependence on the graph, in {noun}: {'; '.join(ranges)}."]


def _series(comparison: Comparison, key: str) -> list[Series]:
    """Return a column of the table for each method that has a result on several graphs."""
    column = next(column for column in comparison.columns if column.key == key)
    value_of = {row.group.position: cell.value for row, cell in zip(comparison.rows, column.cells, strict=True)}
    sign = comparison.runs[0].sign(column.metric) if column.metric else 1
    found = []
    ranked = comparison.rows if comparison.budget else shown_rows(comparison)
    for label, rows in by_method_and_graph(ranked).items():
        values = {graph: value for graph, row in rows.items() if (value := value_of[row.group.position]) is not None}
        missed = [graph for graph, row in rows.items() if graph not in values and _has_missed(row, comparison)]
        if len(values) + len(missed) > 1:
            found.append(Series(label, dict(sorted(values.items(), key=lambda item: sign * item[1])), missed))
    return found


def _has_missed(row: Row, comparison: Comparison) -> bool:
    """Whether a row lacks a value because of the method. A crash or an unfinished run says nothing about the graph."""
    if comparison.budget:
        return any(run.status == "diverged" for run in row.group.runs)
    return has_ended(row, comparison.to) and not stopped_early(row)


def _ranking(noun: str, series: list[Series], tie: float) -> str:
    """Rank the graphs by the share of the methods that miss, and then by the mean distance from each method's best."""
    is_positive = all(value > 0 for one in series for value in one.values.values())
    distances: dict[str, list[float]] = defaultdict(list)
    misses: dict[str, list[bool]] = defaultdict(list)
    for one in series:
        if not one.varies:
            continue
        best = next(iter(one.values.values()))
        for graph, value in one.values.items():
            distances[graph].append(abs(math.log(value / best) if is_positive else value - best))
        for graph in (*one.values, *one.missed):
            misses[graph].append(graph in one.missed)
    scores = {graph: (fmean(misses[graph]), fmean(distances[graph] or [0])) for graph in misses}
    fewest, nearest = min(scores.values())
    most, farthest = max(scores.values())
    first = [graph for graph, score in scores.items() if score <= (fewest, nearest + tie)]
    last = [graph for graph, score in scores.items() if score >= (most, farthest - tie) and graph not in first]
    if not last:
        return f"By {noun}, the graphs tie on average."
    subject = "graphs are" if first[1:] else "graph is"
    return f"By {noun}, the best {subject} {listed(first)}, and the worst {listed(last)}."


def _range(series: Series, failure: str) -> str:
    label = quoted(series.label)
    if not series.values:
        return f"{label} {failure} on every graph"
    graphs, values = list(series.values), list(series.values.values())
    if not series.varies:
        return f"{label} has {number(values[0])} on every graph"
    text = f"{label} has {number(values[0])} on {quoted(graphs[0])}"
    if len(values) > 1:
        text += f" and {number(values[-1])} on {quoted(graphs[-1])}"
        if min(values) > 0:
            text += f" (a factor of {max(values) / min(values):,.2f})"
    if series.missed:
        text += f", and {failure} on {listed(series.missed)}"
    return text
