"""SIGINT and SIGTERM during the rounds of a run."""

from __future__ import annotations

import signal
from contextlib import suppress
from typing import Any


class Interrupts:
    """A context that defers SIGINT and SIGTERM by storing their number in `signal`, which the training loop polls.

    A SIGINT after an earlier signal raises KeyboardInterrupt.
    """

    def __init__(self) -> None:
        self.signal = 0
        self._previous: dict[int, Any] = {}

    def __enter__(self) -> Interrupts:
        with suppress(ValueError):  # only the main thread can handle signals
            for number in (signal.SIGINT, signal.SIGTERM):
                self._previous[number] = signal.signal(number, self._handle)
        return self

    def _handle(self, number: int, frame: Any) -> None:
        if self.signal and number == signal.SIGINT:
            raise KeyboardInterrupt
        self.signal = number

    def __exit__(self, *exc: object) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)
