"""The built-in classes from which a user's method derives, and what it has changed of them."""

from annotationlib import Format, get_annotations
from typing import Any


def is_built_in(kind: type) -> bool:
    return kind.__module__.startswith("decentral.algorithms.")


def own_annotations(kind: type) -> dict[str, Any]:
    """Return the annotations in the body of a class. They may use names that are not defined."""
    return get_annotations(kind, format=Format.FORWARDREF)


def _classes(method: Any) -> tuple[type, ...]:
    """Return the class of a method and its bases, the nearest first. `method` may be that class."""
    if isinstance(method, type):
        return method.__mro__
    return type(method).__mro__


def lineage(method: Any) -> list[str]:
    """Return the names of the built-in methods among the class of a method and its bases, the nearest first."""
    names = [vars(kind).get("name") for kind in _classes(method) if is_built_in(kind)]
    return [name for name in names if isinstance(name, str)]


def built_in_recursion(method: Any) -> type | None:
    """Return the built-in class whose rounds a method runs, or None if it has a user's `round`."""
    for kind in _classes(method):
        if is_built_in(kind):
            return kind
        if "round" in vars(kind):
            break
    return None


def is_own_key(method: Any, key: str) -> bool:
    """Whether a user's class declares this field, and so has chosen its meaning and its default."""
    for kind in _classes(method):
        if key in own_annotations(kind):
            return not is_built_in(kind)
    return False
