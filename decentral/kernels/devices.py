"""Selects a GPU, moves arrays to and from it, and calls the CUDA kernels.

Methods, problems and compressors run the same code on a CPU and a GPU, because NumPy's functions accept CuPy arrays and
`kernels.of(v)` returns the `Device` for them.

Errors are deferred, so that the CPU need not wait for each kernel. A kernel flags invalid rows in device memory, and the
next `Device.fetch` raises the error. That happens when messages go to other processes and when metrics are recorded. A
diverged run may therefore continue for some rounds, and its error names the last of them.
"""

import ctypes
import errno
import sys
from collections.abc import Callable
from enum import Enum, auto
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import kernels
from decentral.errors import ConfigError, NonFiniteError, damaged, install_command, integer_of
from decentral.kernels import gpu
from decentral.kernels.gpu import quantizers, sums

Array = np.ndarray[Any, Any]
UNWRITABLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.ENOTDIR)
AMD_DRIVER, NVIDIA_DRIVER = Path("/dev/kfd"), Path("/dev/nvidiactl")
ONLY_NVIDIA = "and only NVIDIA's GPUs are supported. Use the CPU"
LONG_ROW = 1 << 14
"""A longer row is reduced by itself. Along an axis, CuPy would give it only one block of threads."""
STAGED = 1 << 22
"""An array of up to this many bytes goes to the device through a pinned block, which CuPy keeps for good."""
PAGEABLE = 0
"""CUDA's type of the host memory that is not pinned."""
RELAXED_CAPTURE = 2
"""In CUDA's default mode, a thread that allocates or waits spoils the capture of a graph in any other thread."""
worker = 0
"""The index of this process among a study's workers on this machine. GPUs are assigned round-robin, as for ranks."""


def check(name: str) -> None:
    """Raise ConfigError unless `name` is "cpu", "cuda" or "cuda:<number>"."""
    if name == "cpu":
        return
    kind, colon, number = name.partition(":")
    if kind != "cuda" or (colon and not number.isdecimal()):
        raise ConfigError(
            f'device = "{name}": give "cpu", "cuda" (assigns a GPU to each rank), or a specific GPU such as "cuda:0"'
        )
    if colon:
        integer_of(number, "device")


def choose(name: str, local_rank: int = 0) -> Device | None:
    """Select the device of a rank, store it in `kernels.device`, and return it. Return None for "cpu".

    "cuda" assigns the visible GPUs round-robin to the ranks or workers of a machine, so several may share one.

    Raises:
        ConfigError: If CuPy, the driver or the requested GPU is missing.
    """
    check(name)
    kernels.device = None
    if name == "cpu":
        return None
    count = count_gpus(name)
    number = int(name.partition(":")[2] or (worker + local_rank) % max(count, 1))
    if number >= count:
        raise ConfigError(
            f"there is no GPU {number}: the number of visible GPUs is {count}, and they are numbered from 0"
        )
    gpu.cupy().cuda.Device(number).use()
    kernels.device = Device(number, gpu.cupy().cuda.runtime.getDeviceProperties(number)["name"].decode())
    return kernels.device


def count_gpus(name: str) -> int:
    """Return the number of visible GPUs, or raise ConfigError if CuPy or a driver for the device `name` is missing."""
    try:
        runtime = gpu.cupy().cuda.runtime
    except ImportError as error:
        if advice := _other_vendor():
            raise ConfigError(f"cannot compute on {name}: {advice}") from None
        if error.name == "cupy":
            problem = f"is not installed: {install_advice()}"
        else:  # CuPy wraps the cause in 15 lines of advice
            cause = " ".join(str(error.__cause__ or error).split())
            problem = f"cannot be imported ({cause}): uninstall it, then {install_advice()}"
        raise ConfigError(f"computing on {name} needs CuPy, which {problem}") from None
    except OSError as error:
        check_cache(error)
        raise ConfigError(f"computing on {name} needs CuPy, which cannot be imported ({error})") from None
    if getattr(runtime, "is_hip", False):  # The kernels assume warps of 32 lanes.
        raise ConfigError(f"cannot compute on {name}: this CuPy is for AMD's ROCm, {ONLY_NVIDIA}")
    try:
        return int(runtime.getDeviceCount())
    except Exception as error:  # CuPy raises its own classes if there is no driver or no device.
        reason = f"{error}{_likely_cause(str(error), runtime)}"
        raise ConfigError(f"no GPU is available ({reason})") from None


@cache
def driver() -> ctypes.CDLL:
    """Return NVIDIA's driver, for the functions that CuPy lacks."""
    return ctypes.CDLL("libcuda.so.1")


def is_inherited() -> bool:
    """Whether this process cannot use CUDA, because it is the fork of one that has."""
    try:
        gpu.cupy().cuda.runtime.memGetInfo()
    except Exception as error:  # `choose` explains all other failures.
        return "Initialization" in str(error)
    return False


