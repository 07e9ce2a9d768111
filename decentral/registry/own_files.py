"""Import a user's file, and the files beside it that it imports.

Its folder is not put on `sys.path`, so libraries do not see it. The standard library and installed packages come first.
Files are compiled from their source, because a .pyc file misses an edit of equal length within one second.
"""

import builtins
import multiprocessing
import re
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from importlib import import_module
from importlib.machinery import FileFinder, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

INSTALLED = ("site-packages", "dist-packages")
STARTED = time.time()
_folders: dict[str, Path] = {}
"""The folder of each top-level name that a user's file has imported from beside it."""
_sources: dict[str, bytes] = {}
"""The content with which each such module was imported, by name."""


def load(path: Path) -> ModuleType:
    """Execute the file and return it as a module. If a neighbor was edited, all neighbors are imported anew."""
    _refresh()
    name = f"own {path.stem}"
    loader = _Loader(path.resolve().parent, name, str(path.absolute()))
    spec = spec_from_file_location(name, path, loader=loader)
    assert spec is not None
    module = module_from_spec(spec)
    sys.modules[name] = module  # dataclasses look it up
    with running(f"{path}:"):
        loader.exec_module(module)
    return module


@contextmanager
def running(reference: str) -> Iterator[None]:
    """Let process pools fork while the code that `reference` names runs, if that is "file.py:name".

    No other worker could import the file. A script that has chosen "spawn" keeps it.
    """
    before = multiprocessing.get_start_method(allow_none=True)
    is_file = reference.rpartition(":")[0].endswith(".py")
    if not is_file or sys.platform != "linux" or before not in (None, "forkserver"):
        yield
        return
    multiprocessing.set_start_method("fork", force=True)
    try:
        yield
    finally:
        if multiprocessing.get_start_method() == "fork":  # Otherwise the file has chosen another.
            multiprocessing.set_start_method(before, force=True)


@cache
def is_beside(folder: Path, name: str) -> bool:
    """Whether a user's file in this folder gets the top-level module `name` from there."""
    if name in sys.stdlib_module_names or name in ("decentral", "topologies", "__main__"):
        return False
    if (folder / f"{name}.py").is_file() or (folder / name / "__init__.py").is_file():
        installed = [entry for entry in sys.path if Path(entry).name in INSTALLED]
        found = PathFinder.find_spec(name, installed)
        return found is None or found.origin is None
    if not (folder / name).is_dir():
        return False
    others = [finder.find_spec(name, None) for finder in sys.meta_path if finder is not _Finder]
    return not any(spec and spec.origin for spec in others)  # A folder without __init__.py comes last.


def libraries_in(folder: Path) -> set[str]:
    """Return the top-level names that an installer has put into a folder, as `pip install --target` does."""
    names = set()
    for metadata in folder.glob("*.dist-info"):
        names.add(metadata.name.partition("-")[0].lower())
        with suppress(OSError, ValueError):
            for line in (metadata / "RECORD").read_text(encoding="utf-8").splitlines():
                names.add(re.split("[/.,]", line)[0])
    return names


def package(name: str) -> ModuleType:
    """Import a module of a package. A package that is not installed as a copy is imported anew after an edit."""
    top = name.partition(".")[0]
    found = PathFinder.find_spec(top)
    if found is not None and found.origin is not None:
        folder = Path(found.origin).resolve().parents[1 if found.submodule_search_locations else 0]
        _refresh()
        if is_beside(folder, top):
            _claim(folder, top)
    return import_module(name)


def _refresh() -> None:
    is_beside.cache_clear()
    if any(_is_edited(module) for name in _folders for module in _imported(name).values()):
        while _folders:
            _forget(_folders.popitem()[0])
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


def _imported(name: str) -> dict[str, ModuleType]:
    return {key: module for key, module in list(sys.modules.items()) if key.partition(".")[0] == name}


def _forget(name: str) -> None:
    for key in _imported(name):
        del sys.modules[key]


def _is_edited(module: ModuleType) -> bool:
    file = getattr(module, "__file__", None)
    if file is None:
        return False
    try:
        if isinstance(module.__loader__, _Loader):
            return Path(file).read_bytes() != _sources[module.__name__]
        return Path(file).stat().st_mtime > STARTED  # The user's program imported it.
    except OSError:
        return True


def _claim(folder: Path, name: str) -> None:
    """Let `name` stand for the module in this folder. One that is imported stays if it is that file, unedited."""
    if _folders.get(name) == folder:
        return
    _folders[name] = folder
    for module in _imported(name).values():
        file = getattr(module, "__file__", None)
        if file and (not Path(file).resolve().with_suffix("").is_relative_to(folder / name) or _is_edited(module)):
            _forget(name)


def _import(
    folder: Path, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
) -> Any:
    """The import statement of the files of one folder."""
    top = name.partition(".")[0]
    if not level and is_beside(folder, top):
        _claim(folder, top)
    elif not level and top in _folders:
        other = _folders.pop(top)
        if other not in [Path(entry).resolve() for entry in sys.path]:
            _forget(top)
    return builtins.__import__(name, globals, locals, fromlist, level)


class _Loader(SourceFileLoader):
    def __init__(self, folder: Path, name: str, path: str):
        super().__init__(name, path)
        self.folder = folder

    def exec_module(self, module: ModuleType) -> None:
        source = self.get_data(self.path)
        _sources[self.name] = source
        vars(module)["__builtins__"] = vars(builtins) | {"__import__": partial(_import, self.folder)}
        exec(compile(source, self.path, "exec", dont_inherit=True), vars(module))


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        folder = _folders.get(name.partition(".")[0])
        if folder is None:
            return None
        loader: Any = partial(_Loader, folder)
        return FileFinder(str(next(iter(path or [folder]))), (loader, [".py"])).find_spec(name)
