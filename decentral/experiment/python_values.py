"""Convert Python values to those of a configuration file. A value that would lose its meaning is refused."""

import dataclasses
import datetime
import os
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any

import numpy as np

from decentral.errors import MAX_DIGITS, ConfigError
from decentral.experiment.code_objects import name_of, table_of
from decentral.networks import task_loading
from decentral.networks.task import Task
from decentral.registry import objects
from decentral.registry.fingerprint import fingerprint

MAX_DEPTH = 100
TOO_DEEP = f"nests lists or tables too deeply: at most {MAX_DEPTH} levels are allowed"
TAKE_CODE = {
    "name", "algorithm", "compressor", "estimator", "problem", "task", "model", "loss", "prox", "prox_value", "data",
    "graph", "topology", "metrics", "log", "intervention",
}  # fmt: skip
"""The keys that load the class or function which they name."""
ALLOWED = "give a number, text, a boolean, or a list or dictionary of these"
BIND_IT = "To pass another object to your function, bind it with functools.partial"


def plain(value: Any, key: str = "", keeps_objects: bool = False, what: str = "the configuration") -> Any:
    """Return a deep copy of the value of a dotted key, or of a whole configuration, that a file can hold.

    NumPy scalars become Python's, mappings become dictionaries, and sequences and arrays become lists. Classes, functions
    and tasks get names. Paths and dates become text.

    Args:
        keeps_objects: Whether NumPy's values, graphs and other objects stay as they are, for a caller that saves them to files.
        what: What holds the value, for the message about a limit.

    Raises:
        ConfigError: If there is any other value.
    """
    return _Conversion(keeps_objects, what).of(value, key, key.count("."))


@dataclasses.dataclass
class _Conversion:
    """One call of `plain`. `tasks` has those that it has named."""

    keeps_objects: bool
    what: str
    tasks: dict[str, Task] = dataclasses.field(default_factory=dict)

    def of(self, value: Any, key: str, depth: int) -> Any:
        if isinstance(value, int) and abs(value) >= 10**MAX_DIGITS:
            raise ConfigError(f"{self.what} has a number of more than {MAX_DIGITS} digits")
        if depth > MAX_DEPTH + 1:  # The code that copies, hashes and writes a configuration is recursive.
            raise ConfigError(f"{self.what} {TOO_DEEP}")
        if type(value) in (str, int, float, bool):
            return value
        is_argument = "params" in key.split(".")
        if value is None and is_argument and not key.endswith("params"):  # The stored configuration would lack it.
            raise ConfigError(f"{key} has None, which a configuration cannot store: leave it out. {BIND_IT}")
        if value is None:
            return None
        if callable(value):
            if is_argument or key.rpartition(".")[2] not in TAKE_CODE:
                raise _refusal(key, f"the class or function {objects.own_name(value)}", is_argument)
            return name_of(value, key)
        if dataclasses.is_dataclass(value) and hasattr(type(value), "name") and not is_argument:
            value = table_of(value)
        if _is_container(value):
            return self._of_container(value, key, depth)
        if self.keeps_objects:
            return value
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind not in "mM" and value.dtype != np.longdouble:
            return self.of(value.tolist(), key, depth)
        return self._of_object(value, key, is_argument)

    def _of_container(self, value: Mapping[Any, Any] | Sequence[Any], key: str, depth: int) -> Any:
        if isinstance(value, Mapping):
            table = {}
            for given, entry in value.items():
                name = self._key(given, key)
                table[name] = self.of(entry, f"{key}.{name}" if key else str(name), depth + 1)
            return table
        entries = [self.of(entry, key, depth + 1) for entry in value]
        if self.keeps_objects and isinstance(value, tuple):  # It may be a node of a graph.
            return tuple(entries)
        return entries

    def _key(self, given: Any, key: str) -> Any:
        if isinstance(given, type) and key.endswith("study.methods"):
            return objects.shown(name_of(given))
        if self.keeps_objects:
            return given
        if type(given) in (str, np.str_):
            return str(given)
        raise ConfigError(f"{key or self.what} has the key {given!r}: give keys that are text, or a list")

    def _of_object(self, value: Any, key: str, is_argument: bool) -> Any:
        if isinstance(value, os.PathLike):
            return os.fspath(value)
        if isinstance(value, datetime.date | datetime.time):  # TOML has these, too.
            return str(value)
        if isinstance(value, Task) and not is_argument:
            return self._name_of_task(value, key)
        if not (is_argument and isinstance(value, Enum)):
            for kind in (str, int, float):
                if isinstance(value, kind):
                    return kind(value.value if isinstance(value, Enum) else value)
        raise _refusal(key, f"of type {type(value).__name__}", is_argument)

    def _name_of_task(self, task: Task, key: str) -> str:
        name = task_loading.register(task)
        other = self.tasks.setdefault(name, task)
        if other is not task and not fingerprint(other).matches(fingerprint(task)):
            raise ConfigError(
                f"{key} has two Task objects that differ only in what a run's name does not cover: "
                "give a function that returns the task, and vary its problem.params"
            )
        return name


def _is_container(value: Any) -> bool:
    """A sparse matrix may be a dictionary too."""
    is_text = isinstance(value, str | bytes | bytearray)
    return isinstance(value, Mapping | Sequence) and not is_text and not hasattr(type(value), "shape")


def _refusal(key: str, description: str, is_argument: bool) -> ConfigError:
    message = f"{key} is {description}, which a configuration cannot store: {ALLOWED}"
    if is_argument:
        message += f". {BIND_IT}"
    return ConfigError(message)
