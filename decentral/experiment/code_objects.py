"""Replace the classes and functions among Python values by the names that a configuration has for them."""

from __future__ import annotations

import dataclasses
import inspect
from contextlib import suppress
from typing import Any

from decentral.errors import ConfigError
from decentral.registry import built_in_name, objects, own_function
from decentral.registry.fingerprint import fingerprint, is_library
from decentral.registry.seeding import call_seeded

BUILD_A_MODULE = ("task", "model", "loss")
"""The keys whose functions `predict` and `export` call again, possibly in another process."""


def with_names(value: Any, key: Any = "") -> Any:
    """Return the value of a key with a name for each class and function in it, and a table for each component."""
    if isinstance(value, dict):
        return {_key(inner): with_names(entry, inner) for inner, entry in value.items()}
    if type(value) in (list, tuple):
        return type(value)(with_names(entry, key) for entry in value)
    if callable(value):
        return name_of(value, str(key))
    if dataclasses.is_dataclass(value) and hasattr(type(value), "name"):
        return _table_of(value)
    return value


def name_of(code: Any, key: str = "") -> str:
    """Return the name of a class or callable."""
    if name := built_in_name(code):
        return name
    if key.rpartition(".")[2] in BUILD_A_MODULE and (reference := _in_file(code)):
        return reference
    return objects.register(code)


def _key(key: Any) -> Any:
    """A class as a key of study.methods stands for its name."""
    if isinstance(key, type):
        return objects.shown(name_of(key))
    return key


def _table_of(component: Any) -> dict[str, Any]:
    """Return the table of an instance such as `Quantize(bits=4)`, without the fields that have their defaults."""
    table = {"name": name_of(type(component))}
    for field in dataclasses.fields(component):
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        if field.init and repr(getattr(component, field.name)) != repr(default):
            table[field.name] = with_names(getattr(component, field.name), field.name)
    return table


def _in_file(function: Any) -> str:
    """Return "file.py:function" if running that file gives the same function, with the same globals. Else return ""."""
    if not inspect.isfunction(function) or function.__module__ == "__main__":
        return ""
    if is_library(function.__module__) or not function.__qualname__.isidentifier():
        return ""
    reference = f"{inspect.getfile(function)}:{function.__name__}"
    with suppress(ConfigError):
        if fingerprint(call_seeded(0, lambda: own_function(reference, reference))) == fingerprint(function):
            return reference
    return ""
