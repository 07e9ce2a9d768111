"""The processor time of tests. `pytest --record-times FILE` appends it, and `python -m tests.times FILE` sums it up.

A test is charged with its fixtures, with the processes that it has waited for, and with all its ranks.
"""

import os
import sys
from collections import Counter, defaultdict

import pytest

from tests.failures import without_rank
from tests.warm_starts import SERVERS

SLOWEST = 3
"""The tests that are shown for each folder, of those that take at least `NOTABLE` seconds."""
NOTABLE = 1.0


def pytest_addoption(parser):
    parser.addoption("--record-times", metavar="FILE", help="append the processor time of each test to this file")


def processor_seconds(config):
    times = os.times()
    seconds = times.user + times.system + times.children_user + times.children_system
    if SERVERS in config.stash:
        seconds += config.stash[SERVERS].processor_seconds()
    return seconds


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    file = item.config.getoption("--record-times")
    if not file:
        return (yield)
    before = processor_seconds(item.config)
    result = yield
    seconds = processor_seconds(item.config) - before
    with open(item.config.invocation_params.dir / file, "a", encoding="utf-8") as record:
        record.write(f"{seconds:.2f} {without_rank(item.nodeid)}\n")
    return result


def summary(lines):
    """Yield a line for each folder, and below it those of its slowest tests. The cases of a test count together."""
    folders = defaultdict(Counter)
    for line in lines:
        seconds, _, case = line.rstrip("\n").partition(" ")
        folder, _, test = case.partition("[")[0].removeprefix("tests/").partition("/")
        folders[folder][test] += float(seconds)

    total = sum(tests.total() for tests in folders.values())
    yield f"Processor time of the tests: {total:.0f} s"
    for folder in sorted(folders, key=lambda name: folders[name].total(), reverse=True):
        yield f"{folders[folder].total():6.0f} s  tests/{folder}"
        for test, seconds in folders[folder].most_common(SLOWEST):
            if seconds >= NOTABLE:
                yield f"{seconds:12.0f} s  {test}"


if __name__ == "__main__":
    with open(sys.argv[1], encoding="utf-8") as record:
        print("\n".join(summary(record)))
