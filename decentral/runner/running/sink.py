"""The interface through which an attempt hands on what it computes."""

from typing import Any

from decentral.runner.outcome import Ending
from decentral.runner.running.result import Result
from decentral.state import Array
from decentral.storage.records import Row


class Sink:
    """Takes nothing. A subclass overrides the calls that it needs. All ranks have the same kinds of sinks."""

    @property
    def is_behind(self) -> bool:
        """Whether it could not store some rows, and waits for another call of `rows`."""
        return False

    @property
    def needs_mean(self) -> bool:
        """Whether it needs `Result.mean` on every rank."""
        return False

    def rows(self, rows: list[Row], training: list[Row]) -> None:
        """Take new rows of the trace and of a task's training log, on rank 0."""

    def best(self, model: Array) -> None:
        """Take the mean model (1, d + s) of the best row so far."""

    def wants_last_state(self, ending: Ending, seconds: float) -> bool:
        """Whether it takes a checkpoint of an attempt that ends in this way, from which a longer run can continue."""
        return False

    def checkpoint(self, k: int, state: Any, keep: int, facts: dict[str, Any]) -> None:
        """Take the state after k rounds, and keep the last `keep` states. COLLECTIVE.

        `facts` are the fields of `Checkpoint` that only the attempt knows.
        """

    def end(self, result: Result) -> None:
        """Take the result, and set its `trouble` if it cannot be stored. COLLECTIVE."""
