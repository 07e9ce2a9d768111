"""Arrays in temporary files. The system can page them out, and the ranks of a host can share them."""

from __future__ import annotations

import math
import os
import shutil
import tempfile
from contextlib import ExitStack
from typing import IO, Any

import numpy as np

from decentral import logs
from decentral.data import lazy
from decentral.state import Array

log = logs.Logger(__name__)


def new_file(size: int, cleanup: ExitStack) -> IO[bytes]:
    """Return a file of `size` bytes, which `cleanup` removes. Its maps outlive that.

    Raises:
        OSError: If it cannot be written, or would take more than half of the free space.
    """
    if 2 * size > shutil.disk_usage(tempfile.gettempdir()).free:
        raise OSError("too little free space")
    file = cleanup.enter_context(tempfile.NamedTemporaryFile(prefix="decentral-"))  # noqa: SIM115
    if hasattr(os, "posix_fallocate"):  # Writing through a map to a full disk would kill the process.
        os.posix_fallocate(file.fileno(), 0, size)
    file.truncate(size)
    return file


def empty(shape: tuple[int, ...], dtype: Any) -> Array:
    """Like `numpy.empty`, but a large array is in a file if there is space for it."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    if size > lazy.SMALL:
        try:
            with ExitStack() as cleanup:
                return np.asarray(np.memmap(new_file(size, cleanup), dtype, "r+", shape=shape))
        except OSError as error:
            log.warning(
                f"{logs.byte_text(size)} of data stay in each rank's memory, because no temporary file can hold them "
                f"({error}): set TMPDIR to a folder with twice that space"
            )
    return np.empty(shape, dtype)
