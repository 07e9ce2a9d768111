"""The CUDA kernels where there is a device, and on the CPU by emulator.h, through the same decentral/kernels/gpu."""

import ctypes
import fcntl
import platform
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from decentral.kernels import cuda_source, gpu
from tests.support.device import cuda, stand_in  # noqa: F401
from tests.support.operations import kernel_names
from tests.support.self_check import cupy  # noqa: F401

ARCHS = 700, 800
"""The values of __CUDA_ARCH__ of the emulator's two libraries, which take the kernels in turn."""
HERE = Path(__file__).parent


class Emulator:
    """What kernels.gpu uses of CuPy, on NumPy arrays."""

    first_block = 0  # blocks before it are left out
    empty, zeros, empty_like, isfinite = map(staticmethod, (np.empty, np.zeros, np.empty_like, np.isfinite))
    asnumpy = staticmethod(np.asarray)
    cuda = SimpleNamespace(Device=lambda: SimpleNamespace(id=0))

    def __init__(self, folder: Path, compiler: str, names):
        names = sorted(names)  # Variants of one kernel are then adjacent, and go to different libraries.
        parts = [names[i::2] for i in range(2)]
        with ThreadPoolExecutor() as pool:
            stems = [folder / f"kernels{i}" for i in range(2)]
            libraries = list(pool.map(self._build, stems, parts, [compiler] * 2, ARCHS))
        self.functions = {
            cuda_source.symbol(name): getattr(library, f"kernel{i}")
            for library, part in zip(libraries, parts, strict=True)
            for i, name in enumerate(part)
        }
        self.directions = [ctypes.c_bool.in_dll(library, "emulator_backward") for library in libraries]
        self.archs = {name: arch for arch, part in zip(ARCHS, parts, strict=True) for name in part}
        self.reductions = ctypes.c_long.in_dll(libraries[1], "emulator_reductions")

    @staticmethod
    def _build(stem: Path, names: list[str], compiler: str, arch: int) -> ctypes.CDLL:
        """Compile the kernels where their text has changed: once for all workers and ranks."""
        entry = 'extern "C" int kernel{}(long long a, long long b, int t, void **v, const int *s, int n)'
        entry += " {{ return emulator::launch({}, a, b, t, v, s, n); }}"
        entries = "\n".join(
            entry.format(i, "of_{0}::{0}".format(cuda_source.symbol(name))) for i, name in enumerate(names)
        )
        header = (HERE / "emulator.h").read_text(encoding="utf-8")
        # Only the scheduler is optimized: it takes most of the run time, and the kernels most of the compile time.
        kernels = f'#pragma GCC optimize("O0", "fp-contract=off")\n{cuda_source.program(names)}'
        text = f"#define __CUDA_ARCH__ {arch}\n{header}\n{kernels}\n{entries}\n"
        source, library = stem.with_suffix(".cpp"), stem.with_suffix(".so")
        # Fortification would refuse _longjmp between stacks.
        flags = "-std=c++17 -O2 -fno-strict-aliasing -w -fPIC -shared -ffp-contract=off -U_FORTIFY_SOURCE".split()
        with stem.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not library.exists() or source.read_text(encoding="utf-8") != text:
                library.unlink(missing_ok=True)
                source.write_text(text, encoding="utf-8")
                subprocess.run([compiler, *flags, source, "-o", part := stem.with_suffix(".part")], check=True)
                part.rename(library)
            return ctypes.CDLL(str(library))

    def RawModule(self, code, options):
        """As CuPy's; the kernels are compiled already."""
        return SimpleNamespace(
            get_function=lambda name: lambda blocks, threads, args: self.launch(name, blocks, threads, args)
        )

    def launch(self, name, blocks, threads, args):
        """Run the kernel of this C name; arguments are arrays and NumPy scalars, whose sizes must be the kernel's."""
        values = [ctypes.c_void_p(a.ctypes.data) if isinstance(a, np.ndarray) else a.tobytes() for a in args]
        kept = [v if isinstance(v, ctypes.c_void_p) else ctypes.create_string_buffer(v, len(v)) for v in values]
        pointers = (ctypes.c_void_p * len(kept))(*(ctypes.addressof(v) for v in kept))
        sizes = (ctypes.c_int * len(kept))(*(ctypes.sizeof(v) for v in kept))
        first, last = ctypes.c_longlong(self.first_block), ctypes.c_longlong(blocks[0])
        wrong = self.functions[name](first, last, threads[0], pointers, sizes, len(kept))
        assert wrong == 0, f"argument {wrong} of {name}"


@pytest.fixture(scope="session")
def emulator(pytestconfig):
    if platform.system() != "Linux":
        pytest.skip("needs Linux")  # emulator.h switches stacks with ucontext.h
    compiler = shutil.which("g++")
    if compiler is None:
        pytest.skip("no g++")
    names = [name for name in kernel_names() if not re.match(r"quantize_encode<\w+, \d+, true", name)]
    names += kernel_names((2, 4, 7))  # Only these widths get the encoders of differences.
    return Emulator(pytestconfig.cache.mkdir("cuda"), compiler, list(dict.fromkeys(names)))


@pytest.fixture
def on_stand_in(emulator):
    """Like `on_gpu`, for the tests that ask the stand-in what has happened: `with on_stand_in() as cuda:`."""
    pytest.importorskip("torch", reason="PyTorch is not installed")
    from tests.kernels.gpu.gpus import StandIn

    return StandIn(emulator)


HAS_REAL_CUPY = find_spec("cupy") is not None and "simgpu" not in sys.modules  # PyTorch cannot use the simulated GPU.


@pytest.fixture(params=["stand-in", "cuda"] if HAS_REAL_CUPY else ["stand-in"])
def on_gpu(request):
    """A GPU for PyTorch and CuPy: the stand-in, and the machine's own if it has one. See gpus.py."""
    if request.param == "stand-in":
        return request.getfixturevalue("on_stand_in")
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    if not torch.cuda.is_available():
        pytest.skip("no CUDA device (for PyTorch)")
    from tests.kernels.gpu.gpus import RealGpu

    return RealGpu()


@pytest.fixture
def repeated_indices(monkeypatch):
    """A damaged message may repeat an index, so that two threads write one entry of a refused row. The simulator must allow that."""
    monkeypatch.delenv("SIMGPU_RACES", raising=False)


@pytest.fixture
def emulate(monkeypatch):
    """Puts the emulator in the place of CuPy, its threads in one order or the other."""

    def put(emulator, backward=False):
        for direction in emulator.directions:
            direction.value = backward
        monkeypatch.setattr(gpu, "cupy", lambda: emulator)
        gpu.kernel.cache_clear()
        return SimpleNamespace(give=np.array, take=np.asarray)

    return put


@pytest.fixture(params=["emulator", "cuda"] if find_spec("cupy") else ["emulator"])
def device(request, emulate):
    """kernels.gpu at work, emulated or not; `give` and `take` move NumPy arrays there and back."""
    if request.param != "cuda":
        yield emulate(request.getfixturevalue("emulator"))
    else:
        gpu.kernel.cache_clear()
        try:
            cupy = gpu.cupy()
            cupy.cuda.runtime.getDeviceCount()
        except Exception as error:  # CUDARuntimeError: no driver, no device
            pytest.skip(f"no CUDA device ({error})")
        yield SimpleNamespace(give=cupy.array, take=cupy.asnumpy)
    gpu.kernel.cache_clear()
