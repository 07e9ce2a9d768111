"""MPI makes progress only during MPI calls, so a background thread calls it while messages are in flight."""

import threading
import time
from typing import Protocol

from decentral.transport import finalization
from decentral.transport.thread_gpu import thread_gpu

POLL = 2e-3
"""The background thread polls at this interval in seconds. A waiting caller polls at least as often."""
SPIN = 2e-4
"""A waiting caller polls without a pause for this many seconds."""


def rest(waited: float) -> None:
    """Sleep for a tenth of the seconds that the caller has waited, which leaves the core to ranks that compute."""
    if waited > SPIN:
        time.sleep(min(waited / 10, POLL))


class Moving(Protocol):
    def advance(self) -> bool:
        """Let MPI make progress, and return whether this should be called again."""


class Progress:
    """The background thread. Until it is started, which needs MPI_THREAD_MULTIPLE, `serve` does nothing."""

    def __init__(self) -> None:
        self._served: set[Moving] = set()
        self._wake = threading.Event()
        self._over = False
        self._pause = POLL
        self._thread = threading.Thread(target=self._run, daemon=True, name="decentral-progress")

    def start(self) -> None:
        self._thread.start()
        finalization.Cleanup(self._stop)

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def suit_latency(self, seconds: float) -> None:
        """Poll less often between distant hosts. That hardly delays a message, and each poll interrupts the computation."""
        self._pause = min(max(POLL, seconds / 6), 5 * POLL)

    def serve(self, moving: Moving) -> None:
        """Call `moving.advance` in the background, until it returns False."""
        if self.is_running:
            self._served.add(moving)
            self._wake.set()

    def _run(self) -> None:
        while self._wake.wait() and not self._over:
            self._wake.clear()
            for _ in range(len(self._served)):
                self._advance(self._served.pop())
            time.sleep(self._pause)

    def _advance(self, moving: Moving) -> None:
        thread_gpu.select()
        if moving.advance():
            self.serve(moving)

    def _stop(self) -> None:
        self._over = True
        self._wake.set()
        self._thread.join(1.0)


progress = Progress()
