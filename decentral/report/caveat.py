"""The one note that says where a verdict rests on automatic values, with the command that tunes them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from decentral.experiment.choice import Source
from decentral.report import retuning
from decentral.report.budget import Budget
from decentral.report.columns import Column
from decentral.report.groups import listed, quoted
from decentral.report.note import Note
from decentral.report.order import Certainty, Order, of_graphs, of_methods, orders_at, orders_to
from decentral.report.rows import Row
from decentral.report.tuned import automatic_values
from decentral.report.verdict import NOUNS, in_the_verdict, is_ranked

WAYS = {Source.SEARCH: "a search", Source.FORMULA: "a formula", Source.RESTART: "a restart"}


def caveat_to(rows: Sequence[Row], to: Mapping[str, float]) -> list[Note]:
    """Return the caveat of a comparison at a target, if it needs one."""
    ranked = in_the_verdict(rows)
    nouns = [noun for noun, cost in NOUNS.items() if is_ranked(cost, rows)]
    of_graph_verdict = ["rounds", "bytes"]
    if "modelled seconds" in nouns:
        of_graph_verdict = ["modelled seconds"]
    # Without two methods in a setting, the verdict on the graphs comes first.
    contests = [(of_methods, noun) for noun in nouns] + [(of_graphs, noun) for noun in of_graph_verdict]
    if len({row.group.method for row in rows}) == 1:
        contests.sort(key=lambda pair: pair[0] is of_methods)
    orders = [(noun, order) for contest, noun in contests for order in orders_to(ranked, to, NOUNS[noun], contest)]
    noun, finding = _finding(rows, orders)
    if not finding:
        return []
    return [Note("", finding, command=retuning.command_to(rows, to, NOUNS[noun]))]


def caveat_at(rows: Sequence[Row], column: Column, budget: Budget) -> list[Note]:
    """Return the caveat of a comparison by a column at a budget, if it needs one."""
    orders = [*orders_at(rows, column, budget, of_methods), *orders_at(rows, column, budget, of_graphs)]
    _, finding = _finding(rows, [(column.metric, order) for order in orders], " in the value or in the budget")
    if not finding:
        return []
    return [Note("", finding, command=retuning.command_at(rows, column.metric, budget))]


def _finding(rows: Sequence[Row], orders: Sequence[tuple[str, Order]], factor_of: str = "") -> tuple[str, str]:
    """Return the quantity of the first order that needs a caveat, and the sentence. Both are "" if none does."""
    for quantity, order in orders:
        if order.certainty is Certainty.UNTUNED:
            example = f"as in the {quantity} of {_pair(order)}"
            return quantity, f"{_choice(rows)}, and a factor below two{factor_of} may come from that choice, {example}"
    for quantity, order in orders:
        is_stated = order.certainty is not Certainty.UNKNOWN
        if is_stated and (_source(order.winner), _source(order.loser)) == (Source.SEARCH, Source.FORMULA):
            return quantity, f"{_choice(rows)}, which may favor {order.winner.group.located}"
    return "", ""


def _pair(order: Order) -> str:
    winner, loser = order.winner.group, order.loser.group
    if winner.where == loser.where:
        return f"{quoted(winner.label)} and {loser.located}"
    return f"{winner.located} and {loser.located}"


def _choice(rows: Sequence[Row]) -> str:
    """Return a clause such as "The step sizes were chosen automatically (by a search)"."""
    keys = list(dict.fromkeys(key for row in rows for key in automatic_values(row.group.middle)))
    what = "The step sizes"
    if "step_size" not in keys:
        what = f"The values of {listed(keys)}"
    clause = f"{what} were chosen automatically"
    sources = [_source(row) for row in rows]
    ways = []
    for source, way in WAYS.items():
        if set(sources) == {source}:
            ways.append(f"by {way}")
        elif source in sources:
            ways.append(f"by {way} for {_names(rows, source)}")
    if ways:
        clause += f" ({'; '.join(ways)})"
    return clause


def _names(rows: Sequence[Row], source: str) -> str:
    """List the rows with this source: by their label if all its rows have it, and otherwise with their setting."""
    with_others = {row.group.label for row in rows if _source(row) != source}
    names = []
    for row in rows:
        if _source(row) != source:
            continue
        if row.group.label in with_others:
            names.append(row.group.located)
        else:
            names.append(row.group.label)
    return listed(names)


def _source(row: Row) -> str:
    """Return the source of a row's automatic step size, or else of its first automatic value, or ""."""
    values = automatic_values(row.group.middle)
    return values.get("step_size", next(iter(values.values()), ""))
