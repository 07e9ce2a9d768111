"""Views of many tensors that a step needs again and again. To make them anew would take longer than to compute on them."""

import ctypes
import weakref
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.kernels import gpu
from decentral.state import Array
from decentral.torch import tensors

PLAIN = frozenset((Tensor, torch.nn.Parameter))
form_of = attrgetter("__class__", "layout", "dtype", "device")
_every: weakref.WeakSet[Kept[Any]] = weakref.WeakSet()


class Kept[T]:
    """Views of some tensors, which are made again only when one of these has other memory.

    A view keeps its memory alive, so no other tensor can get the same address. For that reason, do not keep gradients.
    """

    def __init__(self) -> None:
        self._places: tuple[Any, ...] | None = None
        self._views: Any = None
        _every.add(self)

    def get(self, viewed: Sequence[Tensor | None], make: Callable[[], T], write: bool = False) -> T:
        """Return the views. With `write`, a tensor that shares its memory with a lazy clone first gets its own."""
        present = [t for t in viewed if t is not None]
        if not PLAIN.issuperset(map(type, present)):
            present = list(map(tensors.local, present))
        dense = [t for t in present if t.layout is torch.strided]
        addresses = list(map(Tensor.data_ptr if write else tensors.pointer, dense))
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


def borrowed(
    given: Sequence[Tensor], orders: Sequence[tensors.Order], dtype: torch.dtype, device: torch.device
) -> list[Array | None]:
    """Return `tensors.flat` of each tensor as an array for the kernels, or None if that is None.

    The arrays do not keep the tensors alive.
    """
    plain = Tensor, torch.strided, dtype, device
    vectors = [
        t if order is None and form == plain and t.is_contiguous() else tensors.flat(t, order, dtype, device)
        for t, order, form in zip(given, orders, map(form_of, given), strict=True)
    ]
    array_at = _arrays_by_address(dtype, device)
    return [None if vector is None else array_at(vector.data_ptr(), vector.nbytes) for vector in vectors]


@cache
def _arrays_by_address(dtype: torch.dtype, device: torch.device) -> Callable[[int, int], Array | None]:
    """An allocator gives the gradients of each step mostly the same addresses."""
    return lru_cache(maxsize=1 << 13)(partial(_array_at, dtype, device))


def _array_at(dtype: torch.dtype, device: torch.device, address: int, nbytes: int) -> Array | None:
    if address % dtype.itemsize:
        return None
    if device.type == "cpu":
        return np.frombuffer((ctypes.c_char * nbytes).from_address(address), tensors.numpy_type(dtype))
    cupy = gpu.cupy()
    pointer = cupy.cuda.MemoryPointer(cupy.cuda.UnownedMemory(address, nbytes, None, device.index), 0)
    shape, strides = (nbytes // dtype.itemsize,), (dtype.itemsize,)
    return cupy.ndarray(shape, tensors.numpy_type(dtype), pointer, strides)  # type: ignore[no-any-return]
