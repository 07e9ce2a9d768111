"""Expand `~` and environment variables in the paths of a configuration."""

from __future__ import annotations

import glob
import os
import re
from typing import Any

from decentral.data import site_paths
from decentral.errors import ConfigError
from decentral.experiment.graphs import topologies

VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([^}]+)\})", re.ASCII)
REFERENCE = re.compile(r"(.+\.py)(:.+)")
PATH_KEYS = {"out", "x0", "graph.weights", "graph.weights.matrix", *(f"data.{key}" for key in site_paths.FILE_KEYS)}
CODE_TABLES = ("algorithm", "problem", "data", "record")
"""The tables in which "file.py:name" refers to a file."""


def expanded(path: str, key: str) -> str:
    """Return a path with `~`, `$NAME` and `${NAME}` replaced, unless it exists as written.

    Raises:
        ConfigError: If a variable is not set. The message names it and `key`.
    """
    if not _has_marks(path) or _exists(path):
        return path
    filled = VARIABLE.sub(lambda variable: _value_of(variable, key), path)
    return os.path.expanduser(filled)


def with_expanded_paths(value: Any, key: str = "") -> Any:
    """Return the value of a dotted key with all paths in it expanded. Without a key, it is a whole configuration."""
    if isinstance(value, dict):
        return {name: with_expanded_paths(inner, f"{key}.{name}".lstrip(".")) for name, inner in value.items()}
    if isinstance(value, list) and key == "record.metrics":
        return [with_expanded_paths(metric, key) for metric in value]
    if not isinstance(value, str) or not _has_marks(value):
        return value
    if key in PATH_KEYS:
        return expanded(value, key)
    if key == "graph.topology":
        return expanded_graph(value, key)
    may_name_code = key.partition(".")[0] in CODE_TABLES and not key.endswith(".label")
    if may_name_code and (reference := REFERENCE.fullmatch(value)):
        return expanded(reference[1], key) + reference[2]
    return value


def expanded_graph(spec: str, key: str) -> str:
    """Expand the path in "file:PATH", "PATH,component=largest" or "file.py:function"."""
    path, _ = topologies.file_params(spec.removeprefix("file:"))
    if reference := REFERENCE.fullmatch(path):
        path = reference[1]
    return spec.replace(path, expanded(path, key), 1)


def _has_marks(text: str) -> bool:
    return "~" in text or "$" in text


def _exists(path: str) -> bool:
    """Whether a path exists. A pattern with {agent} does if a file matches it."""
    pattern = site_paths.FIELD.sub("*", glob.escape(path))
    return any(glob.iglob(pattern))


def _value_of(variable: re.Match[str], key: str) -> str:
    path = variable.string
    name = variable[1] or variable[2]
    value = os.environ.get(name)
    if value == "" and variable.start() == 0:  # "$SCRATCH/runs" would be "/runs".
        raise ConfigError(f'{key} = "{path}": the environment variable {name} is empty: set it, or write the path out')
    if value is not None:
        return value
    rest_of_name = path[variable.end() :].partition("/")[0]
    entry = path[: variable.end()] + rest_of_name
    if variable.start() > 0 and _exists(os.path.expanduser(entry)):  # The "$" belongs to a name on the disk.
        return variable[0]
    raise ConfigError(f'{key} = "{path}": the environment variable {name} is not set: export it, or write the path out')
