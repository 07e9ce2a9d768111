"""A watch that notes what a run tells it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from decentral import logs, runner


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
