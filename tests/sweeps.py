"""Tests that repeat a slow experiment for many cases take a fixed part of them, unless ``DECENTRAL_ALL_CASES=1`` is set."""

import os
from collections import Counter

ALL_CASES = os.environ.get("DECENTRAL_ALL_CASES") == "1"


def pytest_configure(config):
    config.addinivalue_line("markers", "sweep(every): run one in so many cases, or all with DECENTRAL_ALL_CASES=1")
    config.addinivalue_line("markers", "long: cannot be divided, and runs only with DECENTRAL_ALL_CASES=1")


def pytest_collection_modifyitems(config, items):
    if ALL_CASES or config.getoption("--repeat-failures"):
        return
    seen = Counter()
    omitted = {item for item in items if item.get_closest_marker("long")}
    for item in items:
        if marker := item.get_closest_marker("sweep"):
            if seen[item.function] % marker.kwargs["every"]:
                omitted.add(item)
            seen[item.function] += 1
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
