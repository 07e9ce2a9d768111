"""The files of a run in which each agent has its own, data.path = "clients/{agent}.csv", and their digest."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from decentral.data.site_paths import AGENT, FILE_KEYS, file_of, is_pattern, unclaimed
from decentral.errors import ConfigError, listed
from decentral.registry import from_here
from decentral.state import Array


class SiteTable(dict[str, Any]):
    """The table [data] of a run whose ranks have hashed their own files. Copies of the `Experiment` share it, and open no file.

    Attributes:
        digest: The digest of all files.
        agents: The agents with which the run begins.
        ranks: The rank that has hashed the files of each agent.
        by_agent: The `site_digests` of each agent.
        loaded: The data that this rank has read, which later attempts of the run reuse.
    """

    def __init__(self, table: Mapping[str, Any], digest: str, agents: Array, ranks: Array):
        super().__init__(table)
        self.digest, self.agents, self.ranks = digest, agents, ranks
        self.by_agent: dict[int, dict[str, str]] = {}
        self.loaded: Any = None


def site_digest(table: Mapping[str, Any], node: str, nodes: Sequence[str]) -> str:
    """The digest of the name and files of one of the `nodes`. Raises ConfigError."""
    return site_digests(table, node, nodes)["all"]


def site_digests(table: Mapping[str, Any], node: str, nodes: Sequence[str]) -> dict[str, str]:
    """The `site_digest` as "all", and as "training" one that covers neither the name nor the test files."""
    by_key: dict[str, list[str]] = {key: [] for key in FILE_KEYS}
    for key, parts in by_key.items():
        if isinstance(table.get(key), str):
            path = file_of(table[key], node)
            try:
                if path.is_dir():
                    parts += [
                        f"{one.relative_to(path)} {_content(one)}" for one in sorted(path.glob("*/*")) if one.is_file()
                    ]
                elif path.exists() and not path.is_file():
                    raise ConfigError(f'cannot read "{path}": it is not a regular file')
                else:
                    parts.append(_content(path))
            except FileNotFoundError:
                why = f"{AGENT} stands for the name of each node" if is_pattern(table[key]) else "every host needs it"
                if key == "path" and (others := unclaimed(table, nodes)):
                    why += f". These files have no node: {listed(others, 5)}"
                    if node == "0":
                        why += ". If they count from 1, write {agent+1}; for leading zeros, {agent:02d}"
                raise ConfigError(
                    f'there is no file "{path}"{from_here(str(path))} for agent {node}; in data.{key}, {why}'
                ) from None
            except (OSError, ValueError) as error:
                raise ConfigError(f'cannot read "{path}": {getattr(error, "strerror", None) or error}') from None
    return {"all": combined(chain([node], *by_key.values())), "training": combined(by_key["path"] + by_key["labels"])}


def combined(parts: Iterable[str]) -> str:
    return hashlib.sha256(json.dumps([*parts]).encode()).hexdigest()


def _content(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
