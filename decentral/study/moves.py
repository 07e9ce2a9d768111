"""The search of a tuning with rounds = "auto": which values of the best trial to change next, and by how much.

A move multiplies one key by a factor, and may take a second key along. For example, twice the local steps with half the step size
keep the length of a round. Costs and values are compared by their logarithms, so a slope of 1 means that doubling a value
halves the cost.

The next trial takes the move that promises the largest gain. A move that wins gets longer, and one that loses gets shorter.
A loss also measures the slope, and so tells what the opposite move may gain.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass

STEP_SIZE = "algorithm.step_size"
LOCAL_STEPS = "algorithm.local_steps"
BATCH = "algorithm.estimator.batch"
REFERENCE_STEP = "algorithm.reference_step"

LIKELY, POSSIBLE, UNLIKELY = 0.6, 0.3, 0.03
"""The slopes that are assumed before a move or its opposite has been tried."""
GROWTH = 1.5
"""The factor on the length of a move that has won."""
FLAT = 0.01
"""A relative change of the cost below this is noise."""


@dataclass
class Move:
    """A direction of the search.

    Attributes:
        key: The key that the move multiplies.
        sign: 1 if the move raises that key, and -1 if it lowers it.
        length: The logarithm of the factor.
        slope: The expected gain per length.
        follower: A second key, or "". It is multiplied by the factor of the first, to this `power`.
        is_unlikely: Whether it keeps a small slope even if its opposite loses, as a smaller batch does for the goal "rounds".
        losses: How often the move has lost since the best trial last changed much.
    """

    key: str
    sign: int
    length: float
    slope: float
    follower: str = ""
    power: int = 0
    is_unlikely: bool = False
    losses: int = 0

    @property
    def direction(self) -> str:
        """What the move and its opposite have in common."""
        return f"{self.key} {self.follower}".strip()

    @property
    def promise(self) -> float:
        return self.slope * self.length * 0.5**self.losses


class Moves:
    """The moves among some keys, and what the trials have shown about them."""

    def __init__(self, keys: Collection[str], is_work_free: bool):
        """`is_work_free` says that the goal does not count the samples of a round."""
        less_work = LIKELY
        batch_factor = 1.6
        if is_work_free:
            less_work = UNLIKELY
            batch_factor = 4.0
        self.moves: list[Move] = []
        self._add(STEP_SIZE, 1.4, up=LIKELY, down=LIKELY)
        self._add(LOCAL_STEPS, 1.5, up=POSSIBLE, down=POSSIBLE)
        self._add(BATCH, batch_factor, up=POSSIBLE, down=less_work)
        self._add(LOCAL_STEPS, 1.6, up=POSSIBLE, down=less_work, follower=STEP_SIZE, power=-1)
        self._add(BATCH, 1.4, up=POSSIBLE, down=min(POSSIBLE, less_work), follower=STEP_SIZE, power=1)
        self._add(REFERENCE_STEP, 1.5, up=UNLIKELY, down=UNLIKELY)
        for key in keys:
            if key not in (STEP_SIZE, LOCAL_STEPS, BATCH, REFERENCE_STEP):
                self._add(key, 1.4, up=LIKELY, down=POSSIBLE)
        self.moves = [move for move in self.moves if move.key in keys and move.follower in ("", *keys)]

    def _add(self, key: str, factor: float, up: float, down: float, follower: str = "", power: int = 0) -> None:
        for sign, slope in ((1, up), (-1, down)):
            self.moves.append(Move(key, sign, math.log(factor), slope, follower, power, is_unlikely=slope == UNLIKELY))

    def learn(self, direction: str, step: float, change: float) -> None:
        """Take the result of a trial.

        Args:
            direction: That of its move.
            step: The logarithm of the factor on the move's key.
            change: The logarithm of the factor on the cost. It is infinite if the trial was unstable.
        """
        move, opposite = [one for one in self.moves if one.direction == direction]
        if step < 0:
            move, opposite = opposite, move
        length = abs(step)
        slope = min(max(abs(change), FLAT) / length, 1.0)
        if change < 0:
            if change < -FLAT:  # From another point, a move that has lost may win.
                for other in self.moves:
                    other.losses = max(other.losses - 1, 0)
            move.length, move.slope, move.losses = GROWTH * length, slope, 0
            opposite.length, opposite.slope, opposite.losses = length / 2, slope, 2
            return
        move.length = length / 2
        move.losses += 1
        if change < FLAT:
            move.slope = slope
        # An instability on one side says nothing about the other.
        if math.isfinite(change) and not opposite.is_unlikely:
            opposite.slope = slope

    def candidates(self) -> Iterator[tuple[Move, float]]:
        """Yield moves with their factors, the most promising first. Shorter ones stand in for those that are not allowed."""
        options = [(move, share) for move in self.moves for share in (1, 1 / 2, 1 / 4)]
        options.sort(key=lambda option: -option[0].promise * option[1])
        for move, share in options:
            yield move, math.exp(move.sign * move.length * share)
