"""What a configuration leaves open until its problem is loaded: the type of the models, and the length of the run."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from decentral.algorithms.schedule import Schedule
from decentral.experiment.epochs import has_open_steps, rounds_per_epoch
from decentral.experiment.schema import Experiment
from decentral.storage.run_record import UNLIMITED

EARLY_ROUNDS, EARLY_SPACING, LATE_SPACING = 16, 0.25, 0.05


@dataclass(frozen=True)
class RowRounds:
    """The rounds that have a row in the trace: the multiples of `every`, unless the rows thin out.

    Rows that thin out are `every` rounds apart too, within two limits. The distance is at most `EARLY_ROUNDS` or the share
    `EARLY_SPACING` of the rounds so far, so that a short run has a curve too. It is at least the share `LATE_SPACING`.
    """

    every: int
    thins_out: bool = False

    @cached_property
    def _thinned(self) -> list[int]:
        rounds = [0]
        while (k := rounds[-1]) <= 4 * UNLIMITED:
            longest = max(EARLY_ROUNDS, int(EARLY_SPACING * k))
            rounds.append(k + max(min(self.every, longest), int(LATE_SPACING * k)))
        return rounds

    def __contains__(self, k: int) -> bool:
        return self.after(k - 1) == k

    def after(self, k: int) -> int:
        if self.thins_out:
            return self._thinned[bisect_right(self._thinned, k)]
        return k - k % self.every + self.every

    def before(self, k: int) -> Sequence[int]:
        if self.thins_out:
            return self._thinned[: bisect_left(self._thinned, k)]
        return range(0, k, self.every)


@dataclass(frozen=True)
class ResolvedRun:
    """The values that every later stage uses in place of the keys `dtype`, `rounds`, `epochs`, `schedule` and `record.every`.

    Attributes:
        dtype: "float32" or "float64".
        rounds: The most rounds of the run. After a loss of agents, they are counted anew.
        schedule: [schedule], with rounds in place of shares.
        every: The rounds between two rows of the trace. A network may get fewer rows; see `spacing`.
        rounds_per_epoch: For a network, or if the configuration has `epochs`, the rounds that an epoch takes. Otherwise 0.
        thins_out: Whether the rows thin out; see `RowRounds`.
    """

    dtype: str
    rounds: int
    schedule: Schedule
    every: int
    rounds_per_epoch: float = 0.0
    thins_out: bool = False

    @property
    def row_rounds(self) -> RowRounds:
        return RowRounds(self.every, self.thins_out)


def resolve_run(e: Experiment, dtype: str, method: Any, estimator: Any, sizes: Iterable[int]) -> ResolvedRun:
    """Resolve a run whose agents have these numbers of samples. With `epochs`, the local steps must not be "auto"."""
    per_epoch = 0.0
    has_fixed_work = not has_open_steps(method) and not getattr(method, "clients", 0)
    if e.epochs or (e.kind.has_module and has_fixed_work):
        per_epoch = rounds_per_epoch(method, estimator, sizes)
    if e.rounds == "auto":  # The set-up spaces the rows once it knows the work of a round.
        return ResolvedRun(dtype, UNLIMITED, e.schedule, e.record.every or 1, thins_out=not e.record.every)
    if not e.epochs:
        return ResolvedRun(dtype, e.rounds, e.schedule.in_rounds(e.rounds), e.record.every, per_epoch)
    rounds = math.ceil(round(e.epochs * per_epoch, 9))
    every = e.record.every
    if not every:
        usual = e.kind.record_defaults(replace(e, rounds=rounds), e.record.metrics).get("every", 1)
        every = max(1, min(usual, math.ceil(rounds / e.epochs)))
    return ResolvedRun(dtype, rounds, e.schedule.in_rounds(rounds), every, per_epoch)
