"""Decide whether the runs establish an order. Verdicts, their caveat, tables and heat maps all ask here.

Two things leave an order open. The traces may be too coarse to show it, or the loser's step sizes may be automatic.
Those aim to be within a factor of two of the best, so tuning may reverse a smaller difference.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TypeVar

import numpy as np

from decentral.report.budget import Budget
from decentral.report.columns import Column
from decentral.report.rows import TIE, Row, is_unresolved
from decentral.report.runs import Run
from decentral.report.targets import costs_in, first_row
from decentral.report.tuned import automatic_values

T = TypeVar("T")
AUTO_FACTOR = 2.0
"""How many times more a run may spend with automatic values than with the best ones."""


class Certainty(IntEnum):
    """How well the runs show an order or a tie, from the least certain to the most."""

    UNKNOWN = 0
    """The runs do not show it, and no verdict states it."""
    UNTUNED = 1
    """It holds for these runs, but may come from their automatic values."""
    ESTABLISHED = 2


@dataclass(frozen=True)
class Order:
    """Two rows, of which the `winner` is the better one or ties with the other."""

    winner: Row
    loser: Row
    certainty: Certainty


Contest = Callable[[Sequence[Row]], list[tuple[Row, Row]]]
"""Takes rows with the best first, and returns the pairs of a winner and a loser that a verdict speaks of."""


def certainty_of(
    ratio: float, uncertainty: float = 1.0, winner_uncertainty: float = 1.0, is_automatic: bool = False
) -> Certainty:
    """Judge the order of two costs, of which the loser's is `ratio` times the winner's.

    Args:
        uncertainty: The loser's `Row.uncertainty`.
        winner_uncertainty: That of the winner.
        is_automatic: Whether automatic values may have cost a row its lead.
    """
    if is_unresolved(ratio, uncertainty, winner_uncertainty):
        return Certainty.UNKNOWN
    if is_automatic and ratio / uncertainty < AUTO_FACTOR:
        return Certainty.UNTUNED
    return Certainty.ESTABLISHED


def is_unknown(ratio: float, uncertainty: float, other_uncertainty: float) -> bool:
    """Whether a verdict must not rank two costs, of which one is `ratio` times the other."""
    return certainty_of(ratio, uncertainty, other_uncertainty) is Certainty.UNKNOWN


def tuned_for_other_target(rows: Sequence[Row], to: Mapping[str, float]) -> Mapping[str, float]:
    """Return the target for which some rows were tuned, if that is not `to`. They cannot be ranked then."""
    targets = [run.run_record.target for row in rows if row.group.is_tuned for run in row.group.runs]
    return next((target for target in targets if to and target and target != to), {})


def of_methods(ranked: Sequence[Row]) -> list[tuple[Row, Row]]:
    """The `Contest` in each setting: the best row against each other, and a user's method against all."""
    pairs = []
    for rows in _grouped(ranked, lambda row: row.group.where):
        for k, winner in enumerate(rows):
            pairs += [(winner, loser) for loser in rows[k + 1 :] if k == 0 or _is_own(winner) or _is_own(loser)]
    return pairs


def of_graphs(ranked: Sequence[Row]) -> list[tuple[Row, Row]]:
    """The `Contest` of each method: its best graph against each other, and each other against its worst."""
    pairs = []
    for best, *others in _grouped(ranked, _without_graph):
        pairs += [(best, other) for other in others]
        pairs += [(other, others[-1]) for other in others[:-1]]
    return pairs


def orders_to(rows: Sequence[Row], to: Mapping[str, float], cost: str, contest: Contest = of_methods) -> list[Order]:
    """Return the orders of rows by a cost to reach the target."""
    arrived = sorted((row for row in rows if cost in row.ratios), key=lambda row: row.median(cost) or 0.0)
    missed = [row for row in rows if row.median(cost) is None and row.miss not in ("refused", "unfinished")]
    is_unfair = bool(tuned_for_other_target(rows, to))
    orders = []
    for winner, loser in contest([*arrived, *missed]):
        least, needed = winner.median(cost), loser.median(cost)
        if not least:
            continue
        if is_unfair:
            certainty = Certainty.UNKNOWN
        elif needed:
            ratio = needed / least
            is_automatic = _may_be_handicapped(winner, loser, is_tie=ratio < 1 + TIE)
            certainty = certainty_of(ratio, loser.uncertainty(cost), winner.uncertainty(cost), is_automatic)
        else:
            certainty = certainty_of(_spent_in_vain(loser, cost) / least, is_automatic=_is_automatic(loser))
        orders.append(Order(winner, loser, certainty))
    return orders


