"""Time rounds on four emulated hosts, with a loss that sleeps as a host does while its GPU computes.

With jitter, each sleep is up to 50 % shorter or longer. docs/performance.md has the command and the table.
"""
# It needs root.

import logging
import tempfile
import time

import numpy as np
import torch

import decentral
from decentral.neighborhood.ranks import Ranks

SLEEP = 0.2
WIDTH = 1900
ROUNDS = 20
WARM_UP = 4
METHODS = [
    {"name": "lt-admm-cc", "local_steps": 1},
    {"name": "lt-admm-cc-inner", "delay": True},
    {"name": "lt-admm-cc-inner"},
    {"name": "lead"},
]
RANK = decentral.launcher.launched_rank()


def ratio(method: dict, jitter: float, out: str) -> float:
    """Return the seconds of the rounds on this rank, over those that the slowest rank has slept."""
    rng = np.random.default_rng(RANK)
    starts = []
    sleeps = []

    def loss(model: torch.nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if model.training:
            starts.append(time.perf_counter())
            sleeps.append(SLEEP * (1 + jitter * rng.uniform(-1, 1)))
            time.sleep(sleeps[-1])
        return (model(batch[0]) - batch[1]).square().mean()

    torch.manual_seed(0)
    rows = torch.utils.data.TensorDataset(torch.randn(400, WIDTH), torch.randn(400, WIDTH))
    task = decentral.torch.Task(torch.nn.Linear(WIDTH, WIDTH), rows, test=[rows[0]], loss=loss)
    keys = {"step_size": 0.01, "compressor": "eden:2", "estimator": {"name": "sgd", "batch": 2}}
    experiment = decentral.configure(
        task=task, graph="ring:4", algorithm=method | keys, rounds=ROUNDS, every=ROUNDS, out=out
    )
    decentral.run(experiment, force=True, try_remedies=False)

    from mpi4py import MPI  # The run has started it.

    timed = ROUNDS - WARM_UP
    slowest = MPI.COMM_WORLD.allreduce(sum(sleeps[-1 - timed : -1]), op=MPI.MAX)
    return (starts[-1] - starts[-1 - timed]) / slowest


def main() -> None:
    logging.disable(logging.WARNING)
    ranks = Ranks.start()
    with tempfile.TemporaryDirectory(dir=".") as folder:
        out = ranks.share(lambda: folder)
        for method in METHODS:
            steady, jittery = (ratio(method, jitter, out) for jitter in (0.0, 0.5))
            if RANK == 0:
                print(f"{method}: {steady:.2f}, with jitter {jittery:.2f}", flush=True)


if __name__ == "__main__":
    main()
