"""What waits for ``DECENTRAL_ALL_CASES=1``: statistical studies of quality, repetitions of a case, and the model above 2 GiB.

A test that protects users' work, or that alone finds some fault, never waits.
"""

import os
from itertools import combinations, product

import pytest

ALL_CASES = os.environ.get("DECENTRAL_ALL_CASES") == "1"


def long(*values):
    """Return a case of `pytest.mark.parametrize` that waits."""
    return pytest.param(*values, marks=pytest.mark.long)


def repetitions(usual, most):
    """Return how often to repeat a case, as with other seeds."""
    if ALL_CASES:
        return most
    return usual


def covering(*axes):
    """Return cases that have every value of two axes, or every pair of values of more. With all cases, return the product."""
    axes = [list(axis) for axis in axes]
    if ALL_CASES:
        return list(product(*axes))
    if len(axes) == 2:
        return [tuple(axis[number % len(axis)] for axis in axes) for number in range(max(map(len, axes)))]

    positions = product(*(range(len(axis)) for axis in axes))
    pairs = {position: set(combinations(enumerate(position), 2)) for position in positions}
    missing = set().union(*pairs.values())
    cases = []
    while missing:
        best = max(pairs, key=lambda position: len(pairs[position] & missing))
        missing -= pairs[best]
        cases.append(tuple(axis[index] for axis, index in zip(axes, best, strict=True)))
    return cases


def pytest_configure(config):
    config.addinivalue_line("markers", "long: runs only with DECENTRAL_ALL_CASES=1")


def pytest_collection_modifyitems(config, items):
    if ALL_CASES or config.getoption("--repeat-failures"):
        return
    config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
    items[:] = [item for item in items if not item.get_closest_marker("long")]
