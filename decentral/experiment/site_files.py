"""The files of a run in which each agent has its own, data.path = "clients/{agent}.csv", and their digest."""

import hashlib
import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from decentral.data import image_folders
from decentral.data.rank_samples import RankSamples
from decentral.data.site_paths import AGENT, FILE_KEYS, file_of, is_pattern, unclaimed
from decentral.data.table_migration import rules_of
from decentral.errors import ConfigError, listed
from decentral.registry import from_here
from decentral.state import Array


@dataclass(frozen=True, eq=False)
class Sites:
    """The files of a run whose ranks have each hashed their own.

    Attributes:
        agents: The agents with which the run begins.
        ranks: The rank that has hashed the files of each agent.
        own_agents: The agents whose files this process has hashed.
        by_agent: The `site_digests` of each agent.
        loaded: The data that this rank has read, by the table [data] as text. Later attempts of the run reuse them.
    """

    agents: Array
    ranks: Array
    own_agents: list[int]
    by_agent: dict[int, dict[str, str]]
    loaded: dict[str, Any] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        return combined(digests["all"] for digests in self.by_agent.values())


def site_digests(
    table: Mapping[str, Any], node: str, nodes: Sequence[str], samples: RankSamples | None = None
) -> dict[str, str]:
    """The digest of a node's name and files as "all", and of its training files as "training". Raises ConfigError."""
    if samples is not None:
        digest = samples.digest(table, node)
        return {"all": combined([node, digest]), "training": digest}
    by_key: dict[str, list[str]] = {key: [] for key in FILE_KEYS}
    for key, parts in by_key.items():
        if not isinstance(table.get(key), str):
            continue
        path = file_of(table[key], node)
        if os.path.isdir(path):
            images = image_folders.files_in(path, rules_of(table.get("reader")))
            parts += [f"{one.relative_to(path)} {file_digest(one)}" for one in images]
        else:
            parts.append(file_digest(path, partial(_if_missing, table, key, node, nodes)))
    return {"all": combined(chain([node], *by_key.values())), "training": combined(by_key["path"] + by_key["labels"])}


def combined(parts: Iterable[str]) -> str:
    return hashlib.sha256(json.dumps([*parts]).encode()).hexdigest()


def _if_missing(table: Mapping[str, Any], key: str, node: str, nodes: Sequence[str]) -> str:
    why = f"{AGENT} stands for the name of each node" if is_pattern(table[key]) else "every host needs it"
    if key == "path" and (others := unclaimed(table, nodes)):
        why += f". These files have no node: {listed(others, 5)}"
        if node == "0":
            why += ". If they count from 1, write {agent+1}; for leading zeros, {agent:02d}"
    return f" for agent {node}; in data.{key}, {why}"


def file_digest(path: str | Path, if_missing: Callable[[], str] = lambda: "") -> str:
    """Return the SHA-256 of a user's file, or raise ConfigError. `if_missing` ends the message for a missing one."""
    try:
        if Path(path).exists() and not Path(path).is_file():
            raise ConfigError(f'cannot read "{path}": it is not a regular file')
        with Path(path).open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except FileNotFoundError:
        raise ConfigError(f'there is no file "{path}"{from_here(str(path))}{if_missing()}') from None
    except (OSError, ValueError) as error:
        raise ConfigError(f'cannot read "{path}": {getattr(error, "strerror", None) or error}') from None
