"""Selects the implementation of the inner loops: the compiled extensions if they were built, and NumPy otherwise.

Both give the same bits for random numbers, compressors, sums over neighbors and the exchange of pairs. Gradients and
primal-dual passes agree up to rounding.

``DECENTRAL_KERNELS=numpy`` disables the extensions, and on a GPU replaces the CUDA kernels by plain CuPy operations.
The default is "c". Any other value raises ConfigError.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from inspect import signature
from typing import Any

import numpy as np

from decentral.errors import ConfigError, nearest

c: Any = None
sparse: Any = None
training: Any = None
exchange: Any = None
eden: Any = None
steps: Any = None
why = ""
"""The extensions above are None if they are not in use. `why` then holds the reason."""
device: Any = None
"""The `Device` of the run, which has the GPU versions of the extensions' functions, or None on the CPU."""

_requested = os.environ.get("DECENTRAL_KERNELS") or "c"
if _requested not in ("c", "numpy"):
    raise ConfigError(f'DECENTRAL_KERNELS = "{_requested}": give numpy or c{nearest(_requested, ("numpy", "c"))}')
disabled = _requested == "numpy"
if disabled:
    why = "DECENTRAL_KERNELS=numpy"
else:
    try:
        c, sparse, training, exchange, eden, steps = (
            import_module(f"decentral.kernels._{name}")
            for name in ("dense", "sparse", "training", "pairs", "eden", "steps")
        )
    except ImportError as error:  # no compiler at installation
        why = f"the compiled kernels are not installed ({error})"


def in_words() -> str:
    """Describe the kernels in use: "compiled", or "numpy" with the reason."""
    return "compiled" if c is not None else f"numpy ({why})"


MOST_CLASSES = 100
"""Up to this many classes, the compiled softmax gradient is faster than NumPy's."""
MOST_THREADS = 64
threads = 1
"""The number of threads that the compiled kernels may use, as set by `use_threads`."""


def use_threads(count: int) -> None:
    """Let the compiled kernels use up to `count` threads on large arrays. Results do not depend on the number.

    Without the compiled kernels this does nothing.

    Raises:
        ValueError: If `count` is not between 1 and MOST_THREADS.
    """
    global threads
    if c is None:
        return
    c.use_threads(count)
    sparse.use_threads(count)
    training.use_threads(count)
    exchange.use_threads(count)
    eden.use_threads(count)
    steps.use_threads(count)
    threads = count


def each[P, T](work: Callable[[P], T], parts: Sequence[P]) -> Iterable[T]:
    """Yield `work(part)` for each part in order, computed by up to `threads` threads.

    Results may be large, so at most one per thread is held at a time. The threads inherit the caller's `np.errstate`.
    """
    if threads == 1 or len(parts) == 1:
        yield from map(work, parts)
        return
    with ThreadPoolExecutor(threads, initializer=partial(np.seterr, **np.geterr())) as pool:
        yield from pool.map(work, parts, buffersize=threads - 1)  # beside the one that is awaited


def device_of(v: Any) -> Any:
    """Return the `Device` that holds the array v, or None if v is on the CPU."""
    return None if isinstance(v, np.ndarray) else device


def namespace(v: Any) -> Any:
    """Return the array module of v, NumPy or CuPy."""
    return np if device is None or isinstance(v, np.ndarray) else device.namespace


def of(v: Any) -> Any:
    """Return the provider of the dense kernels for the array v, and the function `empty` of its device.

    The provider is `c`, the `Device`, or None for the NumPy code.
    """
    return (c, np.empty) if device is None or isinstance(v, np.ndarray) else (device, device.empty)


def sparse_of(v: Any) -> Any:
    """Like `of`, but with `sparse` as the provider on the CPU."""
    return (sparse, np.empty) if device is None or isinstance(v, np.ndarray) else (device, device.empty)


def training_of(v: Any, *others: Any) -> Any:
    """Return the provider of the primal-dual kernels for these arrays: `training`, the `Device`, or None for the NumPy code."""
    return _if_aligned(training, v, *others)


def exchange_of(v: Any, *others: Any) -> Any:
    """Like `training_of`, for the kernels of `pairs`, which are in `exchange`."""
    return _if_aligned(exchange, v, *others)


def fused(provider_of: Callable[..., Any], name: str, plain: Callable[..., None]) -> Callable[..., None]:
    """Return a function that calls the C or CUDA kernel `name` for its arguments, or `plain` if there is none."""

    def call(*arguments: Any, **named: Any) -> None:
        if named:  # The kernels take their arguments by position.
            arguments = signature(plain).bind(*arguments, **named).args
        if provider := provider_of(*arguments):
            getattr(provider, name)(*arguments)
        else:
            plain(*arguments)

    return call


def _if_aligned(compiled: Any, *arrays: Any) -> Any:
    for a in arrays:
        if isinstance(a, np.ndarray) and not a.flags.aligned:
            return None  # The C code requires each array to be aligned to its item size.
    return device_of(arrays[0]) or compiled


def eden_of(v: Any) -> Any:
    """Return the provider of the kernels of `eden` for the array v: `eden`, the `Device`, or None for the NumPy code."""
    return eden if device is None or isinstance(v, np.ndarray) else device
