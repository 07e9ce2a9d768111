"""What stands for CuPy where there is no device: NumPy arrays that behave as if they were far away, and kernels on the CPU.

Stricter than CuPy where CuPy is lenient, so that a run that passes here neither mixes arrays of the CPU with those of the
device nor waits for the device without saying so: no conversion but `asarray` and `get`, no truth value, no number, no mask
as an index; new arrays hold NaN; what `get` brings without blocking is there only after `synchronize`, and so is what MPI takes from
device memory. All of them are counted. `asarray` reads pinned memory until `synchronize`, so that must not change before.

Functions, keywords, methods and indices are an allow-list. Each entry is checked against the source of CuPy 13.6;
do so before you add one. Left out for what that version does:

- `matmul` with `out` fails on vectors (cupy/_core/_gufuncs.py);
- ufuncs take no `where` and no `order`, `take` no `mode`;
- `repeat` along an axis launches a kernel for each index, and takes no array of counts;
- a copy between overlapping parts of an array is a plain cudaMemcpy;
- `view` does not check alignment, and a misaligned access ends the CUDA context.
"""

import weakref
from collections import Counter
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

ARGUMENTS = {
    np.broadcast_to: (2, set()),
    np.column_stack: (1, set()),
    np.concatenate: (1, {"axis"}),
    np.copyto: (2, {"where"}),
    np.diag: (1, set()),
    np.empty_like: (1, {"order", "shape"}),
    np.linalg.norm: (1, {"axis", "keepdims"}),
    np.nan_to_num: (1, {"nan"}),
    np.ones_like: (1, set()),
    np.stack: (1, {"axis"}),
    np.take: (2, {"axis"}),
    np.take_along_axis: (2, {"axis"}),
    np.zeros_like: (1, {"dtype", "order", "shape"}),
}
"""Of each function: how many arguments it gets by position, and the keywords that it may get."""
FUNCTIONS = tuple(ARGUMENTS)
UFUNCS = (
    np.absolute, np.add, np.bitwise_or, np.divide, np.equal, np.exp, np.greater, np.invert, np.isfinite, np.matmul, np.maximum, np.minimum,
    np.multiply, np.negative, np.power, np.sqrt, np.subtract, np.bitwise_and, np.left_shift, np.less, np.right_shift,
    np.floor_divide, np.fmax, np.log, np.logaddexp, np.not_equal, np.square,
)  # fmt: skip


def refuse(what):
    raise TypeError(f"{what}: the device would be read, or written, behind the run's back")


def require(truth, what):
    if not truth:
        raise TypeError(f"{what}: CuPy 13.6 refuses this, or nobody has checked that it does not")


def is_number(a):
    """CuPy takes no subclass of Python's numbers."""
    return type(a) in (bool, int, float) or isinstance(a, np.number | np.bool_)


def here(a):
    """The NumPy array of an argument, or the argument."""
    if isinstance(a, ndarray):
        return a.host
    if isinstance(a, np.ndarray):
        refuse("an array of the CPU among those of the device")
    if isinstance(a, list | tuple):
        return type(a)(here(x) for x in a)
    return a


def there(a):
    return ndarray(a) if isinstance(a, np.ndarray | np.generic) else a


