"""Count the launches, copies and waits of one round on the simulated GPU, by the line of decentral that causes them.

bash launch/mpirun.sh -n 3 .venv-gpu/bin/python -m tests.gpu.counting job.toml graph=ring:3
"""

import sys
import traceback
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import decentral
from decentral.launcher import launched_rank
from tests.gpu.simulator import simgpu

PACKAGE = Path(decentral.__file__).parent
WRAPPING_FOLDERS = ("kernels", "self_check")
WRAPPING_FUNCTIONS = ("give", "fetch")
COUNTED_ROUND = 4
"""The rounds before it also check the kernels."""


def calling_line() -> str:
    """Return the innermost line of decentral on the stack, apart from those that only pass a call on."""
    for frame in reversed(traceback.extract_stack()):
        file = Path(frame.filename)
        if file.is_relative_to(PACKAGE) and frame.name not in WRAPPING_FUNCTIONS:
            file = file.relative_to(PACKAGE)
            if file.parts[0] not in WRAPPING_FOLDERS:
                return f"{file}:{frame.lineno}"
    return "elsewhere"


@dataclass
class Counts:
    """The operations of one rank. `simgpu.tracing` lists their kinds."""

    by_kind: Counter[str] = field(default_factory=Counter)
    by_line: Counter[str] = field(default_factory=Counter)

    def add(self, kind: str, name: str, size: int) -> None:
        subject = name.partition("__")[0] or f"{size} bytes"  # CuPy appends the types to the names of its kernels
        self.by_kind[kind] += 1
        self.by_line[f"{kind} {calling_line()} {subject}"] += 1

    def __str__(self) -> str:
        lines = [f"{count:4} {line}" for line, count in sorted(self.by_line.items())]
        totals = [f"{kind}: {count}" for kind, count in sorted(self.by_kind.items())]
        return "\n".join([*lines, ", ".join(totals)])


def count_round(experiment) -> Counts:
    """Run an experiment, and return this rank's operations in `COUNTED_ROUND`."""
    rounds = decentral.rounds(decentral.setup(experiment))
    for _ in range(COUNTED_ROUND):  # the first item is the start
        next(rounds)
    counts = Counts()
    with simgpu.tracing(counts.add):
        next(rounds)
    list(rounds)  # completes the exchanges with the other ranks
    return counts


def main(file: str, *overrides: str) -> None:
    counts = count_round(decentral.load(file, ["device=cuda", f"rounds={COUNTED_ROUND}", *overrides]))
    if launched_rank() == 0:
        print(counts)


if __name__ == "__main__":
    main(*sys.argv[1:])
