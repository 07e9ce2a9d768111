"""The digest of the source of a built-in method, compressor, estimator or problem, which an editable install may change."""

import os
import re
from functools import cache, lru_cache
from hashlib import sha256
from pathlib import Path

from decentral.registry.own_files import STARTED

ROOT = Path(__file__).parents[1]
IMPORT = re.compile(
    r"^ *from decentral\.((?:algorithms|compressors|estimators|problems)[\w.]*) import (\([^)]*\)|.*)", re.MULTILINE
)


def digest(kind: type) -> str:
    """Return a digest of the files of a class's built-in bases, and of those that they import from the packages of components."""
    files = list(_files_of(kind, ROOT))
    digests: dict[str, str] = {}
    for file in files:  # The list grows.
        if file not in digests:
            digests[file], imported = _read(file, os.stat(file).st_mtime)
            files += imported
    return sha256("".join(digests.values()).encode()).hexdigest()


@lru_cache(maxsize=256)
def _files_of(kind: type, root: Path) -> tuple[str, ...]:
    modules = [base.__module__ for base in kind.__mro__ if base.__module__.startswith("decentral.")]
    paths = [root.joinpath(*module.split(".")[1:]).with_suffix(".py") for module in modules]
    return tuple(str(path) for path in paths if path.is_file())


@cache
def _read(file: str, modified: float) -> tuple[str, list[str]]:
    """Return the digest of a file, and the files that it imports. The registries, in `__init__.py`, are not among them."""
    source = Path(file).read_text(encoding="utf-8")
    candidates = []
    for module, names in IMPORT.findall(source):
        path = ROOT.joinpath(*module.split("."))
        candidates += [path.with_suffix(".py"), *(path / f"{name}.py" for name in re.findall(r"\w+", names))]
    if modified > STARTED:
        source += "This process may run an earlier version of the file."
    return sha256(source.encode()).hexdigest(), [str(path) for path in candidates if path.is_file()]
