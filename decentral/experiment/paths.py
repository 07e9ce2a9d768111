"""Expand `~` and environment variables in the paths of a configuration."""

import glob
import os
import re
from typing import Any

from decentral.data import site_paths
from decentral.errors import ConfigError
from decentral.experiment.graphs import topologies

VARIABLE = re.compile(
    r"""
    \$ (?P<plain> [A-Za-z_]\w* )
    | \$\{ (?P<braced> [A-Za-z_]\w* ) (?: :- (?P<default> (?: [^{}] | \$\{ [^{}]* \} )* ) )? \}
    | \$\{ [^}]* \}?  # Any other form is refused.
    """,
    re.ASCII | re.VERBOSE,
)
REFERENCE = re.compile(r"(.+\.py)(:.+)")
PATH_KEYS = {"out", "x0", "graph.weights", "graph.weights.matrix", *(f"data.{key}" for key in site_paths.FILE_KEYS)}
CODE_TABLES = ("algorithm", "problem", "data", "record", "network")
"""The tables in which "file.py:name" refers to a file."""


def expanded(path: str, key: str) -> str:
    """Return a path with `~`, `$NAME`, `${NAME}` and `${NAME:-default}` replaced, unless it exists as written.

    Raises:
        ConfigError: If a variable is not set, or has another form. The message names it and `key`.
    """
    if not _has_marks(path) or _exists(path):
        return path
    return _filled(path, key, 0, len(path), begins_path=True)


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


def _filled(path: str, key: str, start: int, end: int, begins_path: bool) -> str:
    """Expand path[start:end], which is the whole path or the default of a variable."""
    filled = ""
    position = start
    for variable in VARIABLE.finditer(path, start, end):
        filled += path[position : variable.start()]
        filled += _value_of(variable, key, begins_path and variable.start() == start)
        position = variable.end()
    return os.path.expanduser(filled + path[position:end])


def _value_of(variable: re.Match[str], key: str, begins_path: bool) -> str:
    path = variable.string
    name = variable["plain"] or variable["braced"]
    if name is None:
        if _is_on_disk(variable):
            return variable[0]
        raise ConfigError(
            f'{key} = "{path}": cannot expand {variable[0]}: write a variable as $NAME, ${{NAME}} or ${{NAME:-default}}'
        )
    value = os.environ.get(name)
    if not value and variable["default"] is not None:
        return _filled(path, key, variable.start("default"), variable.end("default"), begins_path)
    if value == "" and begins_path:  # "$SCRATCH/runs" would be "/runs".
        raise ConfigError(f'{key} = "{path}": the environment variable {name} is empty: set it, or write the path out')
    if value is not None:
        return value
    if _is_on_disk(variable):
        return variable[0]
    raise ConfigError(f'{key} = "{path}": the environment variable {name} is not set: export it, or write the path out')


def _is_on_disk(variable: re.Match[str]) -> bool:
    """Whether the "$" belongs to the name of an existing file or folder, and does not begin the path."""
    path = variable.string
    rest_of_name = path[variable.end() :].partition("/")[0]
    entry = path[: variable.end()] + rest_of_name
    return variable.start() > 0 and _exists(os.path.expanduser(entry))
