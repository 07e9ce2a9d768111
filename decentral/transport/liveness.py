"""What a watchdog has learned from heartbeats: which ranks are silent, and which have been working for how long."""

import time
from dataclasses import dataclass

WORKS, WAITS = 0, 1
STEPS = 2
"""A rank sends this without a request while its `local_work` takes long."""
LONGEST_RETRY = 120.0
"""Linux waits at most this many seconds before it sends a lost TCP segment again."""


def silence_of_outage(seconds: float) -> float:
    """Return for how long an outage of this length can silence a connection.

    TCP doubles its pause after each lost attempt, so the first one after an outage may come as late again.
    """
    resumption = 3.0  # for address resolution, and for the answer of the other watchdog
    return seconds + min(seconds, LONGEST_RETRY) + resumption


class LocalWork:
    """Shows the watchdog that this rank computes, so that no other rank takes a long computation for a hang.

    As a context manager it marks a block that is certain to end, such as compiled local steps. Work that calls the
    user's code can hang, so it reports each batch with `advance` instead.

    Attributes:
        since: When the marked block began, or None outside one.
        batches: The number of calls of `advance`.
        batches_since: When the first batch of this round was reported, or None.
    """

    since: float | None = None
    batches = 0
    batches_since: float | None = None

    def begin_round(self) -> None:
        self.batches_since = None

    def advance(self) -> None:
        self.batches += 1
        if self.batches_since is None:
            self.batches_since = time.monotonic()

    def __enter__(self) -> None:
        self.since = time.monotonic()

    def __exit__(self, *error: object) -> None:
        self.since = None


local_work = LocalWork()


@dataclass
class Answers:
    """A rank's latest series of equal answers (WORKS or WAITS), with the times of the first and the last."""

    activity: int
    first: float
    last: float


class Liveness:
    """The heartbeats of the ranks of one communicator.

    Attributes:
        asked: For each rank that owes a heartbeat, the time of the request.
        heard: For each rank that has answered during the current wait, its answers.
    """

    def __init__(self) -> None:
        self.asked: dict[int, float] = {}
        self.heard: dict[int, Answers] = {}

    def is_due(self, rank: int, now: float, interval: float) -> bool:
        """Return whether to ask a rank again. It gets one request at a time."""
        if rank in self.asked:
            return False
        return rank not in self.heard or now - self.heard[rank].last >= interval

    def record(self, rank: int, activity: int, now: float, promptly: float) -> None:
        """Note an answer. One that took more than `promptly` seconds starts a new series, as an outage may have held it up."""
        delay = now - self.asked.pop(rank, now)
        answers = self.heard.get(rank)
        if answers is None or answers.activity != activity or delay > promptly:
            self.heard[rank] = Answers(activity, now, now)
        else:
            answers.last = now

    def silence(self, rank: int, now: float) -> float:
        """Return the seconds for which a rank has owed a heartbeat."""
        return now - self.asked.get(rank, now)

    def works(self, rank: int, at_least: float = 0.0) -> bool:
        """Return whether a rank's latest answers say that it works, and span `at_least` seconds."""
        answers = self.heard.get(rank)
        return answers is not None and answers.activity == WORKS and answers.last - answers.first >= at_least
