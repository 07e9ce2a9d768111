"""The names under which a report shows the user's own classes and functions."""

import re
from collections.abc import Callable, Iterable
from typing import Any

from decentral.registry.objects import shown

FILE = re.compile(r"^[^:]+\.py:(?=\w)")


def plain_name(reference: str) -> str:
    """Return "make" for "data.py:make", or for an object of that name. Any other name is unchanged."""
    return FILE.sub("", shown(reference))


def with_plain_names(values: Iterable[Any], plain: Callable[[str], str] = plain_name) -> list[Any]:
    """Return the values with a plain name in each text, unless two different ones would then look alike."""
    values = list(values)
    names = {value: plain(value) for value in values if isinstance(value, str)}
    unique = {value: name for value, name in names.items() if list(names.values()).count(name) == 1}
    return [unique.get(value, value) if isinstance(value, str) else value for value in values]
