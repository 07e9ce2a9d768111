"""Views of many tensors that a step needs again and again. To make them anew would take longer than to compute on them."""

import ctypes
import weakref
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.kernels import gpu
from decentral.state import Array
from decentral.torch import tensors

PLAIN = frozenset((Tensor, torch.nn.Parameter))
_every: weakref.WeakSet[Kept[Any]] = weakref.WeakSet()


class Kept[T]:
    """Views of some tensors, which are made again only when one of these has other memory.

    A view keeps its memory alive, so no other tensor can get the same address. For that reason, do not keep gradients.
    """

    def __init__(self) -> None:
        self._places: tuple[Any, ...] | None = None
        self._views: Any = None
        _every.add(self)

    def get(self, viewed: Sequence[Tensor | None], make: Callable[[], T]) -> T:
        present = [t for t in viewed if t is not None]
        if not PLAIN.issuperset(map(type, present)):
            present = list(map(tensors.local, present))
        dense = [t for t in present if t.layout is torch.strided]
        addresses = list(map(tensors.pointer, dense))
        places = [t is None for t in viewed], addresses, list(map(Tensor.stride, dense))
        if places != self._places or not all(addresses):  # A subclass that wraps other tensors has no address.
            self.forget()
            with torch.inference_mode(False):
                self._views = make()
            self._places = places
        return self._views  # type: ignore[no-any-return]

    def forget(self) -> None:
        self._places = self._views = None


def forget_all() -> None:
    """Let go of the memory of all tensors that are viewed."""
    for kept in _every:
        kept.forget()


def borrowed(t: Tensor, order: tensors.Order, dtype: torch.dtype, device: torch.device) -> Array | None:
    """Return `tensors.flat` as an array for the kernels, or None if that is None. The array does not keep t alive."""
    vector: Tensor | None = t
    is_plain = type(t) is Tensor and t.layout is torch.strided and t.dtype is dtype and t.device == device
    if order is not None or not is_plain or not t.is_contiguous():
        vector = tensors.flat(t, order, dtype, device)
    if vector is None:
        return None
    return _array_at(vector.data_ptr(), vector.nbytes, dtype, device)


@lru_cache(maxsize=1 << 13)
def _array_at(address: int, nbytes: int, dtype: torch.dtype, device: torch.device) -> Array | None:
    """An allocator gives the gradients of each step mostly the same addresses."""
    if address % dtype.itemsize:
        return None
    if device.type == "cpu":
        return np.frombuffer((ctypes.c_char * nbytes).from_address(address), tensors.numpy_type(dtype))
    cupy = gpu.cupy()
    pointer = cupy.cuda.MemoryPointer(cupy.cuda.UnownedMemory(address, nbytes, None, device.index), 0)
    shape, strides = (nbytes // dtype.itemsize,), (dtype.itemsize,)
    return cupy.ndarray(shape, tensors.numpy_type(dtype), pointer, strides)  # type: ignore[no-any-return]