def _other_vendor() -> str:
    """Return the advice for a machine on which installing CuPy or NVIDIA's driver would not help, and otherwise ""."""
    if getattr(sys.modules.get("torch.version"), "hip", None):
        return f"this PyTorch is for AMD's ROCm, {ONLY_NVIDIA}"
    if AMD_DRIVER.exists() and not NVIDIA_DRIVER.exists():
        return f"this machine has AMD's driver, {ONLY_NVIDIA}"
    if sys.platform == "darwin":
        return f"this is a Mac, {ONLY_NVIDIA}"
    return ""


def check_cache(error: Exception) -> None:
    """Raise ConfigError if this error of CuPy means that it cannot use a file of its cache."""
    if isinstance(error, OSError) and error.errno in UNWRITABLE:
        raise ConfigError(f"CuPy cannot store its kernels ({error.strerror}): {gpu.CACHE_ADVICE}") from None


FOR_CUDA_13 = ("cupy-cuda13x", "nvidia-cublas==13.*", "nvidia-cuda-nvrtc==13.*", "nvidia-cuda-runtime==13.*")
"""CuPy and the libraries that we use. Its extra [ctk] conflicts with those of PyTorch."""


def install_advice() -> str:
    """Return the command that installs CuPy with the CUDA libraries. Two CuPy packages would overwrite each other."""
    if advice := _other_vendor():
        return advice
    return f"{install_command(*FOR_CUDA_13)} (cupy-cuda12x[ctk] for a V100, or if nvidia-smi shows CUDA 12)"


