"""Seed the global generators from which a user's function may draw."""

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np

from decentral import host


@contextmanager
def seeded(seed: int, device: Any = None) -> Iterator[None]:
    """Seed Python, NumPy and, if it is imported, PyTorch on the CPU and on this device. Restore them afterwards."""
    with host.one_thread_at_a_time(), ExitStack() as restore:
        restore.callback(random.setstate, random.getstate())
        restore.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002
        random.seed(seed)
        np.random.seed([seed % 2**32, 1])  # noqa: NPY002  With the plain seed, it would have PyTorch's stream.
        if sys.modules.get("torch"):
            restore.enter_context(torch_seeded(seed % 2**64, device))
        yield


@contextmanager
def torch_seeded(seed: int, device: Any) -> Iterator[None]:
    """Seed only PyTorch, which must be imported, on the CPU and on this device. Restore it afterwards."""
    torch = sys.modules["torch"]
    gpus = [device.index] if device is not None and device.type == "cuda" else []
    with host.one_thread_at_a_time(), torch.random.fork_rng(devices=gpus):
        torch.default_generator.manual_seed(seed)  # torch.manual_seed would reseed all GPUs.
        for index in gpus:
            torch.cuda.default_generators[index].manual_seed(seed)
        yield


def call_seeded[T](seed: int, function: Callable[[], T]) -> T:
    """Call a function with the generators of Python, NumPy and PyTorch seeded, and restore them afterwards.

    PyTorch is not imported for this. If the function is the first to import it, and draws from it, it is called again.
    """
    torch = sys.modules.get("torch")
    with seeded(seed):
        result = function()
    if not torch and (torch := sys.modules.get("torch")):
        unused = torch.Generator().manual_seed(torch.initial_seed())
        if not torch.get_rng_state().equal(unused.get_state()):
            return call_seeded(seed, function)
    return result
