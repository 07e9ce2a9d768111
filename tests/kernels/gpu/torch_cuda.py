"""A stand-in for PyTorch with a GPU: `torch.cuda`, the tensors of cuda_tensors.py, and the CuPy of strict.py.

Tests use it through the fixture `on_stand_in`:

    with on_stand_in() as cuda:
        model.to("cuda:1")

The current device is 0. Any work of CuPy is refused unless it is on GPU 1, on PyTorch's current stream, and with
PyTorch's allocator, or on a `SideStream` with CuPy's own pool. The stand-ins serve one thread, so no messages move in the
background. Only decentral/torch/gpus.py sees this `torch.cuda`, unless the test calls `configured`.
"""

import ctypes
import gc
import weakref
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from decentral import kernels
from decentral.kernels import cupy_settings, gpu
from tests.kernels.gpu import cuda_tensors, strict

GPU = 1
DEVICE = torch.device("cuda", GPU)
SIDE_STREAM = -1


def from_own_pool(size):
    """CuPy's own allocator."""


@contextmanager
def setting(owner, name, value):
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


@dataclass(eq=False)
class Stream:
    """A stream of PyTorch. `follows` counts the pieces of CuPy's work that come before its next one."""

    cuda_stream: int
    follows: int = 0

    def wait_stream(self, other):
        self.follows = max(self.follows, other.follows)

    def record_event(self):
        return strict.Event()


class Storage:
    device = DEVICE

    def data_ptr(self):
        return id(self)


@dataclass
class Cuda:
    """The module `torch.cuda`.

    Attributes:
        current, stream: PyTorch's current device, and its current stream on the model's GPU.
        allocated: The storages that CuPy has got from PyTorch and still holds.
        counts: The "allocations", and all "work" of CuPy, which is launches and copies to the device.
            What a `SideStream` does is "side work" and "side waits".
        on_work: Is called for each piece of that work.
    """

    cupy: strict.Cupy
    current: int = 0
    stream: Stream = field(default_factory=lambda: Stream(0))
    allocated: weakref.WeakSet = field(default_factory=weakref.WeakSet)
    is_full: bool = False
    counts: Counter = field(default_factory=Counter)
    on_work: object = None
    cupy_stream: int = 0
    cupy_allocator: object = None

    def device(self, number):
        return setting(self, "current", number)

    def is_current_stream_capturing(self):
        return False

    def current_stream(self, number):
        assert number == GPU
        return self.stream

    def storage(self, size, device):
        """`torch.UntypedStorage`, while CuPy allocates."""
        assert (device, self.current) == ("cuda", GPU)
        if self.is_full:
            raise torch.OutOfMemoryError("CUDA out of memory")
        self.counts["allocations"] += 1
        self.allocated.add(storage := Storage())
        return storage

    def check(self):
        assert self.cupy.used == GPU, "CuPy works on another GPU than the model's"
        if self.cupy_stream == SIDE_STREAM:
            assert self.cupy_allocator is from_own_pool, "the side stream takes memory that PyTorch's may still use"
            return
        assert self.cupy_stream == self.stream.cuda_stream, "CuPy works on another stream than PyTorch"
        assert self.cupy_allocator is not None, "CuPy allocates from its own pool"
        assert self.stream.follows == self.counts["work"], "this stream has not waited for the work on another"

    def work(self):
        self.check()
        if self.cupy_stream == SIDE_STREAM:
            self.counts["side work"] += 1
        else:
            self.counts["work"] += 1
            self.stream.follows += 1
        if self.on_work:
            self.on_work()


class Reusable:
    """A context that sets an attribute, and can be entered many times."""

    def __init__(self, owner, name, value):
        self.arguments, self.entered = (owner, name, value), []

    def use(self):
        setattr(*self.arguments)

    def __enter__(self):
        self.entered.append(setting(*self.arguments))
        self.entered[-1].__enter__()

    def __exit__(self, *error):
        self.entered.pop().__exit__(None, None, None)


@contextmanager
def installed(cupy):
    """Provide a GPU within the block, with `cupy` in the place of CuPy, and yield its `Cuda`."""
    with pytest.MonkeyPatch.context() as patch, cuda_tensors.labelled():
        cupy.install(patch)
        patch.setattr(kernels, "device", None)
        patch.setattr(kernels, "disabled", False)
        patch.setattr("decentral.transport.progress.Progress.is_running", False)
        patch.setattr("decentral.transport.thread_gpu.thread_gpu.require", lambda device: None)
        gpu.kernel.cache_clear()
        try:
            yield _connect(cupy, patch)
        finally:
            gc.collect()  # Arrays return their memory to the stand-in.
            gpu.kernel.cache_clear()


