"""`decentral check --gpu`: the CUDA kernels against the CPU, and their times, in a report without host names, user names or paths."""

import platform
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from importlib import import_module

import numpy as np

from decentral import kernels, logs
from decentral._version import __version__
from decentral.cli.bench import gpu as bench
from decentral.errors import ConfigError
from decentral.experiment import parse
from decentral.kernels.devices import Device
from decentral.loop import rounds
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import prepare
from decentral.self_check import gpu_kernels
from decentral.self_check.operations import OPERATIONS
from decentral.state import Array

WIDTHS = (2, 4, 8)
"""The bits of the quantizer's codes that are checked. Each width is compiled separately, and a run checks its own."""
SIZE, SECONDS = 10_000_000, 0.2
"""The entries of a timed array, and the duration of each measurement."""
SHORT_ROW = 1024
"""The array is timed as one row, and as rows of this length, such as the models of many agents."""
SIDE, FEATURES, SAMPLES, LOCAL_STEPS = 32, 100, 16, 10
"""The timed round has SIDE² agents on a torus, each with this many samples. More would lengthen only the set-up."""
GRAPHS = {"neighbors": "path:3", "mean": "complete:3"}
"""The graph on which the rounds of each exchange are compared."""
ROUNDS_TOLERANCE = 1e-3
"""Gradients on a GPU differ by rounding, because it adds in another order."""

say = partial(print, flush=True)  # compiling takes long, so each line appears when it is known


def check_gpu() -> bool:
    """Print the report of the first visible GPU. Returns whether all kernels and their fallbacks agree with the CPU.

    Raises ConfigError, before it prints, without CuPy, a driver, a GPU, NVRTC or cuBLAS.
    """
    with suppress(ImportError):  # CuPy would load the system's CUDA libraries first, and PyTorch needs its own.
        import_module("torch")
    before = kernels.device
    try:
        device = gpu_kernels.choose("cuda", cublas=True)
        assert device is not None
        with logs.listening(mute=True):  # the report has the failures
            return _report(device)
    finally:
        kernels.device = before


def _report(device: Device) -> bool:
    torch_version, without_torch = bench.torch_status()
    _print_versions(device, torch_version)
    failures = _compare()
    if error := gpu_kernels.unusable():
        say(f"\nThe GPU is unusable after this failure ({error}), so the remaining checks and the timings are skipped.")
    else:
        failures += sum(_compare_rounds(device, exchange) for exchange in GRAPHS)
        failures += _print_times(device, without_torch)
    say(f"\nresult        {f'FAILED: {failures} of the checks above' if failures else 'passed'}")
    return not failures


def _print_versions(device: Device, torch_version: str) -> None:
    cupy = device.namespace
    runtime = cupy.cuda.runtime
    properties = runtime.getDeviceProperties(device.number)

    def version(read: Callable[[], int]) -> str:
        try:
            number = read()
        except Exception:  # a library that is missing
            return "unknown"
        return f"{number // 1000}.{number % 1000 // 10}"

    def nvrtc() -> int:
        major, minor = cupy.cuda.nvrtc.getVersion()
        return int(1000 * major + 10 * minor)

    system = f"{platform.system()} {platform.machine()}"
    say(f"decentral     {__version__}, Python {platform.python_version()}, NumPy {np.__version__} on {system}")
    say(f"device        {device}, {properties['totalGlobalMem'] / 2**30:.1f} GiB; {runtime.getDeviceCount()} visible")
    say(f"capability    {properties['major']}.{properties['minor']}")
    say(f"driver        supports CUDA {version(runtime.driverGetVersion)}")
    say(f"CUDA          runtime {version(runtime.runtimeGetVersion)}, NVRTC {version(nvrtc)}")
    say(f"CuPy          {cupy.__version__}")
    say(f"PyTorch       {torch_version}")


def _compare() -> int:
    """Print a line for each function, and one for each failure. Returns the number of failures."""
    ways = ["plain CuPy"] if kernels.disabled else ["CUDA", "plain CuPy"]
    say(f"\nTest cases that match the CPU (float32 and float64, quantization to {', '.join(map(str, WIDTHS))} bits)")
    if kernels.disabled:
        say("The CUDA kernels are not checked, because DECENTRAL_KERNELS=numpy is set.")
    say(f"{'':<32}" + "".join(f"{way:>12}" for way in ways))
    count = 0
    for name, operation in OPERATIONS.items():
        own, line = list(operation.cases(WIDTHS)), f"{name:<32}"
        failures: list[str] = []
        for way in ways:
            function = operation.cuda if way == "CUDA" else operation.numpy
            passed = 0
            for case in own:
                try:
                    failure = gpu_kernels.check(operation, case, function).failure
                except ConfigError as error:  # of a kernel that the fallback calls
                    failure = str(error)
                if failure and gpu_kernels.unusable():
                    say(f"{name}\n  FAILED, {way}: {failure}")
                    return count + len(failures) + 1
                passed += not failure
                failures += [f"  FAILED, {way}: {failure}"] if failure else []
            line += f"{f'{passed} of {len(own)}':>12}"
        say("\n".join([line, *dict.fromkeys(failures)]))
        count += len(failures)
    return count