def orders_at(rows: Sequence[Row], column: Column, budget: Budget, contest: Contest = of_methods) -> list[Order]:
    """Return the orders of rows by the metric of a column at a budget.

    An error falls by orders of magnitude if the budget doubles, but a noise floor does not fall at all. So the factor
    between two rows is the smaller of two: that of their values, and that of their costs to reach the loser's value.
    """
    cells = {row.group: cell for row, cell in zip(rows, column.cells, strict=True)}
    values = {group: cell.value for group, cell in cells.items() if cell.value is not None}
    sign = rows[0].group.middle.sign(column.metric)
    ranked = sorted((row for row in rows if row.group in values), key=lambda row: sign * values[row.group])
    won = {group.where for group, cell in cells.items() if cell.is_best}
    orders = []
    for winner, loser in contest(ranked):
        if contest is of_methods and winner.group.where not in won:
            continue
        worse = values[loser.group]
        needed = np.median([_spent_to(run, {column.metric: worse}, budget) for run in winner.group.runs])
        spent = np.median([_spent_within(run, budget) for run in loser.group.runs])
        ratio = min(_factor(values[winner.group], worse), spent / needed if needed else math.inf)
        is_tie = cells[winner.group].text == cells[loser.group].text
        orders.append(
            Order(winner, loser, certainty_of(ratio, is_automatic=_may_be_handicapped(winner, loser, is_tie)))
        )
    return orders


def lead_by_setting(orders: Iterable[Order]) -> dict[str, Certainty]:
    """Return for each `Group.where` how certain its best row is. The orders are those of `of_methods`."""
    leads = {}
    for own in _grouped(orders, lambda order: order.winner.group.where):
        best = own[0].winner
        leads[best.group.where] = min(order.certainty for order in own if order.winner is best)
    return leads


def _may_be_handicapped(winner: Row, loser: Row, is_tie: bool) -> bool:
    """Tuning only helps a row. So the winner's automatic values can break a tie, but cannot reverse an order."""
    return _is_automatic(loser) or (is_tie and _is_automatic(winner))


def _is_automatic(row: Row) -> bool:
    return bool(automatic_values(row.group.middle))


def _is_own(row: Row) -> bool:
    return bool(row.group.middle.run_record.files.get("algorithm"))


def _without_graph(row: Row) -> str:
    settings = row.group.place | row.group.own
    others = {key: value for key, value in settings.items() if not key.startswith("graph.")}
    return repr((row.group.method, row.group.folder, others))


def _grouped(items: Iterable[T], key: Callable[[T], str]) -> list[list[T]]:
    groups: dict[str, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return list(groups.values())


def _spent_in_vain(row: Row, cost: str) -> float:
    """Return a lower bound on the cost of a row that ran out of rounds. Any other miss has its own note, and no bound."""
    totals = [costs_in(run, run.rows - 1).get(cost) for run in row.group.runs if run.status == "finished" and run.rows]
    return min(filter(None, totals), default=math.inf)


def _spent_to(run: Run, level: Mapping[str, float], budget: Budget) -> float:
    row = first_row(run, level)
    if row is None:
        return math.inf
    return float(budget.spent_by(run)[row])


def _spent_within(run: Run, budget: Budget) -> float:
    return float(min(budget.amount, budget.spent_by(run).max(initial=0)))


def _factor(value: float, other: float) -> float:
    """Return how many times larger one value is than the other, which is infinite if their signs differ."""
    if value == other:
        return 1.0
    if np.sign(value) != np.sign(other):
        return math.inf
    return max(value / other, other / value)
