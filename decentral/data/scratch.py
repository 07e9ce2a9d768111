"""Arrays in temporary files. The system can page them out, and the ranks of a host can share them."""

import math
import mmap
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from typing import IO, Any

import numpy as np

from decentral import logs
from decentral.data import lazy
from decentral.state import Array

log = logs.Logger(__name__)
_may_use_files: ContextVar[bool] = ContextVar("may_use_files", default=True)


@contextmanager
def in_memory() -> Iterator[None]:
    """Write nothing of single samples to a disk within this block: no temporary copy, and no checkpoint."""
    token = _may_use_files.set(False)
    try:
        yield
    finally:
        _may_use_files.reset(token)


def may_use_files() -> bool:
    return _may_use_files.get()


def require_space(size: int) -> None:
    """Raise OSError if `size` bytes are more than half of the free space for temporary files, or none may be used."""
    if not may_use_files():
        raise OSError("the samples must stay in memory")
    if 2 * size > shutil.disk_usage(tempfile.gettempdir()).free:
        raise OSError(f"too little free space in {tempfile.gettempdir()}")


def remedy(size: int) -> str:
    """Advise on space for an array of `size` bytes. Reading it takes several files, beside those that exist already."""
    return f"set TMPDIR to a folder with {logs.byte_text(10 * size)} more free space"


def new_file(size: int, cleanup: ExitStack) -> IO[bytes]:
    """Return a file of `size` bytes, which `cleanup` removes. Its maps outlive that.

    Raises:
        OSError: If it cannot be written, or would take more than half of the free space.
    """
    require_space(size)
    file = cleanup.enter_context(tempfile.NamedTemporaryFile(prefix="decentral-"))  # noqa: SIM115
    if hasattr(os, "posix_fallocate"):  # Writing through a map to a full disk would kill the process.
        os.posix_fallocate(file.fileno(), 0, size)
    file.truncate(size)
    return file


def zeros(shape: tuple[int, ...], dtype: Any) -> Array:
    """Like `numpy.zeros`, but a large array is in a file if there is space for it."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    if size > lazy.SMALL and may_use_files():
        try:
            with ExitStack() as cleanup:
                return np.asarray(np.memmap(new_file(size, cleanup), dtype, "r+", shape=shape))
        except OSError as error:
            log.warning(
                f"{logs.byte_text(size)} of data stay in memory, because no temporary file can hold them "
                f"({error}): {remedy(size)}"
            )
    return np.zeros(shape, dtype)


def loaded(X: Any) -> Any:
    """Like `lazy.loaded`, but into an array of `zeros`."""
    return X.read_into(zeros(X.shape, X.dtype)) if isinstance(X, lazy.Rows) else X


def map_of(array: Any) -> np.memmap[Any, Any] | None:
    """Return the mapped file of which an array is a view, if there is one."""
    while isinstance(array, np.ndarray):
        if isinstance(array, np.memmap) and isinstance(array.base, mmap.mmap):
            return array
        array = array.base
    return None


def release_pages(array: Any) -> None:
    """Take a mapped array out of this process's resident size, which schedulers may limit. It stays readable."""
    mapped: Any = map_of(array)
    if mapped is not None and mapped.mode != "c":  # That mode keeps changes in the pages alone.
        with suppress(OSError):  # They may be locked.
            mapped.base.madvise(mmap.MADV_DONTNEED)
