"""What an attempt measures, and what is known of it so far. Its judge and its sinks read it."""

import math
from array import array
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from decentral.loop import Setup
from decentral.metrics.rows import Metrics
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.settings import Settings
from decentral.runner.judging.coefficient_error import Overtime
from decentral.runner.outcome import spent_rounds
from decentral.runner.resuming.past import take_over
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import COLUMNS, Row
from decentral.storage.run_record import AttemptEntry, RunRecord
from decentral.transport.overhead import PURPOSES, Overhead


class Traffic(NamedTuple):
    """Totals over all ranks, named as in `Checkpoint`."""

    wire_bytes: int
    ideal_bits: float
    transport_bytes: int
    saturated: int
    down_bytes: int
    overhead_bytes: dict[str, int]


class Trace:
    """The rows of a trace, at 8 bytes for each cell."""

    def __init__(self, metrics: Iterable[str]):
        self.names = (*COLUMNS, *(name for name in metrics if name not in COLUMNS))
        self._cells = array("d")
        self._last_round = -1.0

    def add(self, rows: Iterable[Row]) -> list[Row]:
        """Append the rows that are later than the last one, and return them."""
        new = []
        for row in rows:
            if row["round"] > self._last_round:
                self._last_round = row["round"]
                self._cells.extend([row.get(name, math.nan) for name in self.names])
                new.append(row)
        return new

    def columns(self) -> dict[str, Array]:
        """Return the columns that have any value."""
        table = np.array(self._cells).reshape(-1, len(self.names))
        return {name: column for name, column in zip(self.names, table.T, strict=True) if not np.isnan(column).all()}


class Ledger:
    """The account of one attempt on one rank. Creating it is COLLECTIVE.

    Attributes:
        start: The checkpoint that the attempt continues from.
        attempts: The entries of run.json for the earlier attempts and, last, for this one.
        end: The last round that the attempt may make.
        has_accurate_coefficients: The result of the last test of a linear model, or None.
        record: The content of run.json. Only rank 0's counts.
        trace: The rows so far, on rank 0.
        past: What the rounds before `start` have left.
        best: What the rows show of `record.best`.
        new_best: The mean model (1, d + s) of a best row, until the sinks have it.
        statistics: The running statistics of this rank's final models, shape (n, s), if their network has any.
        warnings: What the attempt has to tell at its end.
    """

    def __init__(
        self,
        settings: Settings,
        setup: Setup,
        metrics: Metrics,
        ranks: Ranks,
        start: Checkpoint | None,
        attempts: list[AttemptEntry],
    ):
        self.settings = settings
        self.setup = setup
        self.metrics = metrics
        self.ranks = ranks
        self.start = start
        self.attempts = attempts
        self.row_rounds = settings.row_rounds
        self.end = setup.first + settings.length.rounds
        if settings.max_rounds:
            self.end = settings.max_rounds - spent_rounds(attempts[:-1])
        self.overhead = Overhead(start.overhead_bytes if start and ranks.rank == 0 else {})
        self.overtime = Overtime.of(start, settings)
        self.has_accurate_coefficients: bool | None = None
        self.record = RunRecord()
        self.past = take_over(settings.record, setup, metrics, ranks, start)
        self.trace = Trace(metrics.names)
        self.past.rows = self.trace.add(self.past.rows)
        self.best = self.past.best
        self.new_best: Array | None = None
        self.statistics: Array | None = None
        self.warnings: list[str] = []

    def records(self, k: int) -> bool:
        """Whether the trace has a row for round k."""
        return k in self.row_rounds or k == self.end or (self.overtime is not None and k == self.overtime.first)

    def traffic(self) -> Traffic:
        """Sum the traffic counters over all ranks. COLLECTIVE."""
        hood = self.setup.hood
        own = np.array([hood.wire_bytes, hood.ideal_bits, hood.sent, hood.saturated, hood.down_bytes], np.float64)
        wire, ideal, sent, saturated, down, *others = hood.sum(np.append(own, list(self.overhead.sent.values())))
        overhead = dict(zip(PURPOSES, map(round, others), strict=True))
        return Traffic(int(wire), float(ideal), int(sent), int(saturated), int(down), overhead)
