"""Heuristics that detect a probable misreading of a table. They report evidence, and the caller decides what to do."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from decentral.errors import listed

YEARS = range(1800, 2101)


def are_names(first: Sequence[float], columns: Sequence[Sequence[float]]) -> bool:
    """Return whether the numbers of a first row may name the columns below them, as years and wavelengths do."""
    if len(first) < 2 or len(set(first)) < len(first):
        return False
    pairs = list(zip(first, columns, strict=True))
    is_new = not any(number in column for number, column in pairs)
    are_years = all(number in YEARS for number in first)
    steps = np.diff(first)
    evenly_spaced = len(first) > 2 and np.allclose(steps, steps[0])
    unusual = sum(_is_unusual(number, column) for number, column in pairs)
    return (is_new and (are_years or evenly_spaced)) or 2 * unusual > len(first)


def _is_unusual(number: float, column: Sequence[float]) -> bool:
    """Return whether a number lies far outside a column's range, or is an integer while most of the column is not."""
    if len(column) < 4:
        return False
    low, high = min(column), max(column)
    is_far = not low - (high - low) <= number <= high + (high - low)
    wholes = sum(value.is_integer() for value in column)
    return is_far or (number.is_integer() and 4 * wholes < len(column))


def codings(labels: Mapping[str, Sequence[Any]]) -> str:
    """Return a message if sites seem to write the same classes with different labels, or "".

    That is so if no site has more than two of three or four labels, or if some count their classes from 0 and others from 1.

    Args:
        labels: The different labels of each site, sorted.
    """
    sites: dict[tuple[Any, ...], list[str]] = {}
    for site, own in labels.items():
        sites.setdefault(tuple(own), []).append(site)
    most = max(map(len, sites))
    total = len({label for own in sites for label in own})
    two_classes = most == 2 and total in (3, 4)
    shifted = most > 2 and total == most + 1 and {tuple(range(most)), tuple(range(1, total))} <= sites.keys()
    if not (two_classes or shifted):
        return ""
    found = [f"{listed(own, 5)} in {listed(names, 3)}" for own, names in sites.items()]
    return f"the sites have different labels: {'; '.join(found)}. If these mean the same classes, use the same labels at all sites"