@contextmanager
def configured(cuda):
    """Provide what a run with device = "cuda:1" uses of `torch.cuda`, and yield the seed of each GPU's generator.

    CuPy starts with its own pool. Random layers draw from the CPU's generator.
    """
    seeds = [None, None]
    fork_rng = torch.random.fork_rng

    @contextmanager
    def fork(devices=(), **options):
        before = {number: seeds[number] for number in devices}
        with fork_rng(devices=[], **options):
            yield
        for number, seed in before.items():
            seeds[number] = seed

    cuda.cupy_allocator = from_own_pool
    attributes = {
        "set_device": lambda device: setattr(cuda, "current", device.index),
        "current_stream": cuda.current_stream,
        "default_generators": [SimpleNamespace(manual_seed=partial(seeds.__setitem__, number)) for number in (0, 1)],
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.random, "fork_rng", fork)
        for name, value in attributes.items():
            patch.setattr(torch.cuda, name, value)
        try:
            yield seeds
        finally:
            cupy_settings.restore()


def _unowned_memory(address, nbytes, owner, number):
    assert number == GPU
    memory = (ctypes.c_char * nbytes).from_address(address)
    memory.owner = owner
    return memory


def _connect(cupy, monkeypatch):
    """Give the stand-in for CuPy devices, streams and allocators, and put a `Cuda` in the place of `torch.cuda`."""
    cuda = Cuda(cupy)
    empty = cupy.empty
    from_dlpack = torch.from_dlpack

    def device(number=None):
        context = Reusable(cupy, "used", number)
        context.id, context.use = cupy.used, lambda: setattr(cupy, "used", number)
        return context

    def allocated(shape, dtype, order="C"):
        cuda.check()
        array = empty(shape, dtype, order)
        with setting(torch, "UntypedStorage", cuda.storage):
            memory = cuda.cupy_allocator(array.nbytes)
        weakref.finalize(array.host, id, memory).atexit = False  # The array keeps its memory.
        return array

    def exported(tensor):
        if not tensor.is_cuda:
            raise TypeError("CPU arrays cannot be directly imported to CuPy")
        if cuda.current != tensor.device.index:
            raise BufferError("Can't export tensors on a different CUDA device index")
        return strict.ndarray(cuda_tensors.host_array(tensor))

    def in_memory(shape, dtype, pointer, strides):
        memory, offset = pointer
        return strict.ndarray(np.ndarray(shape, dtype, memory, offset, strides))

    def imported(array):
        device = DEVICE if isinstance(array, strict.ndarray) else cuda_tensors.CPU
        return cuda_tensors.set_label(from_dlpack(array), device)

    def checked(owner, name, check):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments, **named: check() or function(*arguments, **named))

    def current_stream():
        stream = Reusable(cuda, "cupy_stream", cuda.cupy_stream)
        stream.synchronize, stream.record = wait, strict.Event
        return stream

    def wait():
        cuda.counts["side waits"] += cuda.cupy_stream == SIDE_STREAM
        synchronize()

    synchronize = cupy.cuda.get_current_stream().synchronize
    cupy.cuda.get_current_stream = current_stream
    cupy.cuda.Device = device
    cupy.cuda.Stream = lambda non_blocking, priority: Reusable(cuda, "cupy_stream", SIDE_STREAM)
    cupy.cuda.Stream.from_external = lambda stream: Reusable(cuda, "cupy_stream", stream.cuda_stream)
    cupy.cuda.MemoryPool = lambda: SimpleNamespace(
        malloc=from_own_pool, free_all_blocks=lambda: cuda.counts.update(["freed pools"])
    )
    cupy.cuda.UnownedMemory, cupy.cuda.MemoryPointer = _unowned_memory, lambda memory, offset: (memory, offset)
    cupy.ndarray = in_memory
    cupy.cuda.using_allocator = lambda allocate: setting(cuda, "cupy_allocator", allocate)
    cupy.empty = allocated
    cupy.from_dlpack = exported
    checked(strict, "work", cuda.work)
    checked(cupy, "zeros", cuda.work)
    for name in "copy", "astype", "all", "sum", "max", "mean", "argmax":
        checked(strict.ndarray, name, cuda.work)
    for name in "get", "__dlpack__":
        checked(strict.ndarray, name, cuda.check)
    monkeypatch.setattr("decentral.torch.gpus.cuda", cuda)
    monkeypatch.setattr("decentral.torch.gpus._streams", defaultdict(dict))
    monkeypatch.setattr("decentral.torch.tensors._has_cupy", lambda: True)
    monkeypatch.setattr(torch, "from_dlpack", imported)
    return cuda