class ndarray(NDArrayOperatorsMixin):
    """An array on the device; `host` is what it stands for."""

    def __init__(self, host):
        self.host = np.asarray(host)

    shape, dtype, ndim, size, nbytes, strides = (
        property(lambda self, name=name: getattr(self.host, name))
        for name in ("shape", "dtype", "ndim", "size", "nbytes", "strides")
    )
    flags = property(lambda self: SimpleNamespace(c_contiguous=self.host.flags.c_contiguous))
    data = property(lambda self: SimpleNamespace(ptr=self.host.ctypes.data))
    T = property(lambda self: ndarray(self.host.T))

    def __len__(self):
        return len(self.host)

    def __iter__(self):
        return map(ndarray, self.host) if self.ndim > 1 else refuse("a number for a number")

    @property
    def __cuda_array_interface__(self):
        """For MPI, which does not wait for the device."""
        if working:
            refuse("memory of a device that is at work")
        return self.host.__array_interface__

    def __dlpack__(self, **how):
        return self.host.__dlpack__(**how)

    def __dlpack_device__(self):
        return self.host.__dlpack_device__()

    def take(self, indices, axis=None):
        return np.take(self, indices, axis=axis)

    def put(self, indices, values):
        work()
        self.host.put(here(indices), here(values))

    def _index(self, at):
        for a in at if isinstance(at, tuple) else (at,):
            if isinstance(a, ndarray) and a.dtype == bool or isinstance(a, list):
                refuse("an index that is a mask or a list")
            plain = a is None or a is ... or isinstance(a, slice | np.integer) or type(a) is int
            require(plain or np.asarray(here(a)).dtype.kind in "iu" and isinstance(a, ndarray), f"the index {a!r}")
        return here(at)

    def __getitem__(self, at):
        return ndarray(self.host[self._index(at)])

    def __setitem__(self, at, value):
        work()
        at, source = self._index(at), here(value)
        require(isinstance(value, ndarray) or is_number(value), f"assigning {type(value).__name__}")
        if isinstance(value, ndarray) and np.shares_memory(target := self.host[at], source):
            require(target.__array_interface__ == source.__array_interface__, "a copy between overlapping parts")
        self.host[at] = source

    def __array_ufunc__(self, ufunc, method, *inputs, out=None, **kwargs):
        if method != "__call__" or ufunc not in UFUNCS:
            refuse(f"{ufunc.__name__}.{method}")
        require(kwargs.keys() <= {"dtype", "casting"}, f"{ufunc.__name__} with {sorted(kwargs)}")
        require(all(isinstance(a, np.ndarray) or is_number(a) for a in here(inputs)), f"an operand of {ufunc.__name__}")
        if ufunc is np.matmul and out is not None:
            require(all(a.ndim > 1 for a in inputs), "matmul of a vector with out")
        work()
        if out is not None:
            kwargs["out"] = tuple(o.host if isinstance(o, ndarray) else refuse("out") for o in out)
        result = ufunc(*here(inputs), **{k: v if k == "out" else here(v) for k, v in kwargs.items()})
        return out[0] if out is not None else there(result)

    def __array_function__(self, function, types, args, kwargs):
        if function is np.may_share_memory:  # of pointers, which the CPU has
            return function(*here(args))
        if function not in FUNCTIONS:
            refuse(function.__name__)
        count, keywords = ARGUMENTS.get(function, (len(args), kwargs.keys()))
        require(len(args) == count and kwargs.keys() <= keywords, f"{function.__name__} with these arguments")
        work()
        result = there(function(*here(args), **{k: here(v) for k, v in kwargs.items()}))
        return filled(result) if function is np.empty_like else result

    def __array__(self, *args, **kwargs):
        refuse("np.asarray")

    __bool__ = __int__ = __float__ = __index__ = tolist = item = __array__

    def copy(self, order="C"):
        return ndarray(self.host.copy(order))

    def view(self, dtype):
        view = self.host.view(dtype)
        require(view.flags.aligned, f"a misaligned view as {view.dtype}")
        return ndarray(view)

    def reshape(self, *shape):
        return ndarray(self.host.reshape(*shape))

    def astype(self, dtype, copy=True):
        return ndarray(self.host.astype(dtype, copy=copy))

    def any(self, axis=None):
        return ndarray(self.host.any(axis=axis))

    def min(self):
        return ndarray(self.host.min())

    def all(self, axis=None):
        if axis is not None and self.host.ndim > 1 and self.host.shape[axis] > 1 << 14:
            counts["long reductions"] += 1  # CuPy gives each result one block of threads.
        return ndarray(self.host.all(axis=axis))

    def sum(self, axis=None, dtype=None, keepdims=False):
        return ndarray(self.host.sum(axis=axis, dtype=dtype, keepdims=keepdims))

    def max(self, axis=None, keepdims=False):
        return ndarray(self.host.max(axis=axis, keepdims=keepdims))

    def mean(self, axis=None):
        return ndarray(self.host.mean(axis=axis))

    def argmax(self, axis=None):
        return ndarray(self.host.argmax(axis=axis))

    def transpose(self, *axes):
        return ndarray(self.host.transpose(*axes))

    def set(self, values):
        assert (values.shape, values.dtype) == (self.shape, self.dtype)
        counts["given"] += 1
        work()
        self.host[...] = values

    def get(self, out=None, blocking=True):
        counts["fetched"] += 1
        out = np.empty_like(self.host, order="C") if out is None else out
        assert out.flags.c_contiguous and (out.dtype, out.shape) == (self.dtype, self.shape)
        if not blocking:
            waiting.append((out, self.host.copy()))
            return out
        synchronize()
        out[...] = self.host
        return out


largest = Counter()
counts = Counter()
"""given: arrays that came; fetched: arrays that were read; waited: how often the CPU waited for the device."""
waiting = []
reading = []
"""(pinned memory, its bytes) of the copies to the device that nobody has waited for."""


working = False
"""Was the device given work that nobody waited for?"""


def work():
    global working
    working = True


def synchronize():
    global working
    working = False
    counts["waited"] += 1
    for out, values in waiting:  # the copies that `get` began are there
        out[...] = values
    waiting.clear()
    changed = any(a.tobytes() != before for a, before in reading)
    reading.clear()
    if changed:
        refuse("pinned memory changed before its copy to the device was waited for")


