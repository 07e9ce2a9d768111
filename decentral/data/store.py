"""The cache: one folder per set, X.npy and labels.npy, uncompressed so that all processes of a machine map one copy.

A sparse set has the three arrays of CSR in the place of X.npy, and their checksum in crc.npy.
"""

import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np

from decentral import logs
from decentral.data.dataset import Raw
from decentral.data.registry import RECIPES
from decentral.errors import DataError
from decentral.state import Array

log = logs.Logger(__name__)

CSR = ("data", "indices", "indptr")
ABANDONED = 86400
"""Seconds after which an unfinished download counts as abandoned and is removed."""


def root() -> Path:
    """``$DECENTRAL_DATA``, else ``$XDG_CACHE_HOME/decentral``, else ``~/.cache/decentral``."""
    if chosen := os.environ.get("DECENTRAL_DATA"):
        return Path(chosen).expanduser()
    base = os.environ.get("XDG_CACHE_HOME")
    return (Path(base) if base else Path.home() / ".cache") / "decentral"


def folder_of(name: str) -> Path:
    """Return the cache folder of a set. Its name includes the checksum or entry count, so versions do not collide."""
    return root() / f"{name}-{RECIPES[name].kept or RECIPES[name].nonzeros:08x}"


def read(name: str) -> Raw | None:
    """Return the cached set with X memory-mapped, or None if it is missing or damaged."""
    folder, recipe = folder_of(name), RECIPES[name]
    try:
        files = [folder / f"{part}.npy" for part in (CSR if recipe.nonzeros else ["X"])]
        arrays = [np.asarray(np.load(file, mmap_mode="r", allow_pickle=False)) for file in files]
        labels = np.load(folder / "labels.npy", allow_pickle=False)
        kept = np.load(folder / "crc.npy", allow_pickle=False).item() if recipe.nonzeros else recipe.kept
    except OSError, ValueError, EOFError:
        return None
    X: Any = arrays[0]
    shape = (recipe.nonzeros,) if recipe.nonzeros else (recipe.rows, recipe.features)
    if X.shape != shape or X.dtype != (np.uint8 if recipe.bytes else np.float64) or labels.shape != (recipe.rows,):
        return None
    if kept != _checksum([*arrays, labels]):
        return None
    if recipe.nonzeros:
        from scipy.sparse import csr_array

        X = csr_array(tuple(arrays), shape=(recipe.rows, recipe.features), copy=False)
    return Raw(X, labels, recipe.classes == 0, held=recipe.test, unit=recipe.unit if recipe.bytes else 1.0)


def obtain(name: str, say: logs.Say | None = None, source: str | Path | Sequence[str | Path] | None = None) -> Raw:
    """The set from the cache, or from `source` (see `sources.choose`) or scikit-learn and then into the cache.

    Raises UnreachableError where a download is impossible, DataError for wrong content or a cache that is not writable.
    """
    raw = read(name)
    if raw is not None and source is None:
        return raw
    from decentral.data import sources

    folder, recipe = folder_of(name), RECIPES[name]
    chosen = "auto" if recipe.bundled and source is None else sources.choose(source)
    if recipe.bundled and chosen not in sources.WORDS:
        raise DataError(f"{name} comes with scikit-learn and cannot be fetched from another source")
    with logs.listening(logs.to_callback(say)):
        if raw is not None:
            log.info(f"{name} is in the cache already, so its source is not read")
            return raw
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
            with _download_lock(name), _workplace(name) as workplace:
                if read(name) is None:
                    X, labels = sources.arrays(name, chosen, workplace)
                    _keep(name, workplace, X if recipe.bytes or recipe.nonzeros else X / recipe.unit, labels)
                    log.info(f"{name}: {X.shape[0]} rows, {X.shape[1]} features, kept in {folder}")
        except OSError as error:
            reason = error.strerror or str(error)
            raise DataError(
                f"cannot write the data cache {folder}: {reason}. Set DECENTRAL_DATA to a writable folder"
            ) from error
    raw = read(name)
    if raw is None:
        raise DataError(f"{folder} cannot be read back: remove it and try again")
    return raw


@contextmanager
def _download_lock(name: str) -> Iterator[None]:
    """Let one process download at a time. If the file system has no locks, all download, which `_keep` tolerates."""
    with ExitStack() as stack:
        if not RECIPES[name].bundled:
            with suppress(ImportError, OSError):
                import fcntl

                descriptor = os.open(root(), os.O_RDONLY)
                stack.callback(os.close, descriptor)
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    log.info(f"waiting for another process, which is downloading into {root()}")
                    fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


@contextmanager
def _workplace(name: str) -> Iterator[Path]:
    """Remove abandoned downloads of this set, and yield a temporary folder in the cache."""
    import shutil
    import tempfile

    for other in root().glob(f".{name}-*"):
        with suppress(OSError):
            if time.time() - other.stat().st_mtime > ABANDONED:
                shutil.rmtree(other)
    with tempfile.TemporaryDirectory(prefix=f".{name}-", dir=root()) as folder:
        yield Path(folder)


def _checksum(arrays: Iterable[Array]) -> int:
    value = 0
    for array in arrays:
        value = crc32(np.ascontiguousarray(array).data, value)
    return value


def _keep(name: str, workplace: Path, X: Any, labels: Array) -> None:
    """Move the arrays into the cache atomically. If two processes write, the first one wins."""
    new, folder = workplace / "new", folder_of(name)
    new.mkdir()
    if RECIPES[name].nonzeros:
        arrays = {"data": X.data, "indices": X.indices.astype(np.int32), "indptr": X.indptr.astype(np.int32)}
        arrays |= {"labels": labels, "crc": np.uint32(_checksum([*arrays.values(), labels]))}
    else:
        arrays = {"X": X, "labels": labels}
    for part, array in arrays.items():
        np.save(new / f"{part}.npy", array)
    if folder.exists() and read(name) is None:  # damaged
        os.replace(folder, workplace / "damaged")
    try:
        os.replace(new, folder)
    except OSError:
        if not folder.is_dir():
            raise
