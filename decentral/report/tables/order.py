"""Decide which orders the runs establish. Verdicts, bold cells and heat maps all ask here.

A result is often known only within bounds: a run was cut off before the target, or checked it only in some rounds.
An order counts only if it holds for all values within these bounds.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

TIE = 0.05
"""The relative difference below which two costs count as equal."""


@dataclass(frozen=True)
class Bounds:
    """The least and the most that a result may be, where lower is better.

    `high` is infinite if the runs were cut off. Both are infinite if they diverged.
    """

    low: float
    high: float

    @property
    def has_value(self) -> bool:
        return self.high < math.inf


@dataclass(frozen=True)
class Standing:
    """The outcome of a contest, such as that of the methods on one graph.

    Attributes:
        best: The name that wins, or the names that tie for the first place. There are none if the bounds leave that open.
        contenders: The names that may be the best, or may tie with it. They include `best`.
        worst: The names that are the worst, or tie with it. There are none if the bounds leave that open, or all may tie.
        is_open: Whether there is no `best`, unless all results were cut off or diverged.
    """

    best: list[str]
    contenders: list[str]
    worst: list[str]
    is_open: bool


def standing(results: Mapping[str, Bounds], tie: float = TIE) -> Standing:
    """Order results by name. Those that differ by less than the share `tie` count as equal."""
    best, contenders, worst, maybe_worst = [], [], [], []
    every = list(results.values())
    for place, (name, own) in enumerate(results.items()):
        others = every[:place] + every[place + 1 :]
        if own.low == math.inf:
            continue
        if all(_is_no_worse(own, other, tie) for other in others):
            best.append(name)
        if all(_is_at_most(other.low, own.high, tie) for other in others):
            maybe_worst.append(name)
        if all(_is_at_most(own.low, other.high, tie) for other in others):
            contenders.append(name)
        elif all(_is_no_worse(other, own, tie) for other in others):
            worst.append(name)
    if best != contenders:
        best = []
    if worst != maybe_worst:
        worst = []
    are_all_cut_off = all(bounds.low >= 0 and not bounds.has_value for bounds in every)
    return Standing(best, contenders, worst, is_open=not best and not are_all_cut_off)


def _is_no_worse(own: Bounds, other: Bounds, tie: float) -> bool:
    if not own.has_value:
        return False
    if not other.has_value:  # A run that was cut off ties with nothing.
        return own.high <= other.low
    return _is_at_most(own.high, other.low, tie)


def _is_at_most(value: float, limit: float, tie: float) -> bool:
    return value <= limit or value < (1 + tie) * limit
