"""Five folds on four ranks: two ranks fit folds 0, 2 and 4, one fits folds 1 and 3, and one only waits.

While the file `hold` exists, folds 2 and 3 stay in their rounds, and the latter's rounds take longer.
"""

import os
import time
from pathlib import Path

import numpy as np
from mpi4py import MPI

import decentral
from decentral.algorithms.exact_diffusion import NIDS

world = MPI.COMM_WORLD
color = [0, 0, 1, 2][world.rank]
group = world.Split(color)
X = np.random.default_rng(world.rank).normal(size=(100, 3))
y = X @ [1.0, 2.0, 3.0] + X[:, 0] ** 2


def held_round(*arguments):
    seconds = {2: 0.2, 3: 3}.get(fold, 0)
    if seconds and Path("hold").exists():
        Path(f"ready-{os.getpid()}").touch()
        time.sleep(seconds)
    return usual_round(*arguments)


usual_round, NIDS.round = NIDS.round, held_round
for fold in [(0, 2, 4), (1, 3), ()][color]:
    keep = np.arange(100) % 5 != fold
    keys = {"problem": "least-squares", "algorithm": "nids", "step_size": 1e-3, "rounds": 2000, "precondition": False}
    keys |= {"graph": f"ring:{group.size}", "data": {"X": X[keep], "y": y[keep], "per_rank": True}}
    outcome = decentral.run(keys, ranks=group, resume=True)
    if group.rank == 0:
        with Path("folds").open("a") as file:
            print(fold, outcome.status, outcome.rounds, outcome.folder.name, file=file)
world.Barrier()
