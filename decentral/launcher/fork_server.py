"""Python's fork server imports this module, so that it and the workers of a `DataLoader` outlast a SIGTERM for the whole job.

Launchers and Slurm signal every process of a rank. A rank that catches SIGTERM still needs its loader until it has
saved, so its workers put the signal off until it exits. They do so with a handler, because the programs that they start
would inherit a blocked or ignored signal. All other workers keep the usual handler. No other process may import this module.
"""

import multiprocessing
import os
import signal
import sys
import threading
import time
from multiprocessing.util import register_after_fork
from types import FrameType
from typing import Any

from decentral.launcher.workers import Attitude, attitude_of

POLL_SECONDS = 0.1
LOADERS = ("torch.utils.data.", "torchdata.")


class Shield:
    """The handling of SIGTERM in the server, which each of its workers inherits."""

    def __init__(self) -> None:
        self._has_signal = False
        self._was_caught = False
        self._usual = signal.signal(signal.SIGTERM, self._note)
        os.register_at_fork(after_in_child=self._after_fork)
        register_after_fork(self, Shield._before_work)

    def _note(self, number: int, frame: FrameType | None) -> None:
        self._has_signal = True

    def _after_fork(self) -> None:
        self._has_signal = False
        if signal.getsignal(signal.SIGTERM) == self._put_off:  # This is the child of a worker.
            signal.signal(signal.SIGTERM, self._usual)

    def _before_work(self) -> None:
        """Choose the handler, now that the worker knows its job."""
        parent = multiprocessing.parent_process()
        if _is_loader() and parent is not None and parent.name == "MainProcess":
            self._was_caught = attitude_of(parent.pid) is Attitude.CATCHES
            signal.signal(signal.SIGTERM, self._put_off)
            sys.setprofile(self._follow_start)
        elif signal.getsignal(signal.SIGTERM) == self._note:
            signal.signal(signal.SIGTERM, self._usual)
        if self._has_signal:
            signal.raise_signal(signal.SIGTERM)

    def _follow_start(self, frame: FrameType, event: str, argument: Any) -> None:
        """PyTorch installs its own handler as a worker starts, and has no hook between that and the user's code."""
        if event != "c_return":
            return
        signal.signal(signal.SIGTERM, self._put_off)
        if sys.modules["torch"].utils.data.get_worker_info() is not None:
            sys.setprofile(None)

    def _put_off(self, number: int, frame: FrameType | None) -> None:
        threading.Thread(target=self._end_when_due, daemon=True).start()

    def _end_when_due(self) -> None:
        parent: Any = multiprocessing.parent_process()
        # A handler may remove itself, so that a second signal ends the rank.
        needed = {Attitude.CATCHES, Attitude.DEFAULT} if self._was_caught else {Attitude.CATCHES}
        while parent.is_alive() and attitude_of(parent.pid) in needed:
            time.sleep(POLL_SECONDS)
        os._exit(128 + signal.SIGTERM)


def _is_loader() -> bool:
    """Return whether this process is about to run a function of a data loader."""
    attributes = vars(multiprocessing.current_process()).values()
    return any(callable(one) and str(getattr(one, "__module__", "")).startswith(LOADERS) for one in attributes)


shield = Shield()
