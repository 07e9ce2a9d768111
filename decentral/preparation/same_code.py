"""Check that all ranks have the same code and configuration. Hosts with private disks each have a copy of them."""

import json
import os
import sys
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError
from decentral.experiment.named_run import NamedRun
from decentral.neighborhood.ranks import Ranks
from decentral.networks.task_loading import is_object
from decentral.preparation.inputs import references
from decentral.registry import objects
from decentral.registry.fingerprint import fingerprint
from decentral.registry.sources import code_files, with_line_ends
from decentral.roles import flat

CALLED_ON_RANK_0 = ("data.name", "graph.topology")
"""Other hosts need not have all files of these functions."""
TEXT_FILES = ("graph.topology", "graph.weights.matrix")
"""Besides code, the line ends of the files of these keys may differ."""


def require(run: NamedRun, ranks: Ranks) -> NamedRun:
    """Raise ConfigError if a rank differs from rank 0 in more than line ends. COLLECTIVE.

    Line ends change the digest of a run, so the result has that of rank 0, and with it the same folder.
    """
    if ranks.size == 1:
        return run
    first = ranks.share(lambda: _description(run))
    ranks.together(lambda: _compare(run, first))
    if is_object(run.experiment.problem_keys.task):
        return run
    return replace(run, agreed=first["canonical"])


def _description(run: NamedRun) -> dict[str, Any]:
    """Describe this rank's copy: its "code", the names in it that every host has, and the canonical "keys"."""
    e = run.experiment
    code = {}
    needed = []
    named_files = []
    for key in TEXT_FILES:
        if isinstance(run.contents.get(key), str):
            named_files.append(Path(str(e.by_key[key]).removeprefix("file:")))
    for key, reference in references(e).items():
        if objects.is_object(reference):
            code[f"{objects.shown(reference)} (of {key})"] = fingerprint(objects.load(reference)).code[:16]
            continue
        named = Path(reference.rpartition(":")[0]).resolve()
        named_files.append(named)
        for path in filter(Path.is_file, code_files(reference)):
            name = f"{_short_name(path, named.parent)} (of {key})"
            code[name] = _text_digest(path)[:16]
            # A package elsewhere may be installed on another host, and is then not listed.
            if key not in CALLED_ON_RANK_0 and named.is_file() and path.parent == named.parent:
                needed.append(name)
    keys = _plain(run.canonical)
    for path in filter(Path.is_file, named_files):
        keys = keys.replace(sha256(path.read_bytes()).hexdigest(), _text_digest(path))
    return {
        "host": os.uname().nodename,
        "code": code,
        "needed": needed,
        "canonical": run.canonical,
        "keys": keys,
        "file_keys": [key for key, content in run.contents.items() if _plain(content) != _plain(e.by_key[key])],
    }


def _plain(value: Any) -> str:
    """Return a value as text without the digests of objects, which may read values that differ between ranks."""
    return objects.shown(str(value))


def _text_digest(path: Path) -> str:
    return sha256(with_line_ends(path.read_bytes(), b"\n")).hexdigest()


def _short_name(path: Path, folder: Path) -> str:
    """Return a name that does not depend on where a host keeps the project."""
    roots = [folder, *(Path(entry).resolve() for entry in sys.path)]
    names = [str(path.relative_to(root)) for root in roots if path.is_relative_to(root)]
    return min(names, key=len, default=str(path))


def _compare(run: NamedRun, first: dict[str, Any]) -> None:
    own = _description(run)
    differs = f"differs between host {own['host']} and host {first['host']} of rank 0"
    remedy = "copy the same files to all hosts. Read what is particular to a site from a data file"
    for name, digest in own["code"].items():
        if first["code"].get(name, digest) != digest:
            raise ConfigError(f"{name} {differs}: {remedy}")
    for one, other in ((first, own), (own, first)):
        for name in one["needed"]:
            if name not in other["code"]:
                raise ConfigError(f"{name} is on host {one['host']}, but not on host {other['host']}: {remedy}")
    if is_object(run.experiment.problem_keys.task):  # Its name is a digest. Loading it tells what differs.
        return
    own_keys = flat(json.loads(own["keys"]))
    first_keys = flat(json.loads(first["keys"]))
    for key in own_keys | first_keys:
        # With a common data file, `run` already has the canonical form of rank 0, so that another value looks like a file's name.
        has_other_value = key in own["file_keys"] and key not in first["file_keys"]
        if has_other_value or own_keys.get(key) != first_keys.get(key):
            raise ConfigError(
                f"{key} = {run.experiment.by_key.get(key)} {differs}: give all hosts the same files and arguments"
            )
