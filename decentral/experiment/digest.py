"""The canonical form of a configuration, whose hash names its run folder. A change here hides the runs that users have stored."""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from decentral import problems
from decentral.data import image_folders, site_paths, sites
from decentral.data.dataset import PENALIZED
from decentral.data.table_migration import FLAT_READER, rules_of
from decentral.errors import ConfigError
from decentral.experiment import starts
from decentral.experiment.graphs import topologies
from decentral.experiment.site_files import file_digest
from decentral.registry import from_here
from decentral.releases import Former
from decentral.roles import Hashed, Roles, flat, put

OBJECTIVE = "data.objective"
BENCHMARK: Final = "benchmark"
POOLED: Final = "pooled"
OBJECTIVES = (problems.AUTO, POOLED, BENCHMARK)
"""The values of data.objective; see `own_data`."""
BY_FORMAT: Final = Former.OBJECTIVE_BY_FORMAT.release
"""The objective of a stored run whose defaults depended on the format of the user's data; see `meanings`.

Stored configurations and digests spell it as a release number, so its value must stay.
"""
ONCE_IMPLIED = (("encoding", "cp1252"), ("encoding", "utf-16"), ("spelling", "exact"))
"""Parameters of a graph file that earlier releases applied unasked. They stay out of the digest, so such runs keep their folders."""


def canonical(table: dict[str, Any], roles: Roles, objective: str, sites_digest: str) -> str:
    """Return a configuration as JSON, without the keys that their roles leave out. `table` is changed.

    A file that it names (data, graph, algorithm or PyTorch model) is represented by the digest of its content.
    """
    implied = once_implied(flat(table))
    data = dict(table.get("data", {}))
    for key in roles.outside(Hashed.IN_DIGEST):
        put(table, key, None)
    table |= {key: value for key, value in table.pop("transport").items() if value}  # It is hashed at the top level.
    table["device"] = table["device"].partition(":")[0]
    if table["device"] == "cpu":  # keeps the digests of releases without this key
        del table["device"]
    for key, value in implied.items():
        put(table, key, value)
    if objective != POOLED:  # These keep the digests of earlier releases.
        put(table, OBJECTIVE, None)
    if objective in (problems.AUTO, BY_FORMAT):
        table["defaults"] = BY_FORMAT
    if per_agent := sites.is_per_agent(data):
        table["data"]["path"] = sites_digest
        if isinstance(test := data.get("test"), str):
            table["data"]["test"] = "per agent" if site_paths.is_pattern(test) else "one file"
        table["data"].pop("labels", None)  # the digest of the sites covers them
        table["data"].pop("test_labels", None)
    for key in () if per_agent else site_paths.FILE_KEYS:
        if key not in table.get("data", {}) or (key == "test" and not isinstance(table["data"][key], str)):
            continue
        table["data"][key] = _data_content(key, Path(str(table["data"][key])), data.get("reader"))
    if starts.is_file(table["x0"]):
        table["x0"] = file_digest(table["x0"])
    table["record"]["metrics"] = [_by_content(metric) for metric in table["record"]["metrics"]]
    topology = table["graph"]["topology"]
    if topology.startswith("file:"):
        table["graph"]["topology"] = file_digest(str(topologies.from_file.find(topology.removeprefix("file:"))))
        params = table["graph"]["params"]
        table["graph"]["params"] = {key: params[key] for key in params if (key, params[key]) not in ONCE_IMPLIED}
    weights = table["graph"]["weights"]
    if isinstance(weights, dict) and isinstance(weights.get("matrix"), str):
        weights["matrix"] = file_digest(weights["matrix"])
    for section in ("algorithm", "problem", "data", "network"):
        if section in table:
            table[section] = _by_content(table[section])
    return json.dumps(table, sort_keys=True, separators=(",", ":"))


def of(canonical_form: str) -> str:
    """Return the eight digits in the name of a run folder."""
    return _sha256(canonical_form.encode())[:8]


def once_implied(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return how earlier releases wrote the keys that ask for what they did unasked. None stands for no key."""
    implied = _implied_for_own_loss(settings)
    if settings.get("data.reader") in (FLAT_READER, Former.PARTS_BY_NAME.release):
        implied["data.reader"] = None
    return implied


def _implied_for_own_loss(settings: Mapping[str, Any]) -> dict[str, Any]:
    intercept = settings.get("data.intercept")
    if settings.get("problem.name") in problems.NAMES or settings.get("problem.precondition") is not False:
        return {}
    if intercept not in (False, PENALIZED):
        return {}
    return {"problem.precondition": None, "data.intercept": intercept == PENALIZED or None}


def _by_content(value: Any) -> Any:
    """The value with "file.py:Class", wherever it stands, replaced by the digest of the file and the class."""
    if isinstance(value, dict):
        return {key: _by_content(inner) for key, inner in value.items()}
    path, colon, attribute = value.rpartition(":") if isinstance(value, str) else ("", "", "")
    return file_digest(path) + colon + attribute if path.endswith(".py") else value


def _data_content(key: str, path: Path, reader: Any) -> str:
    """The digest of the file, or folder of images, that a key of [data] names."""
    if key == "labels" and not path.exists():
        raise ConfigError(f'data.labels: there is no file "{path}"{from_here(str(path))}. For a column, set data.label')
    images = image_folders.files_in(path, rules_of(reader)) if path.is_dir() else []
    if not images and (path.is_dir() or {*"{*"} & {*str(path)} and not path.exists()):
        why = "it is not a regular file" if path.is_dir() else "there is no such file"
        raise ConfigError(
            f'cannot read "{path}": {why}. Give one file, a folder with a folder of images for each '
            f'class, or one file per agent, as in data.{key} = "clients/{site_paths.AGENT}.csv"'
        )
    listing = "".join(f"{file.relative_to(path)} {file_digest(file)}\n" for file in images)
    return _sha256(listing.encode()) if images else file_digest(path)


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
