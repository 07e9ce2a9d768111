"""The table of kernels, as the tests use it."""

from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np

from decentral.kernels import devices, gpu
from decentral.self_check.operations import OPERATIONS

launchers = SimpleNamespace(**{name: operation.cuda for name, operation in OPERATIONS.items()})


def unchecked(device):
    """Give a device the CUDA kernels without their self-check, which waits at the first call of each."""
    for operation in OPERATIONS.values():
        device.provide(operation.name, operation.cuda, operation.flags)
    return device


def choose_unchecked(name, local_rank=0):
    return unchecked(devices.choose(name, local_rank))


@cache
def kernel_names(widths=tuple(range(1, 18))):
    """The C++ names of the kernels that the table's cases launch for these widths of codes."""
    names = []
    cupy = SimpleNamespace(empty=np.empty, empty_like=np.empty_like, zeros=np.zeros, asarray=np.asarray)
    with (
        patch.object(gpu, "cupy", lambda: cupy),
        patch.object(gpu, "launch", lambda name, *_, **__: names.append(name)),
    ):
        for operation in OPERATIONS.values():
            for case in operation.cases(widths):
                for call in operation.calls(case):
                    operation.cuda(*(a.view(Pointed) if isinstance(a, np.ndarray) else a for a in call))
    return list(dict.fromkeys(names))


class Pointed(np.ndarray):
    """An array with CuPy's `data.ptr`."""

    data = SimpleNamespace(ptr=0)
