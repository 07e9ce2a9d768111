"""Connect an unmodified CuPy to the simulated GPU, as its modules are imported.

This module is imported at the start of Python, so it imports NumPy only when CuPy has done so.
"""

import ctypes
import itertools
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

Tracer = ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_char_p, ctypes.c_uint64)


@cache
def library() -> ctypes.CDLL:
    return ctypes.CDLL(str(Path(__file__).parent / "build" / "libsimgpu.so"))


@contextmanager
def tracing(record: Callable[[str, str, int], None]) -> Iterator[None]:
    """Call `record(kind, name, size)` at each operation. The size is in blocks for a launch, and otherwise in bytes.

    The kinds are "launch", "wait", "to device", "to host", "device copy", "memset", "pin" and "load".
    """
    callback = Tracer(lambda kind, name, size: record(kind.decode(), name.decode(), size))
    library().simTrace(callback)
    try:
        yield
    finally:
        library().simTrace(None)


def replace_capsules(module: ModuleType) -> None:
    """Cython modules call each other through capsules. Point those that the simulator implements to it."""
    for name, capsule in module.__pyx_capi__.items():
        if function := getattr(library(), name.removesuffix("_v2"), None):
            ctypes.pythonapi.PyCapsule_SetPointer(ctypes.py_object(capsule), function)


def host_view(address: int, shape: tuple[int, ...], dtype):
    """Finish the queued work, and return device memory as a NumPy array."""
    import numpy as np

    size = math.prod(shape) * np.dtype(dtype).itemsize
    pointer = ctypes.c_void_p()
    if error := library().simHostPointer(ctypes.c_void_p(address), ctypes.c_size_t(size), ctypes.byref(pointer)):
        raise RuntimeError(f"CUDA error {error}")
    return np.frombuffer((ctypes.c_char * size).from_address(pointer.value), dtype).reshape(shape)


def replace_thrust(thrust: ModuleType) -> None:
    """Thrust is precompiled, so NumPy sorts instead."""

    def sort(dtype, data, keys, shape, descending=False):
        if descending:
            raise NotImplementedError("not simulated: a descending sort")
        host_view(data, shape, dtype).sort(kind="stable")

    def argsort(dtype, indices, data, keys, shape, descending=False):
        host_view(indices, shape, "int64")[...] = host_view(data, shape, dtype).argsort(kind="stable")
        sort(dtype, data, keys, shape, descending)

    thrust.sort = sort
    thrust.argsort = argsort


def parameter_sizes(kernel) -> Iterator[int]:
    for index in itertools.count():
        size = library().simParameterSize(ctypes.c_void_p(kernel.kernel.ptr), index)
        if size == 0:
            return
        yield size


def argument_size(argument) -> int:
    import cupy
    import numpy as np

    if argument is None or isinstance(argument, cupy.ndarray):
        return ctypes.sizeof(ctypes.c_void_p)
    return np.asarray(argument).nbytes


class CheckedKernel:
    """A RawKernel that refuses arguments of the wrong size, which CUDA would silently misread."""

    def __init__(self, kernel) -> None:
        self.unchecked = kernel
        self.sizes = list(parameter_sizes(kernel))

    def __getattr__(self, name: str):
        return getattr(self.unchecked, name)

    def __call__(self, grid, block, args, **options) -> None:
        sizes = [argument_size(argument) for argument in args]
        if sizes != self.sizes:
            raise TypeError(f"simulated GPU: {self.name} takes arguments of {self.sizes} bytes, got {sizes}")
        self.unchecked(grid, block, args, **options)


def make_strict(cupy: ModuleType) -> None:
    class RawModule(cupy.RawModule):
        def get_function(self, name):
            return CheckedKernel(super().get_function(name))

    cupy.RawModule = RawModule
    cupy.cuda.set_allocator(None)  # without a pool, each array has its own bounds and poison


def replace_driver(devices: ModuleType) -> None:
    devices.driver = library


AFTER_IMPORT = {
    "cuda.bindings.cyruntime": replace_capsules,
    "cuda.bindings.cydriver": replace_capsules,
    "nvmath.bindings.cycublas": replace_capsules,
    "cupy.cuda.thrust": replace_thrust,
    "cupy": make_strict,
    "decentral.kernels.devices": replace_driver,
}


class PatchingFinder:
    """The import hook that applies `AFTER_IMPORT`."""

    @staticmethod
    def find_spec(name: str, path=None, target=None) -> ModuleSpec | None:
        if name not in AFTER_IMPORT:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            AFTER_IMPORT[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


def install() -> None:
    """Give this process the simulated GPU. Call it before CuPy is imported."""
    os.environ["CUPY_COMPILE_WITH_PTX"] = "1"
    os.environ["CUPY_ACCELERATORS"] = ""  # CUB's device-wide routines are precompiled
    sys.meta_path.insert(0, PatchingFinder)
