"""Tensors that share the memory of arrays, and the layers of a flat parameter vector."""

import dataclasses
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, need
from decentral.kernels import cupy_settings, gpu
from decentral.state import Array

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from decentral.kernels.devices import Device

log = logs.Logger(__name__)
TELLS_DEFAULT = "2.13"
"""From this version of PyTorch on, cuDNN's default is known to differ from a choice of TF32."""
_own_precision: tuple[str, ...] = ()
"""The precision that `_limit_tf32` last gave to cuDNN."""


def import_torch() -> Any:
    """Import and return PyTorch. Raise ConfigError if it is not installed."""
    return sys.modules.get("torch") or need("torch", 'problem "torch"')  # A step calls this many times.


def tensor_of(a: Array) -> Tensor:
    """Return a tensor that shares the memory of a NumPy array, or of a device array through DLPack."""
    torch = import_torch()
    return torch.from_numpy(a) if isinstance(a, np.ndarray) else torch.from_dlpack(a)


def is_on_gpu(value: Any) -> bool:
    """Return whether a module or a batch has a tensor on a GPU."""
    if isinstance(value, import_torch().nn.Module):
        value = [*value.parameters(), *value.buffers()]
    elif isinstance(value, Mapping):
        value = list(value.values())
    elif dataclasses.is_dataclass(value):
        value = [getattr(value, field.name) for field in dataclasses.fields(value)]
    if isinstance(value, list | tuple):
        return any(map(is_on_gpu, value))
    return getattr(value, "is_cuda", False) is True


def warn_of_missing_device(what: str) -> None:
    log.warning(
        f'{what} has tensors on a GPU, but the run has device = "cpu", which computes its rounds on the CPU. '
        'Set device = "cuda", which also spreads the ranks over the GPUs, or create the tensors on the CPU'
    )


def torch_device(device: Device) -> torch.device:
    """Like `device_in_torch`, and choose the precision of cuDNN. Call it after the user's code has built the model."""
    place = device_in_torch(device)
    _limit_tf32()
    return place


def device_in_torch(device: Device) -> torch.device:
    """Return a run's GPU as PyTorch names it, or raise ConfigError if PyTorch cannot use it."""
    torch = import_torch()
    array = device.empty((1,), np.float32)
    try:
        return tensor_of(array).device
    except (AssertionError, RuntimeError) as error:
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"PyTorch {torch.__version__} cannot use {device} ({reason}): install a CUDA build of PyTorch that suits "
            'the driver (https://pytorch.org/get-started), or set device = "cpu"'
        ) from None


def _limit_tf32() -> None:
    """By default cuDNN rounds float32 to TF32. Make it follow the matrix products, unless the user has chosen for it."""
    global _own_precision
    torch = import_torch()
    if _cudnn_precision(torch.backends.cudnn) != _own_precision and not _cudnn_has_default():
        return
    matmul = torch.backends.cuda.matmul
    wants_tf32 = matmul.fp32_precision == "tf32" if hasattr(matmul, "fp32_precision") else matmul.allow_tf32
    torch.backends.cudnn.allow_tf32 = wants_tf32
    _own_precision = _cudnn_precision(torch.backends.cudnn)


@contextmanager
def restoring_precision() -> Iterator[None]:
    """Allow TF32 in cuDNN again after the block, if `torch_device` has turned that default off."""
    global _own_precision
    if _has_own_precision():
        _limit_tf32()  # The user's function then makes a visible change if it turns TF32 on.
    try:
        yield
    finally:
        if _has_own_precision():
            cudnn = import_torch().backends.cudnn
            cudnn.allow_tf32 = True
            _own_precision = _cudnn_precision(cudnn)  # PyTorch cannot return to its default, so this stands for it.


def _has_own_precision() -> bool:
    return bool(_own_precision) and _cudnn_precision(import_torch().backends.cudnn) == _own_precision


def _cudnn_precision(cudnn: Any) -> tuple[str, ...]:
    if hasattr(cudnn, "conv"):
        return cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision
    if cudnn.allow_tf32:
        return "tf32", "tf32"
    return "ieee", "ieee"


def _cudnn_has_default() -> bool:
    torch = import_torch()
    cudnn = torch.backends.cudnn
    if _cudnn_precision(cudnn) != ("tf32", "tf32") or getattr(cudnn, "fp32_precision", "none") != "none":
        return False
    if torch.__version__ < TELLS_DEFAULT:
        return not _own_precision
    cudnn.fp32_precision = "ieee"  # This overrides the default, and no precision that the user has set.
    is_default = _cudnn_precision(cudnn) == ("ieee", "ieee")
    cudnn.fp32_precision = "none"
    return is_default


def allocate(size: int) -> Any:
    """Return memory for CuPy from PyTorch's pool, on the current GPU and stream.

    PyTorch's storage frees it. A Python function could not, because an array may outlive all modules when Python exits.
    """
    torch, cuda = import_torch(), gpu.cupy().cuda
    try:
        storage = torch.UntypedStorage(size, device="cuda")
    except torch.OutOfMemoryError as error:  # CuPy's own allocator raises a MemoryError too.
        raise MemoryError(str(error)) from None
    return cuda.MemoryPointer(cuda.UnownedMemory(storage.data_ptr(), size, storage, storage.device.index), 0)


def share_with_torch(device: Device) -> None:
    """Make a run's GPU the current device of PyTorch, and let CuPy use PyTorch's pool and current stream.

    With two pools, the temporaries of a round and the activations of a step could not reuse each other's memory.
    With two streams, CuPy could read a gradient before PyTorch has written it: DLPack orders only the hand-over.
    """
    cuda = import_torch().cuda
    own = device_in_torch(device)
    cuda.set_device(own)
    cupy_settings.replace(cuda.current_stream(own.index), allocate)
    if import_torch().__version__ < TELLS_DEFAULT:
        _limit_tf32()  # The user's function then makes a visible change if it turns TF32 on.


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
