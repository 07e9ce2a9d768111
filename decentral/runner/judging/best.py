"""Follow the metric of `record.best` through the rows of the trace."""

from dataclasses import dataclass

from decentral.storage.records import Row


@dataclass
class Best:
    """The best value so far, and the number of rows since. A row without the metric is no improvement.

    Attributes:
        patience: The value of record.early_stopping.
        changed_at: The round of the last accepted change, or 0. Only later rows use up the patience.
    """

    metric: str
    is_maximized: bool
    patience: int
    changed_at: int = 0
    value: float | None = None
    round: int = 0
    rows_since: int = 0
    last_round: int = -1

    def is_better(self, value: float, other: float | None) -> bool:
        if other is None:
            return True
        if self.is_maximized:
            return value > other
        return value < other

    def update(self, row: Row) -> bool:
        """Take the next row, and return whether it is the best so far."""
        if row["round"] <= self.last_round:  # After a loss of agents, a round is evaluated twice.
            return False
        self.last_round = int(row["round"])
        if self.metric not in row or not self.is_better(row[self.metric], self.value):
            if row["round"] > self.changed_at:
                self.rows_since += 1
            return False
        self.value = row[self.metric]
        self.round = int(row["round"])
        self.rows_since = 0
        return True

    @property
    def ends_run(self) -> bool:
        return 0 < self.patience <= self.rows_since
