"""This module sends and receives the messages of one exchange between two ranks."""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from decentral.state import Array
from decentral.transport.progress import rest
from decentral.transport.watchdog import watch

if TYPE_CHECKING:
    from decentral.transport.mailbox import Mailbox, Topic

type Steps[T] = Generator[None, None, T]
"""This is the type of a coroutine that yields while it waits for a message, and then returns a result."""


@dataclass
class Traffic:
    """The bytes that a rank has sent, and the seconds that it has waited for messages."""

    sent: int = 0
    waited: float = 0.0


class Timer:
    """The source of time for a rank that waits. A simulation substitutes its own."""

    def now(self) -> float:
        return time.monotonic()

    def rest(self, waited: float) -> None:
        rest(waited)


class Link:
    """A point-to-point connection that carries the messages of one exchange with one partner rank.

    If the partner does not answer, the watchdog aborts the job.

    Args:
        topic: A tuple that distinguishes this exchange from all others. Each message appends its own `part` to it.
        where: A description of the wait, such as "in step 5", for the error message after a timeout.
        meanwhile: A function that is called repeatedly while this rank waits.
    """

    slowest = 0.0  # The watchdog needs no extra time, because each message restarts the timeout.

    def __init__(
        self, mailbox: Mailbox, partner: int, topic: Topic, traffic: Traffic, where: str, meanwhile: Callable[[], None]
    ):
        self.mailbox = mailbox
        self.partner = partner
        self.traffic = traffic
        self.answered = False
        self._topic = topic
        self._where = where
        self._meanwhile = meanwhile

    def send(self, part: Any, payload: Array) -> None:
        self.traffic.sent += self.mailbox.send(self.partner, (*self._topic, part), payload)

    def receive(self, part: Any) -> Steps[Array]:
        while (message := self.mailbox.take(self.partner, (*self._topic, part))) is None:
            yield
        self.answered = True
        return message

    def flush(self) -> Steps[None]:
        """Yield until all messages to the partner have been sent, because MPI would not advance them while this rank computes."""
        while self.mailbox.is_sending(self.partner):
            yield

    def run[T](self, steps: Steps[T]) -> T:
        """Run a coroutine to its end, and return its result."""
        with self._waiting() as pause:
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    return end.value  # type: ignore[no-any-return]
                begun = time.monotonic()
                pause()
                self.traffic.waited += time.monotonic() - begun

    @contextmanager
    def _waiting(self) -> Iterator[Callable[[], None]]:
        """Register a wait with the watchdog, and yield a function that advances MPI and sleeps between two polls."""
        before = watch.waiting
        watch.waiting = time.monotonic(), self._where, self

        def pause() -> None:
            received = self.mailbox.received[self.partner]
            self.mailbox.advance()
            self._meanwhile()
            if self.mailbox.received[self.partner] != received or watch.waiting is None:
                watch.waiting = time.monotonic(), self._where, self
            rest(time.monotonic() - watch.waiting[0])

        try:
            yield pause
        finally:
            watch.waiting = before

    def late(self) -> dict[int, str]:
        """Return the partner's rank and a description of the awaited message, for the watchdog's timeout error."""
        return {self.mailbox.names.index(self.partner): f"{self.partner}→{self.mailbox.name}"}
