"""The verdict of a study that varies the graph: the graph that is the best for the most methods."""

from collections.abc import Sequence

from decentral.report.drawing.cost_plots import by_method_and_graph
from decentral.report.reading.groups import in_words, listed
from decentral.report.tables.columns import Column
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.coordinates import differing_keys
from decentral.report.tables.order import TIE, Standing, standing
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import NOUNS, Lead, lead_in, ranked_costs


def graph_verdict(comparison: Comparison) -> list[str]:
    """Return a paragraph on the graphs, or [] if there are none to compare.

    It ranks them by the first two costs of the verdict on the methods, or by the main metric at a budget.
    The worst graph is named for the first cost, if it is the worst for all methods.
    """
    if comparison.budget:
        quantities = {f"{comparison.metrics[0]} {comparison.aim}": comparison.columns[0]}
    else:
        by_key = {column.key: column for column in comparison.columns}
        quantities = {NOUNS[cost]: by_key[cost] for cost in ranked_costs(comparison.rows)[:2]}
    sentences: list[str] = []
    for noun, column in quantities.items():
        standings = _standings(comparison, column)
        if not standings:
            continue
        worst: list[str] = []
        if not sentences:
            worst = [graph for graph in standings[0].worst if all(graph in one.worst for one in standings)]
        sentences.append(_sentence(noun, lead_in(standings), sorted(worst), _contests_in_words(comparison)))
    if not sentences:
        return []
    return [" ".join(sentences)]


def _standings(comparison: Comparison, column: Column) -> list[Standing]:
    """Order the graphs for each method that communicates. Return [] if no method has a value in the column."""
    results = {row.group: cell.bounds for row, cell in zip(comparison.rows, column.cells, strict=True)}
    contests = []
    for rows in by_method_and_graph(comparison.rows).values():
        communicating = {graph: row for graph, row in rows.items() if not row.group.middle.is_isolated}
        contest = {_name(graph, row): bounds for graph, row in communicating.items() if (bounds := results[row.group])}
        if len(contest) > 1 and not differing_keys([row.group for row in rows.values()], comparison.metrics):
            contests.append(contest)
    if not any(bounds.has_value for contest in contests for bounds in contest.values()):
        return []
    tie = TIE
    if comparison.budget:
        tie = 0
    return [standing(contest, tie) for contest in contests]


def _contests_in_words(comparison: Comparison) -> str:
    """Say what the graphs are ordered for. A method has one order in each setting."""
    methods = [next(iter(rows.values())).group.method for rows in by_method_and_graph(comparison.rows).values()]
    if len(set(methods)) == len(methods):
        return "methods"
    if len(set(methods)) == 1:
        return "settings"
    return "pairs of method and setting"


def _name(on_axis: str, row: Row) -> str:
    """An axis names its key once, but in a sentence a value such as 0.5 needs it."""
    settings = row.group.place | row.group.own
    keys = [key for key in settings if key.startswith("graph.") and key != "graph.agents"]
    if len(keys) == 1 and settings[keys[0]] is not None and "=" not in on_axis:
        return in_words(keys[0], settings[keys[0]])
    return on_axis


def _sentence(noun: str, lead: Lead, worst: Sequence[str], contests: str) -> str:
    clauses = []
    share = lead.share(lead.wins, "for", contests)
    if not lead.is_decided:
        clauses.append(f"the runs do not decide between the graphs {listed(lead.names)}")
    elif len(lead.names) == 1:
        clauses.append(f"the best graph is {listed(lead.names)}{share}")
    elif lead.names:
        clauses.append(f"the best graphs are {listed(lead.names)}, each{share}")
    if lead.ties:
        clauses.append(f"{listed(lead.tied)} tie as best{lead.share(lead.ties, 'for', contests)}")
    if worst:
        clauses.append(f"the worst is {listed(worst)}")
    return f"By {noun}, {', and '.join(clauses)}."
