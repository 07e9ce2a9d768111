"""A GPU compares each CUDA kernel with the CPU before it first uses it, and replaces one that fails by plain CuPy operations.

The unit of the check is a case: a row of the table in `operations`, in one instantiation. The replacement is the row's NumPy
definition. It gives the same messages, so ranks need not agree on which of the two they use.
"""

import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from decentral import kernels, logs
from decentral.algorithms.base import compressor_of
from decentral.errors import ConfigError
from decentral.kernels import devices, gpu
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems.device_samples import device_samples_of
from decentral.random import Key, Purpose
from decentral.self_check.operations import OPERATIONS
from decentral.self_check.operations.operation import Operation, Parameters

log = logs.Logger(__name__, stderr=True)
SEND = "`decentral check --gpu` tests all kernels"


@dataclass(frozen=True)
class Verdict:
    """The result of a check.

    Attributes:
        launched: The C++ names of the kernels that were launched.
        failure: Which of them failed and how, or "" if all passed.
    """

    launched: tuple[str, ...]
    failure: str = ""


def choose(name: str, local_rank: int = 0, rank: int = 0, cublas: bool = False) -> devices.Device | None:
    """Select a device as `devices.choose` does, and make it check each kernel before its first use.

    Args:
        cublas: Whether to also check matrix products, which the gradients of a configured problem need.

    Raises:
        ConfigError: If the device is missing, or CuPy cannot compute on it.
    """
    device = devices.choose(name, local_rank)
    if device is not None:
        try:
            (device.give(np.ones(2)) + 1.0).get()  # type: ignore[attr-defined]
        except Exception as error:  # CuPy's classes, and OSError or RuntimeError for a missing library
            devices.check_cache(error)
            raise ConfigError(
                f"CuPy cannot compute on {device}: {first_error(error)}. It needs NVRTC and the CUDA headers, in a version that "
                f"supports this GPU and its driver: {_advice()}"
            ) from None
        if cublas:
            _check_cublas(device)
        Checked(rank).equip(device)
    return device


def _check_cublas(device: devices.Device) -> None:
    """Raise ConfigError if CuPy cannot multiply matrices. It loads cuBLAS only at the first product."""
    ones = device.give(np.ones((2, 2)))
    try:
        np.matmul(ones, ones).get()
    except Exception as error:  # ImportError, or CuPy's classes
        raise ConfigError(
            f"CuPy cannot multiply matrices on {device}: {first_error(error)}. It needs cuBLAS: {_advice()}"
        ) from None


def _advice() -> str:
    return f"load the CUDA module of your cluster, or uninstall CuPy, then {devices.install_advice()}"


