"""This module makes CuPy use the model's GPU, PyTorch's current stream and PyTorch's memory allocator.

These settings hold only while decentral computes, so the script's current device and its own use of CuPy are not affected.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from torch import Tensor, cuda

from decentral.kernels import gpu
from decentral.networks.tensors import allocate
from decentral.state import Array

_selected: ContextVar[int | None] = ContextVar("gpu", default=None)
_streams: dict[int, dict[Any, Any]] = defaultdict(dict)
"""This maps each GPU and each PyTorch stream that was used on it to the CuPy wrapper of that stream."""


@contextmanager
def using(number: int | None) -> Iterator[None]:
    """Make CuPy use GPU `number`, with PyTorch's stream and allocator, within the block. If `number` is None, nothing changes.

    A generator must not yield inside the block.
    """
    if number is None or number == _selected.get():
        yield
        return
    cupy = gpu.cupy()
    token = _selected.set(number)
    try:
        # PyTorch comes first. CuPy would return to the previous GPU in a way that creates a CUDA context there.
        with (
            cuda.device(number),
            cupy.cuda.Device(number),
            _current_stream(number),
            cupy.cuda.using_allocator(allocate),
        ):
            yield
    finally:
        _selected.reset(token)


def record_event(number: int) -> cuda.Event:
    """Record and return a CUDA event that completes after the work queued so far on a GPU's current stream."""
    return cuda.current_stream(number).record_event()  # type: ignore[no-any-return,no-untyped-call]


def is_capturing() -> bool:
    """Return whether the work on the current stream goes into a CUDA graph."""
    return cuda.is_current_stream_capturing()


class Download:
    """A copy of a tensor on the host. From a GPU it travels in pinned memory, and only `result` waits for it."""

    def __init__(self, t: Tensor):
        self._copy = t.to("cpu", non_blocking=t.is_cuda)
        self._done = record_event(t.device.index) if t.is_cuda else None

    @property
    def has_arrived(self) -> bool:
        return self._done is None or self._done.query()  # type: ignore[no-untyped-call]

    def result(self) -> Array:
        if self._done is not None:
            self._done.synchronize()
            self._done = None
        return self._copy.numpy()


def keep_for_current_stream(t: Tensor) -> None:
    """Keep PyTorch from reusing a freed tensor's memory before the current stream has finished its work on it."""
    if t.is_cuda:
        t.record_stream(cuda.current_stream(t.device.index))


@contextmanager
def _current_stream(number: int) -> Iterator[None]:
    """Make CuPy use PyTorch's current stream within the block.

    An exchange may begin on one stream and end on another. So all streams that were used before wait for this work,
    which also keeps the allocator from reusing their memory too early.
    """
    stream, known = cuda.current_stream(number), _streams[number]
    others = [other for other in known if other != stream]
    if stream not in known:
        known[stream] = gpu.cupy().cuda.Stream.from_external(stream)
        for other in others:
            stream.wait_stream(other)
    try:
        with known[stream]:
            yield
    finally:
        for other in others:
            other.wait_stream(stream)
