"""SIGINT and SIGTERM during the rounds of a run."""

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np

from decentral import launcher
from decentral.state import Array


class Interrupts:
    """A context that defers SIGINT and SIGTERM by storing their number in `signal`, which the training loop polls.

    A SIGINT after an earlier signal raises KeyboardInterrupt.

    `decentral launch` announces its SIGTERM to the runs of a script by SIGURG, which counts as SIGTERM here. See
    `cli.launch.announcement`.

    Attributes:
        is_announced: Whether SIGURG has arrived, on any rank once they have agreed.
    """

    def __init__(self) -> None:
        self.signal = 0
        self.is_announced = False
        self._has_sigterm = False
        self._was_none_agreed = False
        self._previous: dict[int, Any] = {}

    def __enter__(self) -> Interrupts:
        self._was_none_agreed = False
        with suppress(ValueError):  # only the main thread can handle signals
            for number in (signal.SIGINT, signal.SIGTERM):
                self._previous[number] = signal.signal(number, self._handle)
            if launcher.JOB in os.environ:
                signal.signal(signal.SIGURG, self._handle)
        return self

    def _handle(self, number: int, frame: Any) -> None:
        if self.signal and number == signal.SIGINT:
            raise KeyboardInterrupt
        if number == signal.SIGTERM:
            self._has_sigterm = True
        if number == signal.SIGURG:
            self.is_announced = True
            number = signal.SIGTERM
        self.signal = number

    def agree(self, maximum: Callable[[Array], Array]) -> int:
        """Adopt a signal that any rank has received, and return its number or 0. COLLECTIVE."""
        number, is_announced = maximum(np.array([self.signal, self.is_announced], np.float64))
        self._was_none_agreed = not number
        self.signal, self.is_announced = int(number), bool(is_announced)
        return self.signal

    def wait_for_announced(self) -> None:
        """Tell the launcher that this run has saved, and wait for its SIGTERM, which comes when all runs have."""
        if not self.is_announced:
            return
        _ignore_announcements()
        deadline = time.monotonic() + launcher.SAVE_SECONDS
        while not self._has_sigterm and time.monotonic() < deadline:
            time.sleep(0.05)

    def __exit__(self, *exc: object) -> None:
        _ignore_announcements()
        for number, handler in self._previous.items():
            signal.signal(number, handler)
        if self._has_sigterm and self._was_none_agreed:  # It came too late for the run.
            signal.raise_signal(signal.SIGTERM)


def raise_for(number: int) -> None:
    """Raise the exception that stands for a deferred signal, unless `number` is 0."""
    if number == signal.SIGINT:
        raise KeyboardInterrupt
    if number:
        raise SystemExit(128 + number)


def _ignore_announcements() -> None:
    handler = signal.getsignal(signal.SIGURG)
    if isinstance(getattr(handler, "__self__", None), Interrupts):
        with suppress(ValueError):  # Another thread's run has ended.
            signal.signal(signal.SIGURG, signal.SIG_DFL)


def _restore_in_child() -> None:
    """A child has nothing to save. With the run's handlers it would outlast `terminate`, and the launcher would wait for it."""
    _ignore_announcements()
    for number in signal.SIGINT, signal.SIGTERM:
        owner = getattr(signal.getsignal(number), "__self__", None)
        if isinstance(owner, Interrupts):
            signal.signal(number, owner._previous[number])


os.register_at_fork(after_in_child=_restore_in_child)
