"""The order in which named nodes become the agents 0 … N−1. Graph files and NetworkX graphs share it."""

import re
from collections.abc import Sequence
from typing import Any


def node_order(names: Sequence[str], how: str = "natural") -> list[int]:
    """Return the index in `names` of each agent. `how` is "natural", "text" or "listed". Integers sort by their value."""
    if how == "listed":
        return list(range(len(names)))
    keys: Sequence[Any] = names
    if all(name.removeprefix("-").isdecimal() for name in names):
        keys = [int(name) for name in names]
    elif how == "natural":
        decimals = all(re.fullmatch(r"-?\d+(\.\d+)?", name) for name in names)
        keys = [(float(name), name) if decimals else natural(name) for name in names]
    return sorted(range(len(keys)), key=keys.__getitem__)


def natural(name: str) -> tuple[list[Any], str]:
    """A sort key in which runs of digits count by their value, n2 before n10, and all else as in `sorted`."""
    parts = re.findall(r"([0-9]{1,100})|(.)", name, re.DOTALL)
    return [("0", int(digits)) if digits else (other, 0) for digits, other in parts], name
