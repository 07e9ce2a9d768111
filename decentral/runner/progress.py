"""The interface through which a caller follows a run."""

from typing import Any, Protocol

from decentral.storage.records import Row


class Watch(Protocol):
    """Receives the progress of a run, on rank 0. `start` and `stop` are called for each attempt.

    If it has a method `training`, that gets each row of a task's training.csv. If it has a method `forecast`, that gets
    the estimated round in which a run with rounds = "auto" reaches its target, or infinity.
    """

    def say(self, sentence: str) -> None:
        """Receive a log message. Warnings start with "warning: "."""

    def start(self, record: dict[str, Any], first: int, rounds: int) -> None:
        """Begin an attempt at round `first` of `rounds`. `record` is the content of run.json."""

    def progress(self, k: int, row: Row) -> None:
        """Report that k rounds are done. `row` is the last evaluated row of the trace, which is empty at first.

        Every row of the trace is reported, and may be reported again.
        """

    def stop(self) -> None:
        """The attempt has ended."""


class Silent:
    """A watch that shows nothing. Derive from it to receive only some of the calls."""

    def say(self, sentence: str) -> None: ...
    def start(self, record: dict[str, Any], first: int, rounds: int) -> None: ...
    def progress(self, k: int, row: Row) -> None: ...
    def training(self, row: Row) -> None: ...
    def forecast(self, rounds: float) -> None: ...
    def stop(self) -> None: ...
