"""Ranks whose processors round differently take every branch together."""

from tests.support.mpirun import mpirun, pytestmark  # noqa: F401

SCRIPT = """
import os, sys
rank = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])
os.environ["OPENBLAS_CORETYPE"] = ("Haswell", "Nehalem")[rank]
sys.modules["sklearn"] = None  # Its import is slow.

import numpy as np
from mpi4py import MPI
import decentral
from decentral.linear_model import LogisticRegression

world = MPI.COMM_WORLD
rng = np.random.default_rng(0)
X = rng.normal(size=(120, 12))
y = (X[:, :3] + 0.2 * rng.gumbel(size=(120, 3))).argmax(axis=1)
X *= np.logspace(0, 3, 12)
own = {"X": X[rank::2], "y": y[rank::2]}
models = [LogisticRegression(C=100, algorithm=name, max_iter=60).fit(**own).coef_ for name in ("newton", "lt-admm-cc")]
assert all(np.array_equal(*world.allgather(coef)) for coef in models)
assert np.linalg.norm(models[0] - models[1]) < 1e-3 * np.linalg.norm(models[0])

job = {"graph": "path:2", "algorithm": "nids", "step_size": 1e-7, "rounds": 1, "out": sys.argv[1]}
job |= {"problem": {"name": "softmax", "l2": 1e-2, "precondition": False}, "record": {"metrics": ["gap"]}}
outcome = decentral.run(decentral.configure(data=own | {"per_rank": True}, **job))
assert rank or 0 < outcome.row["gap"] < np.log(3)
print("done", flush=True)
"""


def test_both_algorithms_and_the_optimal_value_with_two_kinds_of_blas_kernels(tmp_path):
    status, out, err = mpirun(2, "-c", SCRIPT, str(tmp_path), seconds=100)
    assert (status, out.count("done")) == (0, 2), err
