"""Tensors in the CPU's memory that report a CUDA device, and follow PyTorch's rules for one.

Each storage has a label with its device. Within `labelled()`, `to`, `cuda`, `cpu` and `device=` set that label,
`device` and `is_cuda` read it, and results inherit it. Mixed devices and `numpy()` of a CUDA tensor raise errors.

The attributes of `torch.Tensor` are patched, because a `TorchFunctionMode` is off in the hooks of a backward pass.
PyTorch's C++ code still sees the CPU. So a tensor that it allocates, such as a bucket of DDP, takes the device of the
first tensor that it meets. Sparse tensors, DTensors and CUDA's random generators are not covered, and `torch.load`
returns CPU tensors.
"""

from contextlib import contextmanager

import pytest
import torch
import torch._dynamo  # It keeps references to PyTorch's functions, so it must not be imported while they are patched.
from torch.utils._python_dispatch import TorchDispatchMode

import decentral.torch.loop.model.overlap  # noqa: F401  The same holds for this module.
from tests.kernels.gpu import strict

CPU = torch.device("cpu")
UNDECIDED = None
FACTORIES = ("empty", "zeros", "ones", "full", "rand", "randn", "randint", "randperm", "arange", "eye", "tensor")
LIKE_FACTORIES = ("empty_like", "zeros_like", "ones_like", "full_like", "rand_like", "randn_like")
NEW_METHODS = ("new_empty", "new_zeros", "new_ones", "new_full", "new_tensor")

aten = torch.ops.aten
INDEXING = (aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_)

host_array = torch.Tensor.numpy
_plain_to = torch.Tensor.to
_plain_deepcopy = torch.Tensor.__deepcopy__
_plain_as_tensor = torch.as_tensor


def _storage(tensor):
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


def _label(tensor):
    return getattr(_storage(tensor), "label", CPU)


def set_label(tensor, device):
    """Declare that the tensor's memory is on this device, and return the tensor."""
    _storage(tensor).label = device
    return tensor


def _device_of(tensor):
    return _label(tensor) or CPU


def _parse_device(given):
    """A script's current device is always GPU 0."""
    if isinstance(given, int):
        return torch.device("cuda", given)
    device = torch.device(given)
    return torch.device("cuda", 0) if device == torch.device("cuda") else device


def _to(tensor, *arguments, device=None, dtype=None, copy=False, **options):
    for argument in arguments:
        if isinstance(argument, torch.Tensor):
            device = argument.device
            dtype = argument.dtype
        elif isinstance(argument, torch.dtype):
            dtype = argument
        elif type(argument) in (str, int, torch.device):
            device = argument
    source = tensor.device
    target = source if device is None else _parse_device(device)
    if target == source:
        return _plain_to(tensor, dtype=dtype, copy=copy, **options)
    moved = set_label(_plain_to(tensor, dtype=dtype, copy=True, **options), target)
    if options.get("non_blocking") and target == CPU:
        strict.waiting.append((host_array(moved), host_array(moved).copy()))
    if moved.grad_fn is not None:
        moved.grad_fn.register_hook(lambda gradients, _: (gradients[0].to(source),))
    return moved


def _numpy(tensor, *, force=False):
    if tensor.is_cuda and not force:
        raise TypeError(f"can't convert {tensor.device} device type tensor to numpy")
    return host_array(tensor.cpu(), force=force)


def _deepcopy(tensor, memo):
    return set_label(_plain_deepcopy(tensor, memo), tensor.device)


def _as_tensor(data, dtype=None, device=None):
    return _plain_as_tensor(data, dtype=dtype).to(device=device)


def _factory(function, inherits_device):
    def create(*arguments, device=None, **options):
        if device is None:
            device = arguments[0].device if inherits_device else CPU
        return set_label(function(*arguments, **options), _parse_device(device))

    return create


def _tensors_in(*values):
    """PyTorch's `tree_leaves` would take most of the time of a small operation."""
    found = []
    for value in values:
        if isinstance(value, torch.Tensor):
            found.append(value)
        elif isinstance(value, (list, tuple)):
            found += _tensors_in(*value)
    return found


def _common_device(operation, operands):
    """Return the device of an operation. As in PyTorch, a scalar on the CPU may be read on any device."""
    devices = set()
    for tensor in operands:
        is_written = operation._schema.is_mutable and tensor is operands[0]
        if tensor.dim() > 0 or tensor.is_cuda or is_written:
            devices.add(_label(tensor))
    devices.discard(UNDECIDED)
    if len(devices) > 1:
        raise RuntimeError(f"Expected all tensors to be on the same device: {operation} on {sorted(map(str, devices))}")
    if devices:
        return devices.pop()
    return _label(operands[0]) if operands else UNDECIDED


class _SameDevice(TorchDispatchMode):
    """Check the devices of each operation, and label its results."""

    def __torch_dispatch__(self, operation, types, arguments=(), options=None):
        options = options or {}
        kind = operation.overloadpacket
        is_transfer = kind is aten.copy_ and _label(arguments[0]) is not UNDECIDED
        if is_transfer or operation.is_view or kind is aten.set_:
            return operation(*arguments, **options)
        if kind in INDEXING and arguments[0].is_cuda:  # The indices may be on the CPU.
            operands = _tensors_in(arguments[0], arguments[2:])
        else:
            operands = _tensors_in(*arguments, *options.values())
        device = _common_device(operation, operands)
        result = operation(*arguments, **options)
        undecided = [tensor for tensor in operands if _label(tensor) is UNDECIDED]
        for tensor in undecided + _tensors_in(result):
            set_label(tensor, device)
        return result


@contextmanager
def labelled():
    """Let tensors move to CUDA devices within the block. After it, all report the CPU again."""
    attributes = {
        "device": property(_device_of),
        "is_cuda": property(lambda tensor: tensor.device.type == "cuda"),
        "is_cpu": property(lambda tensor: tensor.device == CPU),
        "to": _to,
        "cpu": lambda tensor: tensor.to(CPU),
        "cuda": lambda tensor, device=None, **options: tensor.to(device or "cuda", **options),
        "numpy": _numpy,
        "__deepcopy__": _deepcopy,
    }
    for name in NEW_METHODS:
        attributes[name] = _factory(getattr(torch.Tensor, name), inherits_device=True)
    with pytest.MonkeyPatch.context() as patch, _SameDevice():
        for name, value in attributes.items():
            patch.setattr(torch.Tensor, name, value)
        for name in FACTORIES + LIKE_FACTORIES:
            patch.setattr(torch, name, _factory(getattr(torch, name), inherits_device=name in LIKE_FACTORIES))
        patch.setattr(torch, "as_tensor", _as_tensor)
        yield
