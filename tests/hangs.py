"""End a job in which a test on ranks hangs, and name that test.

A rank that waits inside MPI cannot be interrupted by an exception, so each rank prints its stacks and exits.
A test that needs longer says so with ``@pytest.mark.time_limit(seconds)``. The limit includes its fixtures.
"""

import faulthandler
import threading
from collections.abc import Generator

import pytest

from decentral.launcher import launched
from tests.failures import STDERR, announce

SECONDS = 100


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"time_limit(seconds): this test on ranks may take longer than {SECONDS} s")


def give_up(item: pytest.Item, seconds: float) -> None:
    """Name the test, and exit with the stacks after a second, in which the other ranks print theirs."""
    announce(item.config, item.nodeid, f"it did not end within {seconds} s")
    faulthandler.dump_traceback_later(1, exit=True, file=item.config.stash[STDERR])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if launched() < 2:
        return (yield)

    seconds = SECONDS
    marker = item.get_closest_marker("time_limit")
    if marker is not None:
        seconds = marker.args[0]

    timer = threading.Timer(seconds, give_up, (item, seconds))
    timer.start()
    # Unlike the timer, this works while a call holds the GIL. The stack then names the test.
    faulthandler.dump_traceback_later(seconds + 5, exit=True, file=item.config.stash[STDERR])
    try:
        return (yield)
    finally:
        timer.cancel()
        faulthandler.cancel_dump_traceback_later()
