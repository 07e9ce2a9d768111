"""Imports CuPy, and compiles and launches the CUDA kernels in cuda/. The modules of this package call them.

Their functions take CuPy arrays, and have the signatures of the C functions. Each call processes all rows at once, on CuPy's
current stream. `self_check.operations` lists them.

Only functions that report invalid rows wait for the device. Encoders return the list of rows that must not be sent, or
None. Decoders return whether all rows are valid. To avoid the wait, pass ``bad``, an int32 array of zeros of shape
(rows,) on the device. The function then flags the invalid rows there and returns None.

Arrays must be C-contiguous. Wrong shapes and dtypes raise ValueError, but the contents of index arrays are not checked.
Each kernel is compiled at its first call for one dtype and code width, which takes seconds. CuPy caches the result in
CUPY_CACHE_DIR, by default ~/.cupy/kernel_cache.
"""

import atexit
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import numpy as np

from decentral import logs
from decentral.kernels.cuda_source import program, symbol

LANES, TILE, WARPS, THREADS = 32, 1024, 8, 256
OPTIONS = ("-std=c++17", "--fmad=false")  # CuPy appends -ftz=true: see tile.cuh
REALS = {"f": "float", "d": "double"}
NULL = np.uint64(0)
CACHE_ADVICE = "set CUPY_CACHE_DIR to a folder that you can write"

Array = Any
log = logs.Logger(__name__, stderr=True)
_records: list[list[str]] = []


@cache
def cupy() -> Any:
    """Import and return CuPy."""
    if "cupy" in sys.modules or find_spec("cupy"):
        _provide_cache()
    return import_module("cupy")


@cache
def cupyx() -> Any:
    """Import and return CuPy's extensions."""
    cupy()
    return import_module("cupyx")


def _provide_cache() -> None:
    """Keep compiled kernels in memory if CuPy cannot write them to its folder, which it creates during its import."""
    folder = os.environ.get("CUPY_CACHE_DIR", os.path.expanduser("~/.cupy/kernel_cache"))
    try:
        os.makedirs(folder, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(bytes(4096))  # This fails on a full disk.
    except OSError as error:
        empty = tempfile.mkdtemp(prefix="cupy-")
        atexit.register(shutil.rmtree, empty, ignore_errors=True)
        os.environ.update(CUPY_CACHE_DIR=empty, CUPY_CACHE_IN_MEMORY="1")
        log.warning(f"CuPy's cache cannot be written ({error.strerror}), so each run compiles anew: {CACHE_ADVICE}")


@cache
def kernel(name: str, device: int) -> Any:
    """Compile and return a kernel, given its C++ name with template arguments."""
    return cupy().RawModule(code=program([name]), options=OPTIONS).get_function(symbol(name))


@contextmanager
def recording() -> Iterator[list[str]]:
    """Collect the C++ names of the kernels that are launched. A name is added before its kernel is compiled."""
    _records.append([])
    try:
        yield _records[-1]
    finally:
        _records.pop()


def launch(name: str, blocks: int, *args: Any, threads: int = THREADS) -> None:
    """Queue a kernel on the current stream. An argument that is None becomes a null pointer."""
    if blocks:
        if _records:
            _records[-1].append(name)
        kernel(name, cupy().cuda.Device().id)((blocks,), (threads,), tuple([NULL if a is None else a for a in args]))
