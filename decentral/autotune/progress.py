"""Tell the user that a long search is alive, and how to skip it."""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from decentral import logs
from decentral.autotune.work import current_work

log = logs.Logger(__name__, stderr=True)
QUIET_SECONDS = 10.0
"""The time before the first message, and between two."""


class _Progress:
    def __init__(self) -> None:
        self.began = self.reported = time.monotonic()
        self.keys: list[str] = []
        self.rounds = 0
        self.has_advised = False

    def add_keys(self, keys: Iterable[str]) -> None:
        self.keys = list(dict.fromkeys([*self.keys, *keys]))

    def count_round(self) -> None:
        self.rounds += 1
        now = time.monotonic()
        if now - self.reported < QUIET_SECONDS:
            return
        text = f"searching for step sizes: {self.rounds:,} rounds of trials in {now - self.began:.0f} s"
        if not self.has_advised:
            text += f". To skip the search, set {', '.join(f'algorithm.{key}' for key in self.keys)}"
        self.reported = now
        self.has_advised = True
        log.log(logs.PROGRESS, text)


_current: ContextVar[_Progress | None] = ContextVar("progress", default=None)


@contextmanager
def shown() -> Iterator[None]:
    """Report on all searches of the block as one."""
    token = _current.set(_Progress())
    try:
        yield
    finally:
        _current.reset(token)


def add_keys(keys: Iterable[str]) -> None:
    """Note that trials will run unless the user sets these keys."""
    if (progress := _current.get()) is not None:
        progress.add_keys(keys)


def count_round(price: float) -> None:
    """Note a round of a trial, which costs so many counted seconds."""
    current_work().count(price)
    if (progress := _current.get()) is not None:
        progress.count_round()
