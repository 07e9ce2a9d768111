"""The settings in which the methods of a comparison differ, as text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from decentral.report.reading.groups import Group, listed
from decentral.report.tables.differences import COLUMNS, differing_values


def uneven(together: Sequence[Group], to: Mapping[str, float]) -> list[str]:
    """Return a text such as "momentum: 0.5 for LEAD; 0 for CEDAS" for each setting in which the methods differ.

    A grid that gives each method the same values has none. The target `to` has no effect.
    """
    texts = []
    for key, by_group in differing_values(together).items():
        methods_by_values: dict[str, list[str]] = {}
        for method in dict.fromkeys(group.method for group in by_group):
            values = sorted({value for group, value in by_group.items() if group.method == method})
            methods_by_values.setdefault(" or ".join(values), []).append(method)
        if len(methods_by_values) > 1:
            parts = [f"{values} for {listed(methods)}" for values, methods in methods_by_values.items()]
            texts.append(f"{COLUMNS.get(key, key)}: {'; '.join(parts)}")
    return texts
