"""A watch that notes what a run tells it."""

import logging
from collections.abc import Callable
from typing import Any

from decentral import logs, runner
from decentral.experiment.from_python import as_experiment
from decentral.runner.driver import run_as_requested
from decentral.runner.resuming.checkpoint_choice import Request


def run_or_stop(experiment, watch=None, ranks=None, try_remedies=True, **flags) -> runner.Outcome:
    """Run as the command does, which also gets the outcome of an interrupted run."""
    return run_as_requested(as_experiment(experiment), Request.of_user(**flags), watch, ranks, try_remedies)


class Watch(runner.Silent):
    """Keeps what a run says, and does something once, after `after` rounds."""

    def __init__(self, after: int = 0, do: Callable[[], object] | None = None):
        self.said: list[str] = []
        self.first, self.after, self.do = -1, after, do

    def say(self, sentence: str) -> None:
        self.said.append(sentence)

    def start(self, record: dict[str, Any], first: int, rounds: int) -> None:
        self.first = first

    def progress(self, k: int, row: Any) -> None:
        if self.do is not None and k > self.after:
            do, self.do = self.do, None
            do()


def fail() -> None:
    raise RuntimeError("the power failed")


class Warner(runner.Silent):
    """A watch that issues warnings as `RunWarning`, which `run` also does without a watch."""

    def say(self, sentence):
        if sentence.startswith("warning: "):
            logs.to_warnings(logging.WARNING, sentence.removeprefix("warning: "))
