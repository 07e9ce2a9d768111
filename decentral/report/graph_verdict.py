"""The verdict of a study that varies the graph: the best and the worst graph, and how much each method depends on it."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from dataclasses import dataclass
from statistics import fmean, geometric_mean

from decentral.logs import number
from decentral.report.choice import shown_rows
from decentral.report.comparison import Comparison
from decentral.report.cost_plots import by_method_and_graph
from decentral.report.groups import listed, quoted
from decentral.report.order import is_unknown, tuned_for_other_target
from decentral.report.rows import TIE, Row
from decentral.report.runs import networks_of
from decentral.report.verdict import NOUNS, TOO_RARELY, has_ended, stopped_early

MOST_METHODS = 12


@dataclass(frozen=True)
class Series:
    """One method's `values` by graph, the best first, and the graphs on which it has diverged or `missed` the target.

    `uncertainties` has the `Row.uncertainty` of each value.
    """

    label: str
    values: dict[str, float]
    missed: list[str]
    uncertainties: dict[str, float]

    @property
    def is_coarse(self) -> bool:
        return max(self.uncertainties.values(), default=1) > 1 + TIE

    @property
    def varies(self) -> bool:
        """Whether the result may depend on the graph."""
        return self.is_coarse or len(set(self.values.values())) + bool(self.missed) > 1


def graph_verdict(comparison: Comparison) -> list[str]:
    """Return a paragraph on the graphs and one on the methods, or [] unless some method's result may depend on the graph."""
    if tuned_for_other_target(comparison.rows, comparison.to):
        return []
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
            uncertainties = dict.fromkeys(values, 1.0)
            if not comparison.budget:
                uncertainties = {graph: rows[graph].uncertainty(key) for graph in values}
            ordered = dict(sorted(values.items(), key=lambda item: sign * item[1]))
            found.append(Series(label, ordered, missed, uncertainties))
    return found


def _has_missed(row: Row, comparison: Comparison) -> bool:
    """Whether a row lacks a value because of the method. A crash or an unfinished run says nothing about the graph."""
    if comparison.budget:
        return any(run.status == "diverged" for run in row.group.runs)
    return has_ended(row, comparison.to) and not stopped_early(row) and not row.has_unknown_costs


def _ranking(noun: str, series: list[Series], tie: float) -> str:
    """Rank the graphs by the share of the methods that miss, and then by the mean distance from each method's best."""
    is_positive = all(value > 0 for one in series for value in one.values.values())
    distances: dict[str, list[float]] = defaultdict(list)
    factors: dict[str, list[float]] = defaultdict(list)
    misses: dict[str, list[bool]] = defaultdict(list)
    for one in series:
        if not one.varies:
            continue
        best = next(iter(one.values.values()))
        for graph, value in one.values.items():
            distances[graph].append(abs(math.log(value / best) if is_positive else value - best))
            factors[graph].append(one.uncertainties[graph])
        for graph in (*one.values, *one.missed):
            misses[graph].append(graph in one.missed)
    scores = {graph: (fmean(misses[graph]), fmean(distances[graph] or [0])) for graph in misses}
    fewest, nearest = min(scores.values())
    most, farthest = max(scores.values())
    first = [graph for graph, score in scores.items() if score <= (fewest, nearest + tie)]
    last = [graph for graph, score in scores.items() if score >= (most, farthest - tie) and graph not in first]
    uncertainties = {graph: geometric_mean(own) for graph, own in factors.items()}
    maybe_first = _contenders(first, scores, uncertainties)
    maybe_last = _contenders(last, scores, uncertainties)
    if len(scores) in (len(maybe_first), len(maybe_last)):
        return f"By {noun}, the graphs cannot be ranked, {TOO_RARELY}."
    if not last:
        return f"By {noun}, the graphs tie on average."
    winners = f"graph is {listed(first)}"
    if maybe_first:
        winners = f"graph is one of {listed(maybe_first)}"
    elif first[1:]:
        winners = f"graphs are {listed(first)}"
    losers = listed(last)
    if maybe_last:
        losers = f"one of {listed(maybe_last)}"
    return f"By {noun}, the best {winners}, and the worst {losers}."


def _contenders(tied: list[str], scores: dict[str, tuple[float, float]], uncertainties: dict[str, float]) -> list[str]:
    """Return the graphs that may have the rank of the `tied` ones if the traces leave that open, and otherwise []."""
    unresolved = set()
    for graph, other in itertools.permutations(uncertainties, 2):
        misses, distance = scores[graph]
        other_misses, other_distance = scores[other]
        if other in tied and misses == other_misses:
            ratio = math.exp(min(distance - other_distance, 100))  # A metric at a budget may overflow.
            if is_unknown(ratio, uncertainties[graph], uncertainties[other]):
                unresolved |= {graph, *tied}
    return [graph for graph in scores if graph in unresolved]


def _coarse_range(series: Series) -> str:
    """Return the bounds on the best and the worst graph of a series that `is_coarse`."""
    values, uncertainties = series.values, series.uncertainties
    least = {graph: value / uncertainties[graph] for graph, value in values.items()}
    best = next(iter(values))
    worst = max(least, key=least.__getitem__)

    def bounds(graph: str) -> str:
        ends = dict.fromkeys([number(least[graph]), number(values[graph])])
        return f"{' to '.join(ends)} on {quoted(graph)}"

    if len(values) == 1:
        return bounds(best)
    if least[worst] < (1 + TIE) * values[best]:
        return f"{number(min(least.values()))} to {number(max(values.values()))}, with no known order of the graphs"
    text = f"{bounds(best)} and {bounds(worst)}"
    if values[best]:
        text += f" (a factor of at least {least[worst] / values[best]:,.2f})"
    return text


def _range(series: Series, failure: str) -> str:
    label = quoted(series.label)
    if not series.values:
        return f"{label} {failure} on every graph"
    graphs, values = list(series.values), list(series.values.values())
    if not series.varies:
        return f"{label} has {number(values[0])} on every graph"
    text = f"{label} has {number(values[0])} on {quoted(graphs[0])}"
    if series.is_coarse:
        text = f"{label} has {_coarse_range(series)}"
    elif len(values) > 1:
        text += f" and {number(values[-1])} on {quoted(graphs[-1])}"
        if min(values) > 0:
            text += f" (a factor of {max(values) / min(values):,.2f})"
    if series.missed:
        text += f", and {failure} on {listed(series.missed)}"
    return text
