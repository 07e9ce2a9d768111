"""Tensors that share the memory of arrays, and the layers of a flat parameter vector."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, install_command
from decentral.kernels import gpu
from decentral.state import Array

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from decentral.kernels.devices import Device


def import_torch() -> Any:
    """Import and return PyTorch. Raise ConfigError if it is not installed."""
    try:
        import torch
    except ImportError as error:
        raise ConfigError(
            f'problem "torch" needs PyTorch, which is not installed ({error}): {install_command("torch")}'
        ) from None
    return torch


def tensor_of(a: Array) -> Tensor:
    """Return a tensor that shares the memory of a NumPy array, or of a device array through DLPack."""
    torch = import_torch()
    return torch.from_numpy(a) if isinstance(a, np.ndarray) else torch.from_dlpack(a)


def torch_device(device: Device) -> torch.device:
    """Return a run's GPU as PyTorch names it, or raise ConfigError if PyTorch cannot use it.

    By default cuDNN rounds float32 to TF32. This makes it follow the user's choice for matrix products.
    """
    torch = import_torch()
    array = device.empty((1,), np.float32)
    try:
        place = tensor_of(array).device
    except (AssertionError, RuntimeError) as error:
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"PyTorch {torch.__version__} cannot use {device} ({reason}): install a CUDA build of PyTorch that suits "
            'the driver (https://pytorch.org/get-started), or set device = "cpu"'
        ) from None
    matmul = torch.backends.cuda.matmul
    wants_tf32 = matmul.fp32_precision == "tf32" if hasattr(matmul, "fp32_precision") else matmul.allow_tf32
    torch.backends.cudnn.allow_tf32 = wants_tf32
    return place


def share_with_torch(device: Device) -> None:
    """Make a run's GPU the current device of PyTorch, and let CuPy allocate from PyTorch's pool.

    With two pools, the temporaries of a round and the activations of a step could not reuse each other's memory.
    """
    cuda = import_torch().cuda
    cuda.set_device(torch_device(device))

    def allocate(size: int, number: int) -> int:
        try:
            return int(cuda.caching_allocator_alloc(size, number))
        except cuda.OutOfMemoryError as error:  # CuPy's own allocator raises a MemoryError too.
            raise MemoryError(str(error)) from None

    delete = cuda.caching_allocator_delete  # Arrays may outlive the module's attributes when Python exits.

    def free(pointer: int, number: int) -> None:
        delete(pointer)

    cupy = gpu.cupy()
    cupy.cuda.set_allocator(cupy.cuda.PythonFunctionAllocator(allocate, free).malloc)


@cache
def weights_first() -> Any:
    """Return a torch function mode that computes linear layers as (W Xᵀ)ᵀ.

    Under vmap, the gradient of W then has the memory layout of W and needs no transposition.
    """
    from torch.nn.functional import linear
    from torch.overrides import TorchFunctionMode

    def layer(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        # The output is contiguous, so that a module can `view` it and rounding does not depend on the other agents.
        # Flattening the input makes the gradient that reaches the previous layer contiguous too.
        rows = input.reshape(-1).view(-1, input.shape[-1])
        out = (weight @ rows.mT.contiguous()).mT.contiguous()
        return (out if bias is None else out + bias).reshape(*input.shape[:-1], -1)

    class WeightsFirst(TorchFunctionMode):
        def __torch_function__(self, call: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            return (layer if call is linear else call)(*args, **(kwargs or {}))

    return WeightsFirst()


def layers_of(shapes: dict[str, torch.Size]) -> list[list[tuple[slice, tuple[int, ...]]]]:
    """Return, for each layer, the slice of the flat parameter vector and the shape of each of its tensors."""
    layers: dict[str, list[tuple[slice, tuple[int, ...]]]] = {}
    end = 0
    for name, shape in shapes.items():
        begin, end = end, end + shape.numel()
        layers.setdefault(name.rpartition(".")[0], []).append((slice(begin, end), tuple(shape)))
    return list(layers.values())


def parts_of_row(i: int, tensors: list[Tensor]) -> Iterator[tuple[Any, Array]]:
    """Take the tensors that make up row i out of their list. Yield the index of each, and its entries as a row."""
    end = sum(tensor.numel() for tensor in tensors)
    while tensors:
        first = end - tensors[-1].numel()
        yield (slice(i, i + 1), slice(first, end)), tensors.pop().reshape(1, -1).numpy()
        end = first
