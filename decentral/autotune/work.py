"""The work of a run and of its searches, in the counted seconds of `prices`. It limits the trials for advice."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


class OutOfWorkError(Exception):
    """The limit of a `Work` does not cover the next step."""


@dataclass
class Work:
    """The seconds that have been counted, and the most that are allowed."""

    limit: float = math.inf
    seconds: float = 0.0

    @property
    def is_exhausted(self) -> bool:
        return self.seconds > self.limit

    def count(self, seconds: float) -> None:
        """Add the price of a step. Raise OutOfWorkError if that exceeds the limit."""
        self.seconds += seconds
        if self.seconds > self.limit:
            raise OutOfWorkError


_current: ContextVar[Work | None] = ContextVar("work", default=None)


def current_work() -> Work:
    """Return the work of the enclosing `counted_in`, or else a new one without a limit."""
    return _current.get() or Work()


@contextmanager
def counted_in(work: Work) -> Iterator[Work]:
    """Count the runs and searches of the block in this work."""
    token = _current.set(work)
    try:
        yield work
    finally:
        _current.reset(token)
