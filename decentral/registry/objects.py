"""The names by which a configuration refers to classes and functions in memory, such as those of a notebook.

A name is "object-DIGEST:Name", in place of "file.py:Name". It is valid in this process and in those that it forks.
"""

import re
from functools import partial
from types import SimpleNamespace
from typing import Any

from decentral.errors import ConfigError
from decentral.registry.fingerprint import Fingerprint, fingerprint

DIGITS = 12
PREFIX = re.compile(rf"\bobject-[0-9a-f]{{{DIGITS}}}:")
_modules: dict[str, SimpleNamespace] = {}
_fingerprints: dict[int, Fingerprint] = {}


def register(value: Any) -> str:
    """Return the name of a class or callable. It changes with the code, and with the values that the code reads.

    Objects that differ only in what their digest cannot see, such as a connection to a database, get consecutive names.
    """
    found = fingerprint(value)
    number = int(found.whole[:DIGITS], 16)
    while not _fingerprints.setdefault(number, found).matches(found):
        number += 1
    module = f"object-{number:0{DIGITS}x}"
    name = own_name(value)
    setattr(_modules.setdefault(module, SimpleNamespace()), name, value)
    return f"{module}:{name}"


def own_name(value: Any) -> str:
    """Return the name of a class or function, or that of the class of another callable."""
    if isinstance(value, partial) and not hasattr(value, "__name__"):
        return own_name(value.func)
    name = str(getattr(value, "__name__", "")).strip("<>")
    return name if name.isidentifier() else type(value).__name__


def is_object(reference: str) -> bool:
    return PREFIX.match(reference) is not None


def shown(text: str) -> str:
    """Return a text with the plain name of each object in it."""
    return PREFIX.sub("", text)


def module(name: str, what: str) -> SimpleNamespace:
    """Return what stands for the file of an object. `name` is the part before the colon. Raises ConfigError."""
    if name not in _modules:
        raise ConfigError(
            f"{what} is an object of another Python process: use it from the script or notebook that defines it, "
            'or move it to a file and give "file.py:name"'
        )
    return _modules[name]


def load(reference: str) -> Any:
    name, _, attribute = reference.partition(":")
    return getattr(module(name, f'"{reference}"'), attribute)
