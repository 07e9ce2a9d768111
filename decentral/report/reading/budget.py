"""A budget such as 500 rounds, and what a run has recorded when it has spent that much."""

import math
from dataclasses import dataclass

import numpy as np

from decentral.errors import ConfigError, nearest
from decentral.logs import byte_text, number
from decentral.report.reading.runs import BITS, FloatArray, Networks, Run, cost_in_words, cost_named

END = "end"
AXES = ("rounds", "epochs", "gradients", "bytes", *BITS, "seconds", "measured")  # the costs that a budget can limit
FAILED = ("diverged", "failed")
ROUNDING = 1e-9  # relative error of a cumulative cost
RECENT = 0.95
"""The share of a round or a budget from which on a record counts as recent."""


def cost_along(run: Run, axis: str) -> FloatArray:
    """Return a cumulative cost at each recorded round: "epochs", or one of `Run.along`."""
    if not run.rows:
        return np.empty(0)
    if axis == "epochs":
        return run.along("rounds") / _rounds_per_epoch(run)
    return run.along(axis)


def _rounds_per_epoch(run: Run) -> float:
    """Return the rounds in which the agents draw as many samples as they have."""
    record = run.run_record
    if record.rounds_per_epoch:
        return record.rounds_per_epoch
    samples = [holding.samples for holding in record.data.agents]
    if not any(samples) or not record.cost.samples_per_round:
        raise ConfigError(
            f"{run.folder} does not record its samples, so its epochs are unknown: use rounds or gradients"
        )
    return float(np.mean(samples)) / record.cost.samples_per_round


@dataclass(frozen=True)
class Budget:
    """How much each run may spend before its metrics are read.

    Attributes:
        cost: One of `AXES`, or `END` for all that the run has spent.
        amount: The limit of that cost. Gradients, bytes and bits are counted per agent.
        networks: Those of the runs, which decide what "seconds" means.
    """

    cost: str = END
    amount: float = math.inf
    networks: Networks = ("",)

    @classmethod
    def parse(cls, text: str, networks: Networks = ("",)) -> Budget:
        """Parse "end" or a text such as "rounds=500". Raise ConfigError for any other."""
        allowed = f'give "end" or COST=AMOUNT, such as rounds=500 or bytes=2e6, where COST is one of {", ".join(AXES)}'
        if not isinstance(text, str):
            raise ConfigError(f"budget {text!r} is not a text: {allowed}")
        cost, equals, given = (part.strip() for part in text.partition("="))
        if cost == END and not equals:
            return cls(networks=networks)
        if cost not in AXES:
            raise ConfigError(f'unknown budget "{text}"{nearest(cost, [END, *AXES])}; {allowed}')
        try:
            amount = float(given)
        except ValueError:
            amount = math.nan
        if not 0 < amount < math.inf:
            raise ConfigError(f'budget "{text}" needs one number above 0: {allowed}')
        return cls(cost, amount, networks)

    def __str__(self) -> str:
        """The budget as `parse` takes it."""
        if self.cost == END:
            return END
        return f"{self.cost}={self.amount:.12g}"

    @property
    def key(self) -> str:
        """The name of its cost for `cost_along`. For `END` it is the rounds."""
        return cost_named(self.cost.replace(END, "rounds"), self.networks)

    @property
    def in_words(self) -> str:
        """A text such as "after 500 rounds" or "at the end"."""
        if self.cost == END:
            return "at the end"
        return f"after {self.amount_text(self.amount)}"

    def amount_text(self, *amounts: float) -> str:
        """Return an amount of this budget's cost, or the range of several: "2 MB per agent", "40 to 52 rounds"."""
        ends = sorted({min(amounts), max(amounts)})
        if self.cost == "bytes":
            return f"{byte_text(*ends)} per agent"
        unit = self.cost.replace(END, "rounds")
        if self.cost in (*BITS, "seconds", "measured"):
            unit = cost_in_words(self.key, self.networks)
        if ends == [1] and self.cost not in BITS:
            unit = unit.removesuffix("s")
        if self.cost == "gradients":
            unit += " per agent"
        return f"{' to '.join(dict.fromkeys(map(number, ends)))} {unit}"

    def spent_by(self, run: Run) -> FloatArray:
        """Return this budget's cost at each recorded round. For `END` it is the rounds."""
        return cost_along(run, self.key)

    def row_of(self, run: Run) -> int | None:
        """Return the last row of the trace within the budget, or None if the run did not get that far."""
        if not run.rows:
            return None
        if self.cost == END:
            if run.status in ("finished", "target"):
                return run.rows - 1
            return None
        spent, limit = self._spent_and_limit(run)
        within = np.flatnonzero(spent <= limit * (1 + ROUNDING))
        if not within.size or spent[-1] < limit * (1 - ROUNDING):
            return None
        if run.status == "diverged" and within[-1] == run.rows - 1:
            return None
        return int(within[-1])

    def _spent_and_limit(self, run: Run) -> tuple[FloatArray, float]:
        if self.cost == "epochs":  # An epoch ends with a whole round, as it does for the key `epochs`.
            return run.along("rounds"), math.ceil(round(self.amount * _rounds_per_epoch(run), 9))
        return self.spent_by(run), self.amount

    def last_round(self, run: Run) -> int:
        """Return the last round within the budget, for a run that has a `row_of`. It need not have a row."""
        spent, limit = self._spent_and_limit(run)
        return int(np.interp(limit * (1 + ROUNDING), spent, run.trace["round"]))

    def rows_with(self, run: Run, metric: str) -> list[int]:
        """Return the rows within the budget that have the metric. There are none if the run did not get that far."""
        last = self.row_of(run)
        if last is None or metric not in run.trace:
            return []
        return np.flatnonzero(~np.isnan(run.trace[metric][: last + 1])).tolist()

    def has_only_start(self, run: Run) -> bool:
        """Whether the first row is the only one within the budget, although the rounds after it were not recorded."""
        return self.row_of(run) == 0 and run.rows > 1 and run.trace["round"][1] > run.trace["round"][0] + 1

    def row_with(self, run: Run, metric: str) -> int | None:
        """Return the row with the value of a metric at the budget: `row_of`, or a `RECENT` one before it, or None."""
        rows = self.rows_with(run, metric)
        if not rows or self.has_only_start(run):
            return None
        rounds = run.trace["round"]
        if rounds[rows[-1]] < RECENT * rounds[self.row_of(run)]:
            return None
        return rows[-1]

    def value_of(self, run: Run, metric: str) -> float | None:
        """Return the value of a metric in `row_with`, or None. No value is interpolated or extrapolated."""
        row = self.row_with(run, metric)
        if row is None or np.isinf(run.trace[metric][row]):
            return None
        return float(run.trace[metric][row])

    def best_of(self, run: Run, metric: str) -> float | None:
        """Return the best value of a metric within the budget, or None if there is none but the start's."""
        rows = self.rows_with(run, metric)
        if rows == [0] and self.row_with(run, metric) is None:
            return None
        values = filter(math.isfinite, run.trace[metric][rows].tolist() if rows else [])
        best = max if metric in run.maximize else min
        return best(values, default=None)

    def ranked_value(self, run: Run, metric: str) -> float | None:
        """Return `value_of`, or an infinitely bad value if the run diverged or crashed before, or the metric overflowed."""
        value = self.value_of(run, metric)
        has_failed = run.status in FAILED and not run.refused and self.row_of(run) is None
        if value is None and (has_failed or self.row_with(run, metric) is not None):
            return run.sign(metric) * math.inf
        return value
