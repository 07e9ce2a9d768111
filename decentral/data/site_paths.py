"""Map nodes to their files when data.path is a pattern such as "clients/{agent}.csv"."""

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.errors import DataError
from decentral.state import Array

FILE_KEYS = ("path", "test", "labels", "test_labels")
"""The keys of [data] that may name a file."""
AGENT = "{agent}"
FIELD = re.compile(r"\{agent(?:\s*\+\s*(?P<first>\d{1,9}))?(?::0(?P<digits>\d)d?)?\}")
"""{agent}, and for nodes that are numbers {agent+1}, {agent:02d} and {agent+1:02d}."""


def is_pattern(path: Any) -> bool:
    return isinstance(path, str) and FIELD.search(path) is not None


def spellings(pattern: str, node: str) -> list[str]:
    """Return the text that replaces each field of the pattern for this node. Raises DataError."""
    return [_filled(field, node) for field in FIELD.finditer(pattern)]


def _filled(field: re.Match[str], node: str) -> str:
    if field[0] == AGENT:
        return node.replace("/", "_")
    if not node.isdecimal():
        raise DataError(f'{field[0]} is for nodes that are numbers, and one is called "{node}": write {AGENT}')
    return str(int(node) + int(field["first"] or 0)).zfill(int(field["digits"] or 0))


def file_of(pattern: str, node: str) -> Path:
    """The file of a node. Its accents may be stored as separate characters, as macOS does."""
    forms = [node, *(unicodedata.normalize(form, node) for form in ("NFC", "NFD"))]
    paths = [_path(pattern, form) for form in forms]
    return next(filter(os.path.exists, paths), paths[0])


def _path(pattern: str, node: str) -> Path:
    return Path(FIELD.sub(lambda field: _filled(field, node), pattern)).expanduser()


def _composed(text: str | Path) -> str:
    return unicodedata.normalize("NFC", str(text))


def names_of(names: Sequence[str] | None, agents: Array) -> list[str]:
    """Return the names of these agents. Raise DataError unless each gives a valid and distinct file name."""
    found = [names[i] if names else str(i) for i in agents.tolist()]
    if wrong := [name for name in found if name in ("", ".", "..")]:
        raise DataError(f'the node "{wrong[0]}" cannot stand for {AGENT} in the name of a file: rename it in the graph')
    counts = Counter(_composed(name).replace("/", "_") for name in found)
    if twice := [name for name, count in counts.items() if count > 1]:
        raise DataError(f'several nodes would share the file of "{twice[0]}": rename them in the graph')
    return found


def unclaimed(table: Mapping[str, Any], nodes: Iterable[str]) -> list[str]:
    """Return the files on this host that match data.path but belong to none of these nodes, whose files are not accessed."""
    nodes = [*nodes]
    path = table["path"]
    parts = Path(path).expanduser().parts
    at = next(i for i, part in enumerate(parts) if is_pattern(part))
    before, *_, after = FIELD.split(_composed(parts[at]))
    name = r"\d+" if all(map(str.isdecimal, nodes)) else r"[^.~].*"  # skips hidden files and Excel's lock files
    fits = re.compile(f"{re.escape(before)}({name}){re.escape(after)}", re.IGNORECASE)
    taken = {_composed(_path(one, node)) for one in map(table.get, FILE_KEYS) if isinstance(one, str) for node in nodes}
    try:
        entries = sorted(os.listdir(Path(*parts[:at])))
    except OSError:
        return []
    found = [
        Path(*parts[:at], entry, *(part.replace(AGENT, match[1]) for part in parts[at + 1 :]))
        for entry in entries
        if (match := fits.fullmatch(_composed(entry)))
    ]
    return [str(file) for file in found if _composed(file) not in taken and os.path.exists(file)]
