"""Time runs whose gradients sleep at random, and write jitter.csv.

Start it in the root of the repository: mpirun -n 8 --oversubscribe python -m results.clock.jitter
"""

# It needs an idle machine.

import math
import random
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import decentral
from decentral.problems.linear_models import LinearModel
from decentral.runner.progress import Silent

AGENTS = 8
GRADIENT_SECONDS = 0.1
ROUNDS = {0: 20, 30: 120}
"""The rounds for each jitter in percent."""
METHODS = ("all-reduce", "lead", "d-psgd")
MEASURED = Path(__file__).with_name("jitter.csv")


def seconds_per_round(method: str, percent: int, rank: int, out: str) -> float:
    """Return the mean time from one gradient to the next on this rank. The draws are not the model's."""
    draws = random.Random(rank)
    variance = math.log1p((percent / 100) ** 2)
    estimate = LinearModel.estimate
    starts = []

    def slowly(*arguments: Any, **keywords: Any) -> Any:
        starts.append(time.perf_counter())
        time.sleep(GRADIENT_SECONDS * draws.lognormvariate(-variance / 2, math.sqrt(variance)))
        return estimate(*arguments, **keywords)

    rounds = ROUNDS[percent]
    table = {
        "out": out,
        "rounds": rounds + 3,
        "graph": f"ring:{AGENTS}",
        "data": {"name": "synthetic", "features": 10, "samples": 4},
        "algorithm": {"name": method, "step_size": 1e-3, "estimator": {"name": "sgd", "batch": 1}},
        "schedule": {"warm_up": 1},  # This skips the search for step sizes.
        "record": {"metrics": ["consensus"], "every": rounds + 3},
    }
    with mock.patch.object(LinearModel, "estimate", slowly):
        decentral.run(decentral.parse(table), force=True, try_remedies=False, watch=Silent())
    return (starts[-1] - starts[-1 - rounds]) / rounds


def main() -> None:
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    if comm.size != AGENTS:
        raise SystemExit(__doc__)
    lines = ["method,percent,seconds_per_round"]
    with tempfile.TemporaryDirectory() as own_folder:
        out = comm.bcast(own_folder)
        for method in METHODS:
            for percent in ROUNDS:
                seconds = comm.allreduce(seconds_per_round(method, percent, comm.rank, out)) / AGENTS
                lines.append(f"{method},{percent},{seconds:.4f}")
    if comm.rank == 0:
        MEASURED.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
