"""The two values of the fixture `on_gpu`. Within `with on_gpu():`, tensors can move to `on_gpu.device`."""

from contextlib import contextmanager

import pytest
import torch

from decentral import kernels
from decentral.kernels import gpu
from tests.kernels.gpu import strict, torch_cuda


class StandIn:
    """The stand-in of torch_cuda.py. PyTorch computes on the CPU, and so has the CPU's bits."""

    is_real = False
    device = torch_cuda.DEVICE

    def __init__(self, emulator):
        self.emulator = emulator

    def __call__(self):
        return torch_cuda.installed(strict.Cupy(self.emulator))

    @contextmanager
    def configured(self):
        """Provide the GPU for a configured run."""
        with self() as cuda, torch_cuda.configured(cuda):
            yield

    def with_cpu_exchange(self, train):
        """Return `train(device)` with the GPU's gradients, and the CPU's kernels for the exchange."""
        return train("cpu")


class RealGpu:
    """The first GPU of this machine."""

    is_real = True
    device = torch.device("cuda", 0)

    @contextmanager
    def __call__(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(kernels, "device", None)
            gpu.kernel.cache_clear()
            yield
        torch.cuda.synchronize()

    configured = __call__

    def with_cpu_exchange(self, train):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("decentral.torch.tensors._has_cupy", lambda: False)
            return train(self.device)