def _compare_rounds(device: Device, exchange: str) -> int:
    """Print whether rounds with parts agree with the CPU, and return the number of failures, which is 0 or 1."""
    what = f'\nLT-ADMM-CC with AdamW, exchange = "{exchange}", parts and delay:'
    try:
        on_cpu = _models_after_rounds("cpu", exchange)
        error = np.linalg.norm(_models_after_rounds(f"cuda:{device.number}", exchange) - on_cpu) / np.linalg.norm(
            on_cpu
        )
    except Exception as failure:  # CuPy's classes
        say(f"{what} FAILED: {gpu_kernels.first_error(failure)}")
        return 1
    finally:
        kernels.device = device
    if not error < ROUNDS_TOLERANCE:
        say(f"{what} FAILED: the models differ from the CPU's by {error:.1e} of their norm")
        return 1
    say(f"{what} the models agree with the CPU's")
    return 0


def _models_after_rounds(device: str, exchange: str) -> Array:
    """Return the models after two cycles over three parts, of which the last is no multiple of a block.

    Rounding must not move an entry of a message to another level. With a small `epsilon`, all entries of Adam's first
    step have the same size, so that sums of them lie exactly between two levels. In float64, chance does not do that.
    """
    method = {"name": "lt-admm-cc-inner", "step_size": 0.01, "parts": 3, "delay": 2, "exchange": exchange}
    method["compressor"] = f"eden:{WIDTHS[0]}"
    method["epsilon"] = 0.1
    data = {"name": "synthetic", "features": 700, "samples": 8}
    table = {
        "rounds": 6,
        "graph": GRAPHS[exchange],
        "data": data,
        "algorithm": method,
        "dtype": "float64",
        "device": device,
    }
    setup = prepare.setup(parse(table), ranks=Ranks(), formulas=True, optimum=False)
    *_, (_, state) = rounds(setup)
    return setup.hood.take(state.x)


def _print_times(device: Device, without_torch: str) -> int:
    """Print the times of the kernels and of a round, and return the number of failures, which is 0 or 1."""
    try:
        _print_kernel_times(device, without_torch)
        _print_round_times(device)
    except MemoryError:
        say("The GPU has too little free memory, so the remaining timings are skipped.")
        return 0
    except Exception as error:  # CuPy's classes
        say(f"  FAILED: {gpu_kernels.first_error(error)}")
        return 1
    finally:
        kernels.device = device
    if fallback := device.functions.record["fallback"]:
        say(f"These functions were timed with plain CuPy operations instead of CUDA kernels: {', '.join(fallback)}")
    return 0


def _print_kernel_times(device: Device, without_torch: str) -> None:
    """Print a line for each operation, with the times for one long row beside those for many short ones."""
    shapes, bits = [(1, SIZE), (SIZE // SHORT_ROW, SHORT_ROW)], WIDTHS[len(WIDTHS) // 2]
    say("\nBest times for float32, with the host's share; x copy is the ratio to the time of a copy")
    say(" " * 32 + "".join(f"{f'{rows:,} x {n:,}':>30}" for rows, n in shapes))
    say(" " * 32 + f"{'ms':>10}{'x copy':>8}{'PyTorch, ms':>12}" * len(shapes))
    lines: defaultdict[str, str] = defaultdict(str)
    for rows, n in shapes:
        own = _measure(device, bench.bodies(device, rows, n, bits))
        device.fetch()  # raises the errors that the kernels have flagged
        try:
            peers = {} if without_torch else _measure(device, bench.torch_bodies(device, rows, n, bits).items())
        except RuntimeError as error:  # for example, a build without code for this GPU
            peers, without_torch = {}, gpu_kernels.first_error(error)
        for name, time in own.items():
            peer = f"{peers[name]:.3f}" if name in peers else ""
            lines[name] += f"{time:>10.3f}{time / own[bench.COPY]:>8.1f}{peer:>12}"
    for name, line in lines.items():
        say(f"{name:<32}{line}".rstrip())
    if without_torch:
        say(f"PyTorch is not timed: {without_torch}.")
    else:
        say("PyTorch's operations are not compiled. They code no indices and pack no bits.")


def _measure(device: Device, bodies: Iterable[tuple[str, bench.Body]]) -> dict[str, float]:
    return {name: bench.milliseconds(device, body, SECONDS) for name, body in bodies}


def _print_round_times(device: Device) -> None:
    """Print the time of a convex round of many agents, on one core and on the GPU."""
    estimator, compressor = {"name": "saga", "batch": 1}, f"quantize:{WIDTHS[-1]}"
    method = {"name": "lt-admm-cc", "estimator": estimator, "compressor": compressor, "local_steps": LOCAL_STEPS}
    data = {"name": "synthetic", "features": FEATURES, "samples": SAMPLES}
    table = {"graph": f"torus:{SIDE}x{SIDE}", "data": data, "algorithm": method, "rounds": 10**6}
    table["transport"] = {"threads": 1}
    say(
        f"\nBest time for a round of LT-ADMM-CC in float64, without metrics: {SIDE**2:,} agents with {FEATURES} features,"
    )
    say(f"{LOCAL_STEPS} local steps of SAGA on one of {SAMPLES} samples, and {WIDTHS[-1]} bits")
    for label, name in ("one core", "cpu"), ("GPU", f"cuda:{device.number}"):
        setup = prepare.setup(parse(table | {"device": name}), ranks=Ranks(), formulas=True, optimum=False)
        states = rounds(setup)
        next(states)  # the start
        say(f"{label:<32}{bench.milliseconds(device, partial(next, states), SECONDS):>10.3f} ms")
