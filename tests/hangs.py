"""End a job in which a test on ranks hangs, and name that test.

A rank that waits inside MPI cannot be interrupted by an exception, so each rank prints its stacks and exits.
A test that needs longer says so with ``@pytest.mark.time_limit(seconds)``. The limit includes its fixtures.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
from collections.abc import Generator

import pytest

from decentral.launcher import launched

SECONDS = 100
STDERR = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"time_limit(seconds): this test on ranks may take longer than {SECONDS} s")
    config.stash[STDERR] = os.dup(sys.__stderr__.fileno())  # pytest redirects the original during a test


def pytest_unconfigure(config: pytest.Config) -> None:
    os.close(config.stash[STDERR])


def give_up(message: str, stderr: int) -> None:
    """Print the message, and exit with the stacks after a second, in which the other ranks print theirs."""
    os.write(stderr, message.encode())
    faulthandler.dump_traceback_later(1, exit=True, file=stderr)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if launched() < 2:
        return (yield)

    seconds = SECONDS
    marker = item.get_closest_marker("time_limit")
    if marker is not None:
        seconds = marker.args[0]

    stderr = item.config.stash[STDERR]
    message = f"\nFAILED {item.nodeid} - it did not end within {seconds} s\n"
    timer = threading.Timer(seconds, give_up, (message, stderr))
    timer.start()
    # Unlike the timer, this works while a call holds the GIL. The stack then names the test.
    faulthandler.dump_traceback_later(seconds + 5, exit=True, file=stderr)
    try:
        return (yield)
    finally:
        timer.cancel()
        faulthandler.cancel_dump_traceback_later()
