"""The digest of the source files behind "file.py:name" or "package.module:name"."""

import ast
import os
import sys
from collections.abc import Iterator
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path

from decentral.registry import TRUST, objects, own_files
from decentral.registry.fingerprint import fingerprint


def is_reference(text: str) -> bool:
    """Whether a value of a configuration names code in a file, in a trusted package or in memory."""
    module = text.rpartition(":")[0]
    trusted = os.environ.get(TRUST, "").replace(",", " ").split()
    return module.endswith(".py") or module.partition(".")[0] in trusted or objects.is_object(text)


def with_line_ends(text: bytes, line_end: bytes) -> bytes:
    return text.replace(b"\r\n", b"\n").replace(b"\n", line_end)


def code_files(reference: str, with_libraries: bool = False, line_end: bytes = b"") -> dict[Path, bytes]:
    """Return the hash of a file, or of all files of a package, and of those that their import statements reach.

    Installed libraries are left out. `with_libraries` includes those outside site-packages, as old records do.
    A `line_end` replaces those of the files.
    """
    if objects.is_object(reference):
        return {}
    module = reference.rpartition(":")[0]
    files = [Path(module).resolve()] if module.endswith(".py") else _package_files(module.partition(".")[0])
    roots = [files[0].parent] if module.endswith(".py") else []
    roots += [Path(entry).resolve() for entry in sys.path]
    libraries: dict[Path, set[str]] = {root: set() for root in roots if not _is_installed(root)}
    if not with_libraries:
        libraries = {root: own_files.libraries_in(root) for root in libraries}
    hashes = {}
    for file in files:  # The list grows.
        if file in hashes:
            continue
        source = file.read_bytes() if file.is_file() else b""
        if line_end:
            source = with_line_ends(source, line_end)
        hashes[file] = sha256(source).digest()
        if not _is_installed(file):
            files += _imported_files(file, source, libraries)
    return hashes


def code_digest(reference: str, with_libraries: bool = False, line_end: bytes = b"") -> str:
    """Return one digest of the `code_files`, or that of an object as it is now."""
    if objects.is_object(reference):
        return fingerprint(objects.load(reference)).whole
    return sha256(b"".join(code_files(reference, with_libraries, line_end).values())).hexdigest()


def _is_installed(path: Path) -> bool:
    return any(part in own_files.INSTALLED for part in path.parts)


def _package_files(name: str) -> list[Path]:
    spec = None if name == "__main__" else find_spec(name)
    if spec is None:
        return []
    folders = spec.submodule_search_locations or ()
    return sorted(file for folder in folders for file in Path(folder).rglob("*.py")) or [Path(str(spec.origin))]


def _imported_files(file: Path, source: bytes, libraries: dict[Path, set[str]]) -> Iterator[Path]:
    """Yield the files that a source imports. `libraries` has the folders to search, each with the names to leave out."""
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:  # Importing it reports that.
        return
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        for alias in node.names:
            parts = f"{getattr(node, 'module', None) or ''}.{alias.name}".strip(".").split(".")
            if level := getattr(node, "level", 0):
                folders = list(file.parents[level - 1 :])
            else:
                folders = [root for root in libraries if own_files.is_beside(root, parts[0])]
                if folders and parts[0] in libraries[folders[0]]:
                    continue
            for path in folders[:1]:
                for part in parts:
                    path /= part
                    yield from filter(Path.is_file, (path.with_suffix(".py"), path / "__init__.py"))
