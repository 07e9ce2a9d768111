"""What the fallback needs of CuPy beyond the allow-list of strict.py, and kernels that fail on request.

The fallback may wait for the device, so it may read numbers. Each function and keyword is checked against the source of CuPy:
`packbits` and `unpackbits` take no axis and no count.
"""

from types import SimpleNamespace

import numpy as np

from decentral.kernels import cuda_source
from tests.kernels.gpu import strict
from tests.kernels.gpu.strict import ndarray

ARGUMENTS = {
    np.clip: (3, set()), np.cumsum: (1, {"axis"}), np.flatnonzero: (1, set()), np.nonzero: (1, set()), np.partition: (2, {"axis"}),
    np.put_along_axis: (3, {"axis"}), np.stack: (1, {"axis"}), np.where: (3, set()), np.broadcast_arrays: (4, set()),
}  # fmt: skip
UFUNCS = (
    np.bitwise_xor, np.floor, np.floor_divide, np.greater_equal, np.less_equal, np.nextafter, np.not_equal,
)  # fmt: skip


def allow_fallback(monkeypatch):
    """Add the functions of the fallback to the stand-in's arrays."""
    call = ndarray.__array_function__

    def dispatch(self, function, *rest):
        result = call(self, function, *rest)
        return tuple(map(strict.there, result)) if isinstance(result, tuple | list) else result

    def read(convert):
        return lambda self: strict.synchronize() or convert(self.host)

    monkeypatch.setattr(strict, "FUNCTIONS", (*strict.FUNCTIONS, *ARGUMENTS))
    monkeypatch.setattr(strict, "ARGUMENTS", strict.ARGUMENTS | ARGUMENTS)
    monkeypatch.setattr(strict, "UFUNCS", (*strict.UFUNCS, *UFUNCS))
    monkeypatch.setattr(ndarray, "__array_function__", dispatch)
    monkeypatch.setattr(ndarray, "any", lambda self, axis=None: ndarray(self.host.any(axis=axis)), raising=False)
    for name, convert in ("__bool__", bool), ("__int__", int), ("tolist", np.ndarray.tolist):
        monkeypatch.setattr(ndarray, name, read(convert))


class CompileException(Exception):
    """As CuPy's: its text is the compiler's log."""


class CUDADriverError(RuntimeError):
    """As CuPy's."""


LOG = """/home/account/tmp/a1.cubin.cu(3): warning #177-D: variable "x" was declared but never referenced
/home/account/tmp/a1.cubin.cu(96): error: identifier "__reduce_max_sync" is undefined
/home/account/tmp/a1.cubin.cu(99): error: a second error

2 errors detected in the compilation of "/home/account/tmp/a1.cubin.cu"."""


class Cupy(strict.Cupy):
    """The stand-in with the functions of the fallback.

    faults : by the start of a kernel's C++ name: "compile", "launch", "poison", or the index of the argument of which a byte is changed
    compiled : the C names of the kernels that were asked for
    """

    __version__ = "13.6.0"
    arange = staticmethod(lambda *limits, dtype=None: ndarray(np.arange(*limits, dtype=dtype)))
    full = staticmethod(lambda shape, value, dtype: ndarray(np.full(shape, value, dtype)))
    packbits = staticmethod(lambda a, bitorder: ndarray(np.packbits(a.host, bitorder=bitorder)))
    unpackbits = staticmethod(lambda a, bitorder: ndarray(np.unpackbits(a.host, bitorder=bitorder)))

    def __init__(self, emulator, faults):
        super().__init__(emulator)
        self.faults, self.compiled, self.poisoned = faults, [], False
        self.cuda.get_current_stream = lambda: SimpleNamespace(synchronize=self._synchronize)
        self.cuda.nvrtc = SimpleNamespace(getVersion=lambda: (12, 9))
        runtime = self.cuda.runtime
        runtime.driverGetVersion, runtime.runtimeGetVersion = (lambda: 13000), (lambda: 12090)
        runtime.getDeviceProperties = lambda n: {"name": b"stand-in", "major": 7, "minor": 5, "totalGlobalMem": 2**34}

    def _synchronize(self):
        if self.poisoned:
            raise CUDADriverError("CUDA_ERROR_ILLEGAL_ADDRESS: an illegal memory access was encountered")
        strict.synchronize()

    def asnumpy(self, a):
        self._synchronize()
        return a.get()

    def RawModule(self, code, options):
        module = super().RawModule(code, options)

        def function(name):
            self.compiled.append(name)
            fault = next((f for start, f in self.faults.items() if name.startswith(cuda_source.symbol(start))), None)
            if fault == "compile":
                raise CompileException(LOG)

            def launch(blocks, threads, args):
                if fault == "launch":
                    raise CUDADriverError("CUDA_ERROR_LAUNCH_OUT_OF_RESOURCES: too many resources requested for launch")
                self.poisoned |= fault == "poison"  # the launch returns, and every later wait fails
                module.get_function(name)(blocks, threads, args)
                if isinstance(fault, int):
                    args[fault].host.reshape(-1).view(np.uint8)[-1] ^= 1

            return launch

        return SimpleNamespace(get_function=function)
