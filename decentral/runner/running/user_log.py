"""Pass rows to the function of `record.log` in a thread, so that no round waits for a tracker."""

import atexit
import inspect
import math
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decentral import logs
from decentral.experiment.named_run import NamedRun
from decentral.registry import own_function
from decentral.runner.running.sink import Sink
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import Row

log = logs.Logger(__name__)
SILENCE = 60.0
"""After the run, a function that takes no row for this many seconds is given up."""
WRONG_THREAD = re.compile(r"(same|main|loop in) thread")
"""Matches the refusals of sqlite3, signal and asyncio."""


@dataclass
class LoggedRun:
    """What a generator in `record.log` is told. After its `yield`, `status` is that of the run's `Outcome`."""

    name: str
    folder: Path
    settings: dict[str, Any]
    status: str = "running"


class Tracker:
    """Calls a user's function of a row, or a generator that starts a tracker's run, yields such a function and ends it."""

    def __init__(self, function: Callable[..., Any], run: LoggedRun):
        self.run = run
        self.has_own_run = inspect.isgeneratorfunction(inspect.unwrap(function))
        if inspect.isgeneratorfunction(function):
            function = contextmanager(function)
        self._function = function
        self._write: Callable[[Row], object] | None = None
        self._context = ExitStack()

    def write(self, row: Row) -> None:
        """Pass a row on. The first one starts the generator, so a result that is reused starts no run."""
        if not self.has_own_run:
            self._function(row)
            return
        if self._write is None:
            self._start()
        assert self._write is not None
        self._write(row)

    def _start(self) -> None:
        self._write = lambda row: None  # Repeating a failed start could leave a run for each row.
        try:
            write = self._context.enter_context(self._function(self.run))
        except Exception as error:
            if WRONG_THREAD.search(str(error)):
                self._write = None
            raise
        if not callable(write):
            raise TypeError(f"it yields {write!r}, and must yield a function that takes a row")
        self._write = write

    def end(self) -> None:
        self._context.close()


class UserLog(Sink):
    """The function that `record.log` names, if any, during one run. Its failure does not end the run."""

    def __init__(self, run: NamedRun):
        self._run = run
        self._what = f'record.log = "{run.experiment.record.log}"'
        self._tracker: Tracker | None = None
        self._rows: deque[Row | None] = deque()  # A row stays here until its call has returned. None ends the run.
        self._changed = threading.Condition()
        self._mlflow = MlflowRuns()
        self._is_closed = False
        self._is_thread_bound = False  # whether the function works only in the thread of the run
        self._failure = ""
        self._has_warned = False
        self._known_round = -1

    def load(self) -> None:
        """Import the function, unless that is done. Raises ConfigError."""
        if self._tracker is None:
            e, folder = self._run.experiment, self._run.folder
            run = LoggedRun(folder.name, folder, deepcopy(dict(e.by_key)))
            self._tracker = Tracker(own_function(e.record.log, self._what), run)
            threading.Thread(target=self._serve, name="record.log", daemon=True).start()

    def continue_from(self, start: Checkpoint | None) -> None:
        """Leave out the row of a checkpoint, which an earlier attempt has passed on unless the run has changed."""
        self._known_round = start.round if start and not start.has_just_changed else -1

    def rows(self, rows: list[Row], training: list[Row]) -> None:
        if self._tracker is None:
            return
        for row in sorted([*training, *rows], key=lambda row: row["round"]):
            if row["round"] != self._known_round:
                self._pass_on(row)

    def _pass_on(self, row: Row) -> None:
        self._share_mlflow()
        with self._changed:
            self._rows.append(dict(row))
            self._changed.notify_all()
        self._attend()

    def close(self, status: str, timeout: float) -> None:
        """Wait for the remaining rows and the end of the tracker's run, for at most `timeout` seconds unless that is 0."""
        if self._tracker is None:
            return
        deadline = time.monotonic() + (timeout or math.inf)
        self._tracker.run.status = status
        with self._changed:
            self._rows.append(None)
            self._changed.notify_all()
            try:
                while self._rows and not self._is_thread_bound:
                    if not self._changed.wait(min(SILENCE, deadline - time.monotonic())):
                        break
            finally:
                self._is_closed = True
                self._changed.notify_all()
        self._share_mlflow()
        self._attend()
        if left := self._rows.copy():
            self._mlflow.abandon()
            missed = "the end of the run"
            if left[0] is not None:
                missed = f"the rows from round {left[0]['round']} on"
            log.warning(
                f"{self._what} is too slow or does not return, so it misses {missed}. The run's folder has all rows"
            )

    def _serve(self) -> None:
        while not self._is_thread_bound:
            with self._changed:
                self._changed.wait_for(lambda: self._rows or self._is_closed)
            if self._is_closed:
                self._call(None)  # A tracker that was given up has not ended its run yet.
                return
            self._share_mlflow()
            failure = self._call(self._rows[0])
            self._share_mlflow()  # The function may have imported MLflow.
            with self._changed:
                if WRONG_THREAD.search(failure) and self._rows[0] is not None:
                    self._is_thread_bound = True
                else:
                    self._done(failure)
                self._changed.notify_all()

    def _attend(self) -> None:
        """Do what only the thread of the run can do."""
        while self._is_thread_bound and self._rows:
            self._done(self._call(self._rows[0]))
        if self._failure and not self._has_warned:
            self._has_warned = True
            log.warning(f"{self._what} {self._failure}. The run goes on, and does not report further failures")

    def _share_mlflow(self) -> None:
        if self._tracker is not None and not self._tracker.has_own_run:
            self._mlflow.share()

    def _call(self, row: Row | None) -> str:
        """Pass on a row or the end of the run, and return how that failed, or ""."""
        assert self._tracker is not None
        when = "at the end of the run"
        try:
            if row is None:
                self._tracker.end()
            else:
                when = f"for round {row['round']}"
                self._tracker.write(dict(row))
        except (Exception, SystemExit) as error:  # A user's function may raise anything.
            return f"failed {when} ({type(error).__name__}: {error})"
        return ""

    def _done(self, failure: str) -> None:
        self._rows.popleft()
        self._failure = self._failure or failure


class MlflowRuns:
    """MLflow's active runs, which it keeps for each thread. It has no public way to share them without a request."""

    MODULE = "mlflow.tracking.fluent"

    def __init__(self) -> None:
        self._runs: list[Any] = []

    def share(self) -> None:
        """Make the active runs of the calling thread those of all callers, or take theirs if it has none."""
        stack: Any = getattr(sys.modules.get(self.MODULE), "_active_run_stack", None)
        if not hasattr(stack, "set"):
            return
        if own := stack.get():
            self._runs = own
        else:
            stack.set(self._runs)

    def abandon(self) -> None:
        """Keep MLflow from ending its run when Python exits, which takes minutes if its server is down."""
        for name in ("_safe_end_run", "end_run"):
            if end := getattr(sys.modules.get(self.MODULE), name, None):
                atexit.unregister(end)
