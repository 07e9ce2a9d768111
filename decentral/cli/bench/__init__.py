"""Run a benchmark. Speeds are reported as ratios measured in the same run, with a description of the machine.

decentral bench rounds      in one process: rounds per second against a loop over agents, and a profile of a round
decentral bench kernels     compressors against an array copy and against library implementations
decentral bench local       a local SAGA step against scikit-learn's, on data of four common shapes
decentral bench fit         LogisticRegression with LT-ADMM-CC and with Newton steps against L-BFGS; also on ranks
decentral bench study       a study of many small runs against a NumPy script that steps all seeds at once
decentral launch -n 8 bench exchange    an exchange on a ring against plain MPI calls
decentral launch -n 4 bench ddp         a training step against DistributedDataParallel and its hooks
"""

import argparse
import json
import math
import os
import platform
import sys
from datetime import date
from importlib import import_module
from typing import Any

import numpy as np
from rich.console import Console
from rich.table import Table
from threadpoolctl import threadpool_limits

from decentral import kernels as inner  # `kernels` is also a module of this package
from decentral.cli.arguments import Parser
from decentral.errors import ConfigError, install_command
from decentral.host import keep_freed_memory
from decentral.neighborhood import launched

WHAT = ("rounds", "kernels", "local", "fit", "study", "exchange", "ddp")
LEAST = 1000
"""The smallest --size. The sparsest top-k of `bench kernels` keeps a thousandth of the entries."""
SECONDS, STEPS = 0.5, 15
"""The defaults of --seconds and --steps."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("what", nargs="?", choices=WHAT, type=lambda name: "rounds" if name == "round" else name)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="duration of each measurement")
    parser.add_argument("--size", type=int, help="array length for `bench kernels` (default: 10000000)")
    parser.add_argument("--steps", type=int, help=f"timed steps per variant of `bench ddp` (default: {STEPS})")
    parser.add_argument("--small", action="store_true", help="use a small model in `bench ddp`, as a quick test")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")


def main(arguments: list[str]) -> int:
    parser = Parser(prog="decentral bench", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add_arguments(parser)
    options = parser.parse_args(arguments)
    if options.what is None:
        parser.print_help()
        return 0
    if not 0 < options.seconds < math.inf:
        raise ConfigError(f"--seconds {options.seconds:g}: give a number of seconds above 0")
    size = 10_000_000 if options.size is None else options.size
    if options.size is not None and options.what != "kernels":
        raise ConfigError(f"--size {size} is for bench kernels: leave it out for bench {options.what}")
    if size < LEAST:
        raise ConfigError(f"--size {size}: give an integer, at least {LEAST}")
    if options.what == "ddp":
        if options.seconds != SECONDS:
            raise ConfigError(
                f"--seconds {options.seconds:g} is not for bench ddp: give --steps, the number of timed steps, instead"
            )
        table = ddp_rows(STEPS if options.steps is None else options.steps, options.small)
    elif options.small or options.steps is not None:
        raise ConfigError(
            f"{'--small' if options.small else '--steps'} is for bench ddp: leave it out for bench {options.what}"
        )
    else:
        try:
            table = rows(options.what, options.seconds, size)
        except MemoryError:
            raise ConfigError(
                f"--size {size}: arrays of this length do not fit into memory; use a smaller size"
            ) from None
    if table:
        show(table, options.json)
    if options.what == "kernels" and not options.json and sys.modules.get("torch") is None:
        print("PyTorch is not installed: pip install torch to include it in the comparison.")
    return 0


def rows(what: str, seconds: float, size: int) -> list[dict[str, Any]]:
    """Run a benchmark and return its rows, which only rank 0 gets. Raise ConfigError if the number of ranks does not suit it."""
    if what == "exchange" and launched() < 2:
        raise ConfigError("bench exchange needs 2 ranks or more: run decentral launch -n 8 bench exchange")
    if what not in ("exchange", "fit") and launched() > 1:
        raise ConfigError(f"bench {what} runs in one process: start it without decentral launch, mpirun or srun")
    keep_freed_memory()  # as a run does
    with threadpool_limits(1):
        more = (size,) if what == "kernels" else ()
        table: list[dict[str, Any]] = import_module(f"decentral.cli.bench.{what}").rows(seconds, *more)
        return table


def ddp_rows(steps: int, small: bool) -> list[dict[str, Any]]:
    """The rows of `bench ddp`; [] on all ranks but the first. Raises ConfigError without PyTorch or a launcher."""
    if steps < 1:
        raise ConfigError(f"--steps {steps}: give an integer, at least 1")
    if launched() < 2:
        raise ConfigError("bench ddp needs 2 ranks or more: run decentral launch -n 4 bench ddp")
    try:
        import torch.distributed
    except ImportError as error:
        raise ConfigError(f"bench ddp needs PyTorch ({error}): {install_command('torch', 'greenlet')}") from None
    if not (torch.distributed.is_available() and torch.distributed.is_gloo_available()):
        raise ConfigError("bench ddp needs a build of PyTorch with torch.distributed and gloo, such as that on PyPI")
    table: list[dict[str, Any]] = import_module("decentral.cli.bench.ddp").rows(steps, small)
    return table


def machine() -> str:
    """The machine and the code in a line."""
    cpu = platform.processor() or platform.machine()
    try:
        with open("/proc/cpuinfo", encoding="utf-8") as file:
            cpu = next(line.split(":", 1)[1].strip() for line in file if line.startswith("model name"))
    except OSError, StopIteration:
        pass
    torch = sys.modules.get("torch")  # imported only if the benchmark used it
    packages = f"NumPy {np.__version__}" + (f", PyTorch {torch.__version__}" if torch else "")
    return f"{cpu}, {os.cpu_count()} cores, Python {platform.python_version()}, {packages}, kernels {inner.in_words()}"


def show(table: list[dict[str, Any]], as_json: bool) -> None:
    """Print the rows: a table, or with their machine and date as JSON."""
    if as_json:
        plain = [{k: None if isinstance(v, float) and math.isnan(v) else v for k, v in row.items()} for row in table]
        print(json.dumps({"date": date.today().isoformat(), "machine": machine(), "rows": plain}, indent=1))
        return
    console = Console(markup=False, emoji=False)
    if not console.is_terminal or launched() > 1:  # a launcher gives its ranks a terminal of no size
        console.width = 132
    console.print(machine(), highlight=False)
    shown = Table()
    for name in table[0]:
        shown.add_column(name, justify="left" if isinstance(table[0][name], str) else "right")
    for row in table:
        shown.add_row(*map(_cell, row.values()))
    console.print(shown)


def _cell(value: Any) -> str:
    if isinstance(value, str):
        return value
    if math.isnan(value):
        return ""
    return f"{value:,.3g}" if value < 100 else f"{value:,.0f}"