def first_error(error: BaseException) -> str:
    """Summarize an error in one line: a compiler's first error, or else the first line, without directory names."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()] or [""]
    line = next((line for line in lines if re.search(r"\berror\b ?(#[\w-]+)?:", line)), lines[0])
    line = re.sub(r"(?<![\w.>])/[^ ]*/", "", line)
    return f"{type(error).__name__}: {line[:300]}".rstrip(":. ")


def check(operation: Operation, parameters: Parameters, function: Callable[..., Any]) -> Verdict:
    """Run a GPU function and its CPU version on the same sample input, and return whether and how the results differ.

    Args:
        parameters: Those of the sample input.
        function: The version to run on the device, `operation.cuda` or `operation.numpy`. The call waits for it.
    """
    name, cupy = operation.name, gpu.cupy()
    with gpu.recording() as recorded:
        launched = recorded if function is operation.cuda else []  # A fallback's kernels have their own checks.
        for call in operation.calls(parameters):
            try:
                on_device = [cupy.asarray(a) if isinstance(a, np.ndarray) else a for a in call]
                function(*on_device)
                found = {i: cupy.asnumpy(on_device[i]) for i, a in enumerate(call) if isinstance(a, np.ndarray)}
            except MemoryError, ConfigError:
                raise
            except Exception as error:  # CuPy's classes
                devices.check_cache(error)
                compiles = "Compile" not in type(error).__name__
                what = "fails to run" if compiles else "does not compile"
                names = launched if compiles else launched[-1:]  # the error of a launch may arrive after later launches
                return Verdict(_distinct(launched), f"{_subject(name, names)} {what} ({first_error(error)})")
            operation.numpy(*call)
            if wrong := sum(mismatches(call[i], a, operation.is_exact) for i, a in found.items()):
                how = f"differs from the CPU in {wrong} {'entry' if wrong == 1 else 'entries'} of a sample"
                return Verdict(_distinct(launched), f"{_subject(name, launched)} {how}")
    return Verdict(_distinct(launched))


def _distinct(names: list[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(names))


def _subject(function: str, launched: list[str]) -> str:
    names = _distinct(launched)
    if len(names) > 1:
        return f"{function} ({', '.join(names)})"
    return names[0] if names else function


def mismatches(expected: Any, found: Any, is_exact: bool) -> int:
    """Count the entries that differ, in their bits or by more than rounding."""
    if not is_exact and expected.dtype.kind == "f":
        return int(np.count_nonzero(~np.isclose(found, expected, rtol=64 * np.finfo(expected.dtype).eps, atol=0)))
    bits = f"u{expected.itemsize}"
    return int(np.count_nonzero(found.view(bits) != expected.view(bits)))


class Checked:
    """The operations of a device. The first call of each case checks it, and selects the kernel or the fallback.

    Attributes:
        record: The results so far, for run.json. "passed" lists kernels, "failed" lists the failures, and "fallback"
            lists the functions that use plain CuPy operations.
        quiet: Whether to suppress warnings about failures. It is set after the first warning.
    """

    def __init__(self, rank: int = 0):
        self.rank, self.quiet = rank, False
        self.record: dict[str, list[str]] = {"passed": [], "failed": [], "fallback": []}
        self._selected: dict[tuple[str, Parameters], Callable[..., Any]] = {}

    def equip(self, device: devices.Device) -> None:
        """Give the device its operations."""
        device.functions = self
        for operation in OPERATIONS.values():
            device.provide(operation.name, partial(self._call, operation), operation.flags)

    def note(self, key: str, *entries: str) -> None:
        """Add entries to a list of the record, without duplicates."""
        self.record[key][:] = dict.fromkeys([*self.record[key], *entries])

    def _call(self, operation: Operation, *arguments: Any) -> None:
        parameters = operation.parameters(*arguments)
        case = operation.name, parameters
        if case not in self._selected:
            self._selected[case] = self._select(operation, parameters)
        self._selected[case](*arguments)

    def _select(self, operation: Operation, parameters: Parameters) -> Callable[..., Any]:
        """Return the CUDA version or the fallback. Raises ConfigError if neither works."""
        verdict = Verdict(()) if kernels.disabled else check(operation, parameters, operation.cuda)
        if not kernels.disabled and not verdict.failure:
            self.note("passed", *verdict.launched)
            return operation.cuda
        if verdict.failure and (error := unusable()):
            raise ConfigError(
                f"the CUDA kernel {verdict.failure}, and this process cannot use the GPU after that ({error}). Restart with "
                f"DECENTRAL_KERNELS=numpy, which uses plain CuPy operations. {SEND}"
            )
        if failure := check(operation, parameters, operation.numpy).failure:
            kernel = f"the CUDA kernel {verdict.failure}, and " if verdict.failure else ""
            raise ConfigError(f'{kernel}with plain CuPy operations {failure}: use device = "cpu". {SEND}')
        self.note("fallback", operation.name)
        if verdict.failure:
            self.note("failed", verdict.failure)
            self._warn(verdict.failure)
        return operation.numpy

    def _warn(self, failure: str) -> None:
        if self.quiet:
            return
        if self.rank:  # The log is muted on these ranks.
            logs.to_stderr(logging.WARNING, warning([f"{failure} on rank {self.rank}"]))
        else:
            log.warning(warning([failure]))
        self.quiet = True


def unusable() -> str:
    """Return the error of a CUDA context that a kernel has corrupted, as by an illegal address, or "" if it works."""
    try:
        gpu.cupy().cuda.get_current_stream().synchronize()
    except Exception as error:
        return first_error(error)
    return ""


def warning(failures: list[str]) -> str:
    """Return the single warning that reports these failures."""
    more = f", and {len(failures) - 1} more failed (see gpu_kernels in run.json)" if failures[1:] else ""
    return (
        f"the CUDA kernel {failures[0]}{more}. The run continues with plain CuPy operations in place of each kernel that fails: "
        f"the results are the same up to rounding, but it is slower. {SEND}"
    )


def check_before_rounds(setup: Setup, ranks: Ranks) -> list[str]:
    """Check the kernels of the run's compressor, sums and minibatches. All ranks must call this.

    Any other kernel is checked at its first call.

    Returns:
        A list with one warning if a kernel failed, and otherwise an empty list.

    Raises:
        ConfigError: On all ranks, if one of them cannot use its GPU.
    """
    assert setup.hood.device is not None
    checked: Checked = setup.hood.device.functions
    checked.quiet = True
    ranks.together(partial(_rehearse, setup))
    records = [checked.record] if ranks.comm is None else ranks.comm.allgather(checked.record)
    ranks_by_failure: dict[str, list[int]] = {}
    for rank, record in enumerate(records):
        for failure in record["failed"]:
            ranks_by_failure.setdefault(failure, []).append(rank)
        checked.note("fallback", *record["fallback"])
    checked.record["failed"][:] = failures = [
        failure if len(failed_on) == ranks.size else f"{failure} on rank {', '.join(map(str, failed_on))}"
        for failure, failed_on in ranks_by_failure.items()
    ]
    checked.quiet = bool(failures)
    return [warning(failures)] if failures else []


def _rehearse(setup: Setup) -> None:
    """Call the compressor and the sums on a row of zeros, which checks the kernels for rows of this length and type."""
    hood, compressor, d = setup.hood, compressor_of(setup.method), setup.problem.d
    device = hood.device
    assert device is not None
    row, zero = device.namespace.zeros((1, d), hood.dtype), device.give(np.zeros(1, np.int64))
    sums = device.give(np.arange(2)), zero, None  # one agent, which is its own neighbor
    device.total(row[:, :1].copy(), sums[0], device.empty((1, 1), hood.dtype))
    device.disagreement(row[:, :1].copy(), *sums, device.empty((1, 1), hood.dtype))
    device.blend(1.0, row, 1.0, row, 0.0, None, None, row)
    if setup.oracle is not None:  # A training loop of the user has none.
        _rehearse_minibatch(setup.oracle)
    if not type(compressor).__module__.startswith("decentral."):  # a user's class may have state
        return
    key = Key(0, Purpose.TEST, 0, zero)
    try:
        compressor.nbytes(d, hood.dtype)
    except ConfigError:  # the method sends rows of another length
        return
    compressor.decode(compressor.encode(row, key), d, hood.dtype)
    payload = compressor.encode_difference(row, row, key)
    compressor.advance(payload, row, 1.0)
    compressor.mix(((0, payload),), d, hood.dtype, row, 1.0, sums)


def _rehearse_minibatch(oracle: Any) -> None:
    """Compute an estimate with the run's batch size, without touching the estimator's memory."""
    problem = oracle.problem
    batch = getattr(oracle.estimator, "batch", None)
    if device_samples_of(problem) and isinstance(batch, int) and 0 < batch <= problem.sizes.max():
        x = problem.device.namespace.zeros((problem.n, problem.d), problem.X.dtype)
        problem.estimate(x, np.zeros((problem.n, batch), np.int64))
