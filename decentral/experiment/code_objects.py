"""The names that a configuration has for classes and functions, and the tables of components."""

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


def name_of(code: Any, key: str = "") -> str:
    """Return the name of a class or callable."""
    if name := built_in_name(code):
        return name
    if key.rpartition(".")[2] in BUILD_A_MODULE and (reference := _in_file(code)):
        return reference
    return objects.register(code)


def table_of(component: Any) -> dict[str, Any]:
    """Return the table of an instance such as `Quantize(bits=4)`, without the fields that have their defaults."""
    table: dict[str, Any] = {"name": name_of(type(component))}
    for field in dataclasses.fields(component):
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        if field.init and repr(getattr(component, field.name)) != repr(default):
            table[field.name] = getattr(component, field.name)
    return table


def _in_file(function: Any) -> str:
    """Return "file.py:function" if running that file gives the same function, with the same globals. Else return ""."""
    if not inspect.isfunction(function) or function.__module__ == "__main__":
        return ""
    if is_library(function.__module__) or not function.__qualname__.isidentifier():
        return ""
    reference = f"{inspect.getfile(function)}:{function.__name__}"
    with suppress(ConfigError):
        if fingerprint(call_seeded(0, lambda: own_function(reference, reference))).whole == fingerprint(function).whole:
            return reference
    return ""