def _likely_cause(error: str, runtime: Any) -> str:
    """Return a hint to append to CUDA's error when it finds no device, or ""."""
    if advice := _other_vendor():
        return f"; {advice}"
    if "Initialization" in error:
        return "; CUDA does not work in a fork of a process that has used it"
    # The error is the same for a missing driver, whose version is 0.
    if "InsufficientDriver" in error and (major := runtime.driverGetVersion() // 1000):
        advice = "update the driver"
        if major >= 12:
            advice = f"uninstall CuPy, then {install_command(f'cupy-cuda{major}x[ctk]')}"
        return f"; the driver supports CUDA {major}, and this CuPy needs a newer one. To use the GPU, {advice}"
    return ""


class Flags(Enum):
    """What it means that an operation flags a row."""

    SENT = auto()  # The row must not be sent.
    RECEIVED = auto()  # The row is invalid.


class Outgoing:
    """Messages on their way to pinned memory. If a kernel has flagged an error before them, zeros replace them."""

    def __init__(self, messages: Array, flags: Array, copied: Any):
        self.messages = messages
        self._flags = flags
        self._copied = copied
        self._has_arrived = False

    @property
    def is_complete(self) -> bool:
        if not self._has_arrived and self._copied.done:
            if self._flags.any():
                self.messages[...] = 0
            self._has_arrived = True
        return self._has_arrived

    def has_failed(self) -> bool:
        """Wait for the copy, and return whether a kernel had flagged an error. `Device.fetch` then raises it."""
        self._copied.synchronize()
        return bool(self._flags.any())


class Device:
    """One GPU. It copies arrays in both directions, and has a method for each operation of `self_check.operations`.

    Attributes:
        number: CUDA's index of the GPU.
        name: CUDA's name of the GPU.
        round: The round of the last message.
        refused_of: The number of rows of the array for which `fetch` last raised NonFiniteError.
        holds_errors: If set, `fetch` raises nothing, and leaves the errors for `clear_errors`.
        has_side_stream: Whether a `SideStream` also launches kernels.
        functions: The `self_check.gpu_kernels.Checked` that has provided the operations, and records their checks.
    """

    def __init__(self, number: int, name: str):
        self.number, self.name = number, name
        self.round = self.refused_of = 0
        self.holds_errors = False
        self.has_side_stream = False
        self.functions: Any = None
        # Error flags, one int32 per row, keyed by the number of rows of the checked array.
        self._refused: dict[int, Any] = {}  # Rows that must not be sent.
        self._damaged: dict[int, Any] = {}  # Received rows that are invalid.
        self._table: tuple[bytes, Any] = (b"", None)

    def __str__(self) -> str:
        return f"cuda:{self.number} ({self.name})"

    @property
    def namespace(self) -> Any:
        """The module `cupy`."""
        return gpu.cupy()

    def serve_in_background(self) -> None:
        """Select this GPU in the calling thread, and let that thread work while another captures a CUDA graph."""
        gpu.cupy().cuda.Device(self.number).use()
        driver().cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(RELAXED_CAPTURE)))

    # --- to the device and back ---

    def give(self, a: Array) -> Array:
        """Copy a host array to the device. Only one that is long and not pinned may wait for earlier work.

        Pinned memory, from `buffer` or `fetch`, is read asynchronously. Do not write to it before the next `fetch`.
        """
        cupy = gpu.cupy()
        if a.nbytes <= STAGED or cupy.cuda.runtime.pointerGetAttributes(a.ctypes.data).type != PAGEABLE:
            return cupy.asarray(a)
        copy = cupy.empty(a.shape, a.dtype, "F" if a.flags.fnc else "C")
        copy.set(a)
        return copy

    def give_table(self, table: Array) -> Array:
        """Give a small float64 array that kernels only read. If it equals the last one, that copy is used again."""
        if table.tobytes() != self._table[0]:
            self._table = table.tobytes(), self.give(table)
        return self._table[1]

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Array:
        """Return an uninitialized array on the device."""
        return gpu.cupy().empty(shape, dtype)

    def fetch(self, *arrays: Array) -> list[Array]:
        """Copy arrays to pinned host memory, and wait once for the current stream, even if no array is given.

        Raises:
            NonFiniteError: If an earlier kernel flagged rows that must not be sent. See also `refused_of`.
            TransportError: If an earlier kernel flagged an invalid payload.
        """
        flags = [*self._refused.values(), *self._damaged.values()]
        host_flags = _to_pinned(np.concatenate(flags)) if flags and not self.holds_errors else None
        copies = [_to_pinned(a) for a in arrays]
        self.wait()
        if host_flags is not None and host_flags.any():
            self._raise_deferred()
        return copies

    def wait(self) -> None:
        """Wait for the work on the current stream."""
        gpu.cupy().cuda.get_current_stream().synchronize()

    def clear_errors(self) -> bool:
        """Wait for the kernels, forget the rows that they have flagged, and return whether there were any."""
        flags = [*self._refused.values(), *self._damaged.values()]
        self._refused = {}
        self._damaged = {}
        return any(rows.any() for rows in self.fetch(*flags))

    def start_fetch(self, a: Array) -> Array:
        """Return a copy in pinned memory, which is complete once the current stream has done its work up to here."""
        return _to_pinned(a)

    def start_sending(self, messages: Array) -> Outgoing:
        """Like `start_fetch`, for messages that another thread sends once they have arrived."""
        flags = [*self._refused.values(), *self._damaged.values()]
        host_flags = _to_pinned(np.concatenate(flags)) if flags else np.zeros(0)
        return Outgoing(_to_pinned(messages), host_flags, gpu.cupy().cuda.get_current_stream().record())

    def buffer(self, nbytes: int, here: bool) -> Array:
        """Allocate a buffer for MPI, on the device if `here` is set, and otherwise in pinned host memory."""
        empty = self.empty if here else gpu.cupyx().empty_pinned
        return empty((nbytes,), np.uint8)

    def _raise_deferred(self) -> None:
        refused = self._refused
        self._refused, self._damaged = {}, {}
        for count, flags in refused.items():
            if (rows := np.flatnonzero(flags.get())).size:
                self.refused_of = count
                raise NonFiniteError(rows.tolist())
        raise damaged(f"a scale, code, index or value is out of range, detected in round {self.round}")

    # --- kernels ---

    def provide(self, name: str, function: Callable[..., Any], flags: Flags | None) -> None:
        """Make an operation a method, which is called like its C function.

        With `flags`, the function gets one for each row of its first array. The method reports no invalid row, and `fetch` does.
        """

        def encode(*arguments: Any) -> None:
            function(*arguments, self._flags(self._refused, _first_array(arguments)))

        def decode(*arguments: Any) -> bool:
            function(*arguments, self._flags(self._damaged, _first_array(arguments)))
            return True

        methods = {None: function, Flags.SENT: encode, Flags.RECEIVED: decode}
        setattr(self, name, methods[flags])

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Callable[..., Any]: ...

    can_blend = staticmethod(sums.can_blend)

    def mix(
        self,
        blocks: Any,
        rows: int,
        u: Array | None,
        ptr: Array,
        head: Array,
        weights: Array | None,
        out: Array,
        *grid: Any,
    ) -> bool | None:
        """Like `mix` of the C extension. Return None and do nothing if the rows are uncompressed or too many."""
        if not grid[0] or rows > quantizers.most_mixed(out.dtype):
            return None
        payload = blocks[0][1] if len(blocks) == 1 else np.concatenate([part for _, part in blocks])
        return bool(self.quantize_mix(payload, u, ptr, head, weights, out, *grid))

    def _flags(self, by_rows: dict[int, Any], v: Array) -> Any:
        """Return the error flags for arrays with as many rows as v, creating them at first use."""
        if len(v) not in by_rows:
            flags = gpu.cupy().zeros(len(v), np.int32)
            if self.has_side_stream:  # Both streams use them, so they must be zero at once.
                self.wait()
            by_rows[len(v)] = flags
        return by_rows[len(v)]

    def all_finite(self, v: Array, to_send: bool = False) -> bool:
        """Flag the rows of v that hold NaN or infinity for the next `fetch`, and return True."""
        flags = self._flags(self._refused if to_send else self._damaged, v)
        if v.shape[1] <= LONG_ROW:
            flags |= ~np.isfinite(v).all(axis=1)
            return True
        for row in range(len(v)):
            flags[row : row + 1] |= ~np.isfinite(v[row]).all()
        return True


def _first_array(arguments: tuple[Any, ...]) -> Array:
    first: Array = next(a for a in arguments if getattr(a, "ndim", 0))
    return first


def _to_pinned(a: Any) -> Array:
    """Start a copy to pinned host memory. It is complete once the stream has been synchronized."""
    copy: Array = gpu.cupyx().empty_pinned(a.shape, a.dtype)
    a.get(out=copy, blocking=False)
    return copy