class Event:
    """An event of CuPy or PyTorch. The copies to the CPU that were begun before it arrive at its second query, or a wait."""

    on_wait = None
    """If set, it is called at each wait with the result that `clock` had when the event was recorded."""
    clock = None

    def __init__(self):
        self.copies, self.asked = waiting[:], False
        self.time = Event.clock and Event.clock()
        for out, _ in self.copies:
            out.reshape(-1).view("u1")[:] = 0xFF

    def query(self):
        done, self.asked = self.asked, True
        if done:
            self._deliver()
        return done

    done = property(query)

    def synchronize(self):
        if Event.on_wait:
            Event.on_wait(self.time)
        self.asked = True
        self._deliver()

    def _deliver(self):
        own = set(map(id, self.copies))
        for out, values in [copy for copy in waiting if id(copy) in own]:
            out[...] = values
        waiting[:] = [copy for copy in waiting if id(copy) not in own]


class Pinned(bytearray):
    """What `alloc_pinned_memory` returns."""

    every = weakref.WeakValueDictionary()

    def __init__(self, size):
        super().__init__(size)
        self.every[np.frombuffer(self, np.uint8).ctypes.data] = self

    @classmethod
    def has(cls, address):
        return any(0 <= address - begin < len(block) for begin, block in cls.every.items())


def is_pinned(a):
    while isinstance(a, np.ndarray | memoryview):
        a = a.base if isinstance(a, np.ndarray) else a.obj
    return isinstance(a, Pinned)


def filled(a):
    """With bytes of ones: NaN, and integers that no array has room for."""
    np.copyto(a.host.ravel("K").view(np.uint8), 0xFF)
    return a


def asarray(a):
    assert isinstance(a, np.ndarray)
    require(a.dtype.kind in "biuf", f"an array of {a.dtype}")
    counts["given"] += 1
    work()
    if is_pinned(a):
        reading.append((a, a.tobytes()))
    else:  # It goes through a pinned block, which CuPy keeps.
        largest["pageable copy"] = max(largest["pageable copy"], a.nbytes)
    return ndarray(a.copy("A"))  # Fortran order is kept


class Context(SimpleNamespace, nullcontext):
    """A device, stream or allocator whose block changes nothing. torch_cuda.py has those that are checked."""

    enter_result = None


class Cupy:
    """The module, with the kernels of an `Emulator` on `devices` devices."""

    empty = staticmethod(lambda shape, dtype, order="C": filled(ndarray(np.empty(shape, dtype, order))))
    zeros = staticmethod(lambda shape, dtype: ndarray(np.zeros(shape, dtype)))
    ones = staticmethod(lambda shape: ndarray(np.ones(shape)))
    arange = staticmethod(lambda stop: ndarray(np.arange(stop)))
    ascontiguousarray = staticmethod(lambda a: ndarray(np.ascontiguousarray(a.host)))
    empty_like = staticmethod(np.empty_like)
    asarray = staticmethod(asarray)
    asnumpy = staticmethod(lambda a: a.get())
    from_dlpack = staticmethod(lambda tensor: ndarray(np.from_dlpack(tensor)))

    def __init__(self, emulator, devices=2):
        self.emulator, self.used = emulator, 0
        reading.clear()
        self.cuda = SimpleNamespace(
            Device=lambda number=None: Context(id=self.used, use=lambda: setattr(self, "used", number)),
            Stream=lambda non_blocking, priority: Context(),
            using_allocator=lambda allocate: Context(),
            MemoryPool=lambda: SimpleNamespace(malloc=None, free_all_blocks=lambda: None),
            alloc_pinned_memory=Pinned,
            get_current_stream=lambda: SimpleNamespace(synchronize=synchronize, record=Event),
            runtime=SimpleNamespace(
                pointerGetAttributes=lambda address: SimpleNamespace(type=int(Pinned.has(address))),
                getDeviceCount=lambda: devices,
                getDeviceProperties=lambda number: {"name": f"stand-in {number}".encode()},
            ),
        )

    def install(self, monkeypatch):
        """Take the place of CuPy and its extensions."""
        monkeypatch.setattr("decentral.kernels.gpu.cupy", lambda: self)
        monkeypatch.setattr("decentral.kernels.gpu.cupyx", lambda: self)
        driver = SimpleNamespace(cuThreadExchangeStreamCaptureMode=lambda mode: 0)
        monkeypatch.setattr("decentral.kernels.devices.driver", lambda: driver)
        # The background threads outlive this stand-in, and must then stop selecting its GPU.
        monkeypatch.setattr("decentral.transport.thread_gpu.thread_gpu._use", lambda: None)

    def empty_pinned(self, shape, dtype):
        size = int(np.prod(shape)) * np.dtype(dtype).itemsize
        return np.ndarray(shape, dtype, self.cuda.alloc_pinned_memory(size))

    def RawModule(self, code, options):
        def function(name):
            return lambda blocks, threads, args: (
                work() or self.emulator.launch(name, blocks, threads, [here(a) for a in args])
            )

        return SimpleNamespace(get_function=function)
