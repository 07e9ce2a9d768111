"""The one search that moves step sizes: a compass search in log space.

It multiplies the best values so far by one move after another. A move that wins is repeated. Once every move of a stage
has lost, the shorter moves of the next stage follow. Callers differ in their scorer, their directions and their budget.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

Values = Mapping[str, float]
Move = Mapping[str, float]
"""The factor on each key that changes."""
Directions = Sequence[Sequence[Move]]
"""The moves of each stage in the order of their trials, the longest stage first."""
Admit = Callable[[Values], Values | None]
"""Returns the nearest values that a trial can run, such as whole numbers, or None if there are none."""
SAME = 1e-3
"""Values that differ by less than this share count as one trial."""


class Ordered(Protocol):
    def __lt__(self, other: Any, /) -> bool: ...


class Trial[Cost: Ordered](NamedTuple):
    """Values and their cost. Lower is better."""

    values: Values
    cost: Cost


class Scorer[Cost: Ordered](Protocol):
    def __call__(self, values: Values, limit: Cost, /) -> Cost:
        """Return the cost of the values.

        The `limit` is the best cost so far. A scorer may end a trial that will not beat it, and then returns a cost that is
        no lower. It does the same if noise could explain the gain, or if its budget is spent.
        """


def propose[Cost: Ordered](
    start: Values, directions: Directions, history: Sequence[Trial[Cost]], admit: Admit | None = None
) -> Values | None:
    """Return the values of the next trial, or None if no move is left.

    The result depends on the arguments alone, so a stored history continues. It may hold trials that were not proposed here.
    """
    if not history:
        return start
    winners = _winners(history)
    stage, index = 0, 0
    for before, after in pairwise(winners):
        stage, index = _position(directions, stage, before.values, after.values, admit)
    for move in _moves_in_turn(directions, stage, index):
        values = _moved(winners[-1].values, move, admit)
        if values is not None and not any(_is_same(values, trial.values) for trial in history):
            return values
    return None


def search[Cost: Ordered](
    starts: Iterable[Values], directions: Directions, score: Scorer[Cost], failed: Cost
) -> Trial[Cost] | None:
    """Improve on the first of the `starts` whose cost is below `failed`. Return None if there is none."""
    history: list[Trial[Cost]] = []
    for start in starts:
        history.append(Trial(start, score(start, failed)))
        if history[-1].cost < failed:
            break
    else:
        return None
    best = history[-1]
    while (values := propose(start, directions, history)) is not None:
        history.append(Trial(values, score(values, best.cost)))
        if history[-1].cost < best.cost:
            best = history[-1]
    return best


def both_ways(moves: Iterable[Move], length: float = 1.0) -> list[Move]:
    """Return each move followed by its opposite, with the factors raised to the power `length`."""
    moves_and_opposites: list[Move] = []
    for move in moves:
        moves_and_opposites.append({key: factor**length for key, factor in move.items()})
        moves_and_opposites.append({key: 1 / factor**length for key, factor in move.items()})
    return moves_and_opposites


def _winners[Cost: Ordered](history: Sequence[Trial[Cost]]) -> list[Trial[Cost]]:
    """Return the trials that were the best when they ended."""
    winners = [history[0]]
    for trial in history[1:]:
        if trial.cost < winners[-1].cost:
            winners.append(trial)
    return winners


def _position(
    directions: Directions, first_stage: int, before: Values, after: Values, admit: Admit | None
) -> tuple[int, int]:
    """Return the stage and the index of the move between two values. If there is none, the first stage begins again."""
    for stage in range(first_stage, len(directions)):
        for index, move in enumerate(directions[stage]):
            values = _moved(before, move, admit)
            if values is not None and _is_same(values, after):
                return stage, index
    return 0, 0


def _moves_in_turn(directions: Directions, stage: int, index: int) -> Iterator[Move]:
    """Yield this move, the others of its stage, and then the later stages."""
    for moves in directions[stage:]:
        yield from moves[index:]
        yield from moves[:index]
        index = 0


def _moved(values: Values, move: Move, admit: Admit | None) -> Values | None:
    moved = {key: value * move.get(key, 1) for key, value in values.items()}
    if admit is None:
        return moved
    return admit(moved)


def _is_same(values: Values, other: Values) -> bool:
    if values.keys() != other.keys():
        return False
    return all(math.isclose(value, other[key], rel_tol=SAME) for key, value in values.items())
